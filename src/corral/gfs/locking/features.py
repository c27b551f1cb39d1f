"""Protocols between mounts that begin only when all mounts support them (docs/internals/design/recovery.md).

The mounts of a filesystem are the members of its lockspace. Each holds one lock for each feature that it supports.
Mounts without a feature do not hold its lock, and cannot be refused with a true message. But they begin to work only
when their first round has finished, and a round finishes only when every member has ended its start. So one mount can
delay them.

    with await features.claim(FREEZE, "the freeze") as claim:     # raises Unsupported
        ...                    # a mount without the feature may join and read, but waits before its first write
        await claim.seal()     # raises Unsupported
        ...                    # it does not even read; all locks may wait too, so request none from here on

  GFS-35  While a claim lasts and is not broken, no mount without its feature writes. While it is sealed, no such mount
          is in the filesystem's group.
"""

from collections.abc import Awaitable, Callable, Iterable
from typing import Final, TypeVar, final

from corral.base.capabilities import Capability
from corral.base.errors import ClusterError
from corral.base.ids import MemberId, NodeId
from corral.base.time import MILLISECOND, SECOND, Instant, Nanoseconds
from corral.base.view import Round
from corral.base.world import World

BLOCKS: Final = "blocks"
CLONES: Final = "clones"
FREEZE: Final = "freeze"
GLIMPSE: Final = "glimpse"
GROW: Final = "grow"
PARKING: Final = "parking"
PROTECTION: Final = "protection"
QUOTAS: Final = "quotas"
RANGES: Final = "ranges"
RESTART: Final = "restart"
SCRUB: Final = "scrub"
UNWRITTEN: Final = "unwritten"
XATTRS: Final = "xattrs"
# This version supports these features. Each is a `Capability`, and its name is never reused.
SUPPORTED: Final = (
    BLOCKS,
    CLONES,
    FREEZE,
    GLIMPSE,
    GROW,
    PARKING,
    PROTECTION,
    QUOTAS,
    RANGES,
    RESTART,
    SCRUB,
    UNWRITTEN,
    XATTRS,
)

POLL: Final = 50 * MILLISECOND
RETURN_TIME: Final = 3600 * SECOND  # A node that has left without a feature may return without it for this long.

T = TypeVar("T")
Holders = Callable[[bytes], Awaitable[set[MemberId]]]


def lock_of(feature: str) -> bytes:
    return b"feature " + feature.encode()


def name_nodes(nodes: Iterable[NodeId]) -> str:
    numbers = sorted(set(nodes))
    return f"node{'s' * (len(numbers) > 1)} {', '.join(map(str, numbers))}"


class Unsupported(ClusterError):
    """The mounts on `nodes` do not support a feature."""

    def __init__(self, feature: str, nodes: list[NodeId]) -> None:
        super().__init__(
            f"{Capability[feature.upper()].lacking}, which does not support {feature}, has the filesystem mounted on "
            f"{name_nodes(nodes)}; upgrade corral there and mount it again, or unmount it there"
        )
        self.feature: Final = feature
        self.nodes: Final = nodes


@final
class Claim:
    """The use of a feature by one operation, until the end of `with`. Recovery never waits for a claim. So a mount
    without the feature can join in a round that recovers a failed mount. Then `broken(reason)` is called, which the
    operation may set."""

    def __init__(self, features: "Features", feature: str, purpose: str) -> None:
        self.feature: Final = feature
        self.purpose: Final = purpose
        self.broken: Callable[[str], None] = lambda _reason: None
        self.is_sealed = False
        self._features: Final = features

    async def seal(self) -> None:
        """Keeps every new mount out of the lockspace. Lock requests may then wait until the claim ends. So the caller
        must have all its glocks already, and may wait only for the disk. Raises Unsupported."""
        await self._features.require(self.feature)
        self.is_sealed = True

    def __enter__(self) -> "Claim":
        return self

    def __exit__(self, *_error: object) -> None:
        self._features.claims.remove(self)


