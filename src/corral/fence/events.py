"""The input and output of the fence engine, beside the events of `corral.api.fence`, which are for all services.

In: Start, Stop, Reconfigure, AttemptDone, ManualAck, External, FenceRequest (and base's Received and TICK). Out, for
the recovery coordinator: RoundDone, ExpelNode. For the agents: RunAttempt, CancelAttempt. For the caller: FenceRefused.
"""

from typing import NamedTuple

from corral.api.fence import NONE
from corral.base.ids import NodeId, NodeIncarnation
from corral.base.time import Nanoseconds
from corral.base.view import Round
from corral.config.fence import DeviceUse, FenceConfig

# --- in ------------------------------------------------------------------------------------------------------------


class Start(NamedTuple):
    """A round of the FENCE group begins. The first five fields are the same on every member.

    `clean`: the members that joined clean. `startup`: no member knows an earlier active view, so no member knows what
    the `absent` nodes (configured, but not members) did before.

    Not `quorate`: one of two nodes fences the other to gain its vote. No service starts after such a round, so its id
    may be that of the newest round. It begins `hold_ns` later than usual, so that of two nodes that fence each other
    one wins.

    `witnesses` only vote, and take no turn while there is another member. `harmless` are those of them that are not
    known to have had a participant.
    """

    round: Round
    clean: frozenset[NodeIncarnation]
    startup: bool = False
    absent: tuple[NodeId, ...] = ()
    quorate: bool = True
    hold_ns: Nanoseconds = 0
    witnesses: frozenset[NodeId] = frozenset()
    harmless: frozenset[NodeId] = frozenset()


class Reconfigure(NamedTuple):
    """Another `[fence]` table is in effect. Attempts with the former devices are cancelled."""

    config: FenceConfig


class Stop(NamedTuple):
    """A newer view is being formed: the round is abandoned."""


class AttemptDone(NamedTuple):
    """The only answer to a RunAttempt, also to a cancelled one. Nothing of the attempt runs any more. `proof`: the
    weakest that an agent has reported with its success, which limits the configured proof; NONE if none has."""

    attempt: int
    ok: bool
    text: str = ""
    wall_seconds: int = 0
    proof: int = NONE
    operator: bool = False  # the agent has not failed, but a person has to act


class ManualAck(NamedTuple):
    """An operator confirms that a victim is off. Incarnation 0: each victim of that node."""

    victim: NodeIncarnation
    operator: str
    wall_seconds: int = 0


class External(NamedTuple):
    """Another system reports that it fenced the victim. The configuration defines its `proof`."""

    victim: NodeIncarnation
    proof: int
    text: str
    wall_seconds: int = 0


class FenceRequest(NamedTuple):
    """An operator or a service requests that this node is fenced. Incarnation 0: the node's current one."""

    victim: NodeIncarnation
    reason: str


# --- out -----------------------------------------------------------------------------------------------------------


class RunAttempt(NamedTuple):
    """Work through `groups` in order, with all devices of a group at once. The attempt succeeds only if every device
    verified `action`.

    The runner answers with AttemptDone within `timeout_ns` in every case: with a failure if an agent cannot be stopped.
    """

    attempt: int
    victim: NodeIncarnation
    method: str
    groups: tuple[tuple[DeviceUse, ...], ...]
    action: str  # "off" or "on"
    timeout_ns: Nanoseconds


class CancelAttempt(NamedTuple):
    attempt: int


class RoundDone(NamedTuple):
    """Every victim of the round is fenced or averted as far as this node is concerned, so services may start."""

    round: int


class ExpelNode(NamedTuple):
    """A member must be fenced. Leave it out of the next view, which makes it a victim."""

    member: NodeIncarnation
    reason: str


class OperatorAwaited(NamedTuple):
    """A method waits for a person. This is emitted once for each victim and method."""

    victim: NodeIncarnation


class FenceRefused(NamedTuple):
    """The request of an operator or a service is refused; `text` gives the reason in one sentence."""

    victim: NodeIncarnation
    text: str
