"""Reads a story such as `kill 3, cut alpha-beta, wait` into its steps."""

import re
from collections.abc import Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.config.names import find

STEPS_MAX: Final = 100
STORY_MAX: Final = 16 << 10
FORMS: Final = (
    "`kill NODE...`, `leave NODE...`, `start NODE...`, `isolate NODE...`, `cut NODE-NODE...`, "
    "`split NODE... / NODE...`, `heal [NODE-NODE...]` and `wait`"
)

Link = frozenset[NodeId]
Named = Sequence[tuple[NodeId, str]]


class Action(StrEnum):
    KILL = "kill"
    LEAVE = "leave"
    START = "start"
    CUT = "cut"
    HEAL = "heal"
    WAIT = "wait"


class StoryStep(NamedTuple):
    """One event of a story. `isolate` and `split` are cuts of their links."""

    text: str
    action: Action
    nodes: tuple[NodeId, ...] = ()
    links: frozenset[Link] = frozenset()


def parse_story(story: str, nodes: Named) -> list[StoryStep]:
    """Returns the steps. `nodes` has the id and name of each node. Raises ClusterError with the wrong step."""
    texts = [" ".join(part.split()) for part in re.split(r"[,;\n]", story[:STORY_MAX]) if part.strip()]
    if len(story) > STORY_MAX or not 1 <= len(texts) <= STEPS_MAX:
        raise ClusterError(
            f"a scenario has 1 to {STEPS_MAX} steps with commas between them, and at most {STORY_MAX} characters; "
            f"the steps are {FORMS}"
        )
    steps = []
    for text in texts:
        try:
            steps.append(_step(text, nodes))
        except ClusterError as error:
            raise ClusterError(f"in the step {quoted(text)}: {error}") from None
    return steps


def _step(text: str, nodes: Named) -> StoryStep:
    verb, *words = text.split()
    everyone = [node for node, _ in nodes]
    if verb in (Action.KILL, Action.LEAVE, Action.START) and words:
        return StoryStep(text, Action(verb), tuple(dict.fromkeys(find(word, nodes) for word in words)))
    if verb in (Action.CUT, Action.HEAL) and words:
        return StoryStep(text, Action(verb), links=frozenset(_link(word, nodes) for word in words))
    if verb == Action.HEAL:
        return StoryStep(text, Action.HEAL, links=_between(everyone, everyone))
    if verb == "isolate" and words:
        return StoryStep(text, Action.CUT, links=_between([find(word, nodes) for word in words], everyone))
    if verb == "split" and words:
        return StoryStep(text, Action.CUT, links=_split(" ".join(words), nodes))
    if verb == Action.WAIT and not words:
        return StoryStep(text, Action.WAIT)
    raise ClusterError(f"expected one of {FORMS}")


def _between(some: Sequence[NodeId], others: Sequence[NodeId]) -> frozenset[Link]:
    return frozenset(Link((one, other)) for one in some for other in others if one != other)


def _link(word: str, nodes: Named) -> Link:
    """A name may contain hyphens, so each hyphen is tried as the one between the two nodes."""
    known = {name for _, name in nodes if name} | {str(node) for node, _ in nodes}
    ends = [(word[:at], word[at + 1 :]) for at, character in enumerate(word) if character == "-"]
    links = {Link(find(end, nodes) for end in pair) for pair in ends if known.issuperset(pair) or len(ends) == 1}
    if len(links) != 1 or len(next(iter(links))) != 2:
        raise ClusterError(f"{quoted(word)} does not name one link; write two different nodes, such as 1-2")
    return links.pop()


def _split(text: str, nodes: Named) -> frozenset[Link]:
    """The nodes that are not named form one more side."""
    sides = [[find(word, nodes) for word in part.split()] for part in re.split(r"[/|]", text)]
    named = [node for side in sides for node in side]
    if len(set(named)) != len(named) or not all(sides):
        raise ClusterError("each side needs a node, and a node is on one side only")
    others = [[node for node, _ in nodes if node not in side] for side in sides]
    return frozenset().union(*map(_between, sides, others))
