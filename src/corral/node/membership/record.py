"""The configuration as the quorum record holds it (docs/internals/format/cluster.md, Configuration)."""

import zlib
from typing import Final

import msgspec

from corral.base.errors import ConfigurationError, PeerError
from corral.base.view import QuorumRecord
from corral.cman.quorum import CONFIGURATION_MAX, first_record
from corral.cman.timing import Timing
from corral.config.schema import ClusterConfig, CommTable, parse
from corral.config.text import dumps
from corral.config.versions import Revision
from corral.wire.codec import MESSAGE_MAX, Codec


class StoredConfiguration(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The configuration with its history."""

    text: str  # the configuration as TOML, with its secrets
    history: tuple[Revision, ...] = ()  # the newest versions, oldest first


CODEC: Final[Codec[StoredConfiguration]] = Codec((StoredConfiguration,))


def record_of(config: ClusterConfig) -> QuorumRecord:
    """Returns the record with the nodes, votes and lease of a configuration. It is the first one of a new cluster."""
    votes = {node.id: node.votes for node in config.nodes}
    record = first_record(votes, Timing(config.detect_ns, config.recover_ns).lease_ns, disk=config.deciding_disk)
    cman = config.cman
    return msgspec.structs.replace(
        record, tie_breaker=config.tie_breakers, two_node=cman.two_node, last_man_standing=cman.last_man_standing
    )


def differ_only_in_network(one: ClusterConfig, other: ClusterConfig) -> bool:
    """Returns whether the configurations are equal apart from their versions, addresses and transports."""

    def rest(config: ClusterConfig) -> ClusterConfig:
        nodes = tuple(msgspec.structs.replace(node, address="", links=[]) for node in config.nodes)
        return msgspec.structs.replace(config, nodes=nodes, comm=CommTable(), version=0, checksum="")

    return rest(one) == rest(other)


def pack(config: ClusterConfig, history: tuple[Revision, ...]) -> bytes:
    """Leaves out the oldest revisions if the result would be too large. Raises ConfigurationError if the newest one
    does not fit."""
    text = dumps(config)
    while True:
        plain = CODEC.encode(StoredConfiguration(text, history))
        packed = zlib.compress(plain)
        if len(plain) <= MESSAGE_MAX and len(packed) <= CONFIGURATION_MAX:
            return packed
        if len(history) <= 1:
            raise ConfigurationError(
                f"the configuration has {len(packed)} bytes after compression, and the cluster keeps at most "
                f"{CONFIGURATION_MAX}; move long values into files of the nodes"
            )
        history = history[max(1, len(history) // 4) :]


def unpack(record: QuorumRecord) -> tuple[ClusterConfig, tuple[Revision, ...]]:
    """Raises ConfigurationError if this node cannot use the configuration."""
    source = f"version {record.number} of the cluster's configuration"
    try:
        stored = CODEC.decode(zlib.decompressobj().decompress(record.configuration, MESSAGE_MAX))
    except (zlib.error, PeerError) as error:
        raise ConfigurationError(f"{source} is damaged ({error}); report this as a bug") from None
    try:
        return parse(stored.text, source), stored.history
    except ConfigurationError as error:
        remedy = "install the same version of corral as on the other nodes, and the same providers"
        raise ConfigurationError(f"{error}; {remedy}") from None
