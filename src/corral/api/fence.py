"""The contract of fencing: when a node is *fenced*, none of that incarnation can reach shared state any more.

The semantics come from fenced(8) and dlm_controld(8) (domain, victims, delays, averted fences, override), from
Pacemaker's fencing topology (levels, reboot as all off and then all on, target to port map), and from the FenceAgentAPI
of fence-agents. config/fence.py has the configuration.
"""

from collections.abc import Awaitable
from typing import Final, NamedTuple, Protocol

from corral.base.ids import NodeId, NodeIncarnation
from corral.base.proofs import KEYED, KILLED, MANUAL, NONE, POWERED, PROOF_NAMES, WAITED
from corral.base.time import Nanoseconds
from corral.config.fence import (
    BUILT_IN_PROOF,
    DEVICES_MAX,
    METHODS_MAX,
    PARAMETER_MAX,
    PROGRAM_PROOF,
    SECONDS_MAX,
    Device,
    DeviceUse,
    FenceConfig,
    Method,
    NodeFencing,
    check_fencing,
    manual_fencing,
    parse_fencing,
    process_fencing,
)

__all__ = [  # noqa: RUF022
    "AGENT", "ANY_INCARNATION", "Agent", "EXTERNAL", "Fence", "FenceDeferred", "FenceFailed", "FenceStarted",
    "FenceStatus", "HOW_NAMES", "MEMBER", "NodeFenced", "OVERRIDE", "VictimStatus", "WITNESS",
    "KEYED", "KILLED", "MANUAL", "NONE", "POWERED", "PROOF_NAMES", "WAITED",
    # These names were released here; corral itself imports them from config/fence.py.
    "BUILT_IN_PROOF", "DEVICES_MAX", "Device", "DeviceUse", "FenceConfig", "METHODS_MAX", "Method", "NodeFencing",
    "PARAMETER_MAX", "PROGRAM_PROOF", "SECONDS_MAX", "check_fencing", "manual_fencing", "parse_fencing",
    "process_fencing",
]  # fmt: skip

# How a victim stopped being one.
AGENT: Final = 1
MEMBER: Final = 2  # averted: the node joined again, clean
OVERRIDE: Final = 3  # an operator confirmed it
EXTERNAL: Final = 4  # something outside this cluster fenced it
WITNESS: Final = 5  # the node only votes, so it had nothing that a fence could take from it
HOW_NAMES: Final = ("", "agent", "member", "manual", "external", "witness")

ANY_INCARNATION: Final = 0  # in a victim: every incarnation of that node from before this cluster started

# --- events --------------------------------------------------------------------------------------------------------


class FenceStarted(NamedTuple):
    """An agent begins to work on a victim. Only the node that runs the agent emits this, and not for a retry."""

    victim: NodeIncarnation
    method: str
    by: NodeId


class NodeFenced(NamedTuple):
    """The victim can do no harm any more. Every member emits this once per victim; recovery may then continue."""

    victim: NodeIncarnation
    how: int
    proof: int
    method: str
    agent: str
    by: NodeId
    duration_ns: Nanoseconds
    text: str  # the operator's words, or the agent's output
    wall_seconds: int  # since 1970, by the clock of the node that learned it first; 0 without a clock

    def __str__(self) -> str:
        node = self.victim.node
        if self.how == MEMBER:
            return f"node {node} has joined again clean: fencing averted"
        if self.how == OVERRIDE:
            return f"node {node} counts as fenced by an operator's word: {self.text}"
        if self.how == EXTERNAL:
            return f"node {node} was fenced from outside: {self.text}"
        if self.how == WITNESS:
            return f"node {node} is a witness and needs no fence"
        proof = PROOF_NAMES[self.proof]
        return f"node {node} fenced by node {self.by}, method {self.method} ({self.agent}), proof {proof}"


class FenceFailed(NamedTuple):
    """A method failed, or waits for a person. The same failure of a method is emitted once for each victim."""

    victim: NodeIncarnation
    method: str
    by: NodeId
    text: str
    repeats: int  # always 1; a field of the first release


class FenceDeferred(NamedTuple):
    """Another member has the turn to fence this victim."""

    victim: NodeIncarnation
    to: NodeId


class VictimStatus(NamedTuple):
    victim: NodeIncarnation
    fencer: NodeId  # the member whose turn it is; 0 between rounds
    turn: int
    method: str
    running: bool
    failures: int
    last_error: str
    waits_for: str  # one sentence


class FenceStatus(NamedTuple):
    """The content of `corral fence status`. `waits_for` is "" when fencing waits for nothing."""

    round: int
    done: bool
    members: tuple[NodeId, ...]
    victims: tuple[VictimStatus, ...]
    waits_for: str
    history: tuple[NodeFenced, ...]
    dropped: int  # messages of peers that were invalid or belonged to an older round


# --- contracts -----------------------------------------------------------------------------------------------------


class Agent(Protocol):
    """One way to cut a node off. A method returns only when the new state was verified. Otherwise it raises FenceError
    with a sentence; any other exception counts as a bug and stops the fencing node. Cancelling the awaiting task stops
    the attempt at once, with unknown outcome; the caller does so at the timeout of the device.

    An agent of a package (entry point `corral.fence`) is made as `Agent(settings, names)` in a new process for each
    action. There every exception is a failed attempt, and `off` and `on` must return None. Its class declares `proof`.

    Several members may work on one victim at the same time. `corral.testing.fence` checks an implementation."""

    @property
    def proof(self) -> int:
        """The proof that a return of `off` gives: POWERED, KILLED, KEYED, WAITED or MANUAL; NONE for a gate."""

    def off(self, victim: NodeIncarnation) -> Awaitable[int | None]:
        """Fences a victim. When this returns, the victim cannot change shared state any more. It also returns when the
        victim was off before, because the member that switched it off may have failed before it could report. With the
        incarnation ANY_INCARNATION the victim is every earlier incarnation of that node. An agent that learns only now
        that its success proves less than `proof` returns that weaker proof."""

    def on(self, victim: NodeIncarnation) -> Awaitable[None]:
        """The node may run again. Called after `off` when the method has the action "reboot"."""

    def status(self, victim: NodeIncarnation) -> Awaitable[bool | None]:
        """True: the node runs; False: it is off; None: this agent cannot find out."""


class Fence(Protocol):
    """The fencing of one node, as its other services use it."""

    def status(self) -> FenceStatus: ...

    def fence(self, victim: NodeId, reason: str) -> None:
        """Request that a node is fenced. A member first leaves the view. `fenced` and the history in `status` report
        the outcome. Raises ClusterError with the reason when the request is refused."""

    def acknowledge(self, victim: NodeId, operator: str) -> None:
        """An operator confirms that the node is off. This is recorded, but not checked. Raises ClusterError when that
        node does not wait to be fenced."""

    def fenced(self, victim: NodeIncarnation) -> bool:
        """True if this node knows that the victim can do no harm any more."""