@final
class Features:
    """The features of the other mounts, as one mount sees them.

    `holders(name)` returns the mounts that hold a lock, and raises ClusterError if the lockspace is lost. It is None
    for a mount without a cluster. A new mount has `patience_ns()` to take its locks.
    """

    def __init__(
        self, world: World, holders: Holders | None = None, patience_ns: Callable[[], Nanoseconds] = lambda: 0
    ) -> None:
        self._world: Final = world
        self.claims: Final[list[Claim]] = []
        self.delay = ""  # the cause for which this mount delays a round
        self._holders: Final = holders
        self._patience_ns: Final = patience_ns
        self._mounts: set[MemberId] = set()
        # By feature: the nodes whose mounts lacked it, and the last time at which each had a mount.
        self._earlier: Final[dict[str, dict[NodeId, Instant]]] = {}

    async def lacking(self, feature: str) -> list[NodeId]:
        """Returns the nodes with a mount that lacks the feature. An empty result is valid at the moment of return."""
        end = self._world.now() + self._patience_ns()
        while True:
            supporting = await self.supporting(feature)
            nodes = sorted({mount.node for mount in self._mounts - supporting})
            if not nodes or self._world.now() >= end:
                return nodes
            await self._pause()

    async def is_common(self, feature: str) -> bool:
        """Returns whether the feature may begin without an operator's request. All mounts must support it, and no node
        may be expected back without the feature, for example after a reboot. It does not wait for a new mount to
        take its locks."""
        supporting = await self.supporting(feature)
        self._note(feature, supporting, self._mounts - supporting)
        return all(self._world.now() >= seen + RETURN_TIME for seen in self._earlier[feature].values())

    def _note(self, feature: str, supporting: set[MemberId], lacking: set[MemberId]) -> None:
        earlier = self._earlier.setdefault(feature, {})
        for mount in supporting:
            earlier.pop(mount.node, None)
        for mount in sorted(lacking):
            earlier[mount.node] = self._world.now()

    async def require(self, feature: str) -> None:
        """Raises Unsupported unless all mounts support the feature."""
        if nodes := await self.lacking(feature):
            raise Unsupported(feature, nodes)

    async def claim(self, feature: str, purpose: str) -> Claim:
        """Begins an operation that needs the feature. `purpose` names it for operators. Raises Unsupported."""
        await self.require(feature)
        self.claims.append(Claim(self, feature, purpose))
        return self.claims[-1]

    async def supporting_in_round(self, feature: str) -> set[MemberId]:
        """Returns the mounts with the feature, for the start of a round, which reports this wait."""
        return await self._delay("the lock manager", self.supporting(feature))

    async def supporting(self, feature: str) -> set[MemberId]:
        """Returns the mounts that have the feature now."""
        return set() if self._holders is None else await self._holders(lock_of(feature))

    # --- rounds ------------------------------------------------------------------------------------------------------

    async def start_lockspace(self, round: Round) -> None:
        """Ends the start of a round of the lockspace. A new mount joins the filesystem's group only after it."""
        for earlier in self._earlier.values():
            earlier.update({mount.node: self._world.now() for mount in self._mounts if mount.node in earlier})
        self._mounts = set(round.member_ids)
        while round.joined and (claim := next((each for each in self.claims if each.is_sealed), None)):
            await self._delay(f"the end of {claim.purpose}", self._pause())

    async def start_filesystem(self, round: Round, go_on: Callable[[], None]) -> None:
        """Does the last step of a recovery round in a mount that already works. If any mount may delay the round,
        `go_on()` lets this mount continue, because no journal waits for a replay in such a round."""
        older: dict[str, set[MemberId]] = {}
        for feature in SUPPORTED if round.joined else ():
            supporting = await self.supporting_in_round(feature)
            older[feature] = set(round.joined) - supporting
            self._note(feature, supporting, self._mounts - supporting)
        if any(older.values()) and not round.failed:
            go_on()
        for claim in [each for each in self.claims if older.get(each.feature)]:
            nodes = name_nodes(each.node for each in older[claim.feature])
            cause = f"{Capability[claim.feature.upper()].lacking} mounts on {nodes}"
            if round.failed:
                claim.broken(f"{cause} while a failed mount is recovered")
            while not round.failed and claim in self.claims:
                await self._delay(f"the end of {claim.purpose}, because {cause}", self._pause())

    async def delay_round(self, cause: str, is_busy: Callable[[], bool], limit_ns: Nanoseconds) -> None:
        """Delays the start of a round while `is_busy()`, but at most for `limit_ns`."""
        end = self._world.now() + limit_ns
        while is_busy() and self._world.now() < end:
            await self._delay(cause, self._pause())

    async def _delay(self, cause: str, wait: Awaitable[T]) -> T:
        self.delay = cause
        try:
            return await wait
        finally:
            self.delay = ""

    async def _pause(self) -> None:
        await self._world.sleep_until(self._world.now() + POLL)
