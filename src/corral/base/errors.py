"""The errors that corral raises to its users, in one tree.

A mistake of a peer never raises through an engine: it is counted and the message is dropped (`PeerError` is raised and
caught around `decode`). A bug of corral is an assert that stops the node, because a stopped node is fenced, while a
node that goes on with a wrong state corrupts data.
"""


class ClusterError(Exception):
    """An operation that the cluster could not do. The message gives the reason and the next step."""


class AccessDenied(ClusterError):
    """The user of the calling process may not use this socket or this local cluster."""


class NoAnswer(ClusterError):
    """corrald exists, but has not answered in time."""


class Busy(ClusterError):
    """A bounded queue is full: try again later."""


class WouldBlock(ClusterError):
    """NOQUEUE or `wait=False` was given, and the lock cannot be granted now."""


class TimedOut(ClusterError, TimeoutError):
    """The timeout of a request ran out; the message names what the request was waiting for."""


class Deadlock(ClusterError):
    """Granting would close a cycle of conversions; this request was chosen to fail."""


class Cancelled(ClusterError):
    """The request was cancelled by its owner through another handle (not by cancelling the task)."""


class LockLost(ClusterError):
    """The guarantee of a lock is lost for good: another client may hold the lock and change what it protects."""


class NoQuorum(ClusterError):
    """The partition of this node has no quorum, so it may not make decisions."""


class NotMember(ClusterError):
    """The calling process is not, or no longer, a member of the cluster or group."""


class OutcomeUnknown(ClusterError):
    """A message or an event may or may not have been delivered. After every other error, it was not sent."""


class Disconnected(OutcomeUnknown, NotMember):
    """The membership or the connection ended while a message or an event was in transit."""


class RoundEnded(ClusterError):
    """The round of a service has ended, and its messages with it. Another round follows."""


class FenceError(ClusterError):
    """A fence action failed or could not be verified."""


class ProviderError(ClusterError):
    """The chosen providers do not give a guarantee that a service above them needs."""


class OutOfRange(ClusterError, ValueError):
    """A name, a size or a number is outside its limits; the message names them."""


class ConfigurationError(ClusterError):
    """The configuration is wrong; the message names file, key and the accepted values."""


class PeerError(Exception):
    """Invalid bytes from outside. Decoders raise it; it never leaves an engine."""
