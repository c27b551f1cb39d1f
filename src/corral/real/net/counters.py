"""Network failures that are counted here because no owner of a connection sees them."""

from typing import final


@final
class Counters:
    def __init__(self) -> None:
        self.handshakes_failed = 0  # no valid certificate, not TLS, too slow
        self.strangers = 0  # the certificate is from our CA, but does not name a node of this cluster
        self.half_open_dropped = 0  # cancelled in favour of a newer handshake
        self.connections_refused = 0  # over CONNECTIONS_MAX
        self.accepts_failed = 0
        self.datagrams_dropped = 0  # could not be sent at once
