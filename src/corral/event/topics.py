"""The topics that the patterns of one subscription select.

`*` stands for any characters, `?` for one, `[ab]` for one of the listed characters, and `[!ab]` for any other. In
brackets, each of `*`, `?` and `[` stands for itself. Every pattern also matches the topic with the same text.

A pattern such as `disk[0].full` can be meant as a topic. So a pattern without `*` loses its wildcards as soon as the
subscription meets the topic with the same text.

A match costs at most the length of the pattern times the length of the topic, because `fnmatch` never returns to an
earlier `*`.
"""

import re
from collections.abc import Container
from fnmatch import translate
from typing import Final, final

from corral.api.event import TOPIC_MAX

_SPECIAL: Final = re.compile(r"[*?[]")
_ESCAPED: Final = re.compile(r"\[[*?[]\]")


@final
class Topics:
    def __init__(self, patterns: tuple[str, ...]) -> None:
        self._exact: Final = frozenset(patterns)
        self._undecided: Final = {
            pattern: re.compile(translate(pattern)).match for pattern in patterns if _may_be_a_topic(pattern)
        }
        others = [translate(pattern) for pattern in patterns if pattern not in self._undecided]
        self._match: Final = re.compile("|".join(others) or "(?!)").match

    def meet(self, topics: Container[str]) -> None:
        """The channel has events with these topics."""
        for pattern in [pattern for pattern in self._undecided if pattern in topics]:
            del self._undecided[pattern]

    def select(self, topic: str) -> bool:
        """The subscription meets an event with this topic. Returns whether it gets the event."""
        if topic in self._exact:
            self._undecided.pop(topic, None)
            return True
        if self._match(topic):
            return True
        return bool(self._undecided) and any(match(topic) for match in self._undecided.values())


def _may_be_a_topic(pattern: str) -> bool:
    wildcards = _SPECIAL.findall(_ESCAPED.sub("", pattern))
    return bool(wildcards) and "*" not in wildcards


def pattern_for(topic: str) -> str:
    """The topic with its wildcards escaped. If that is too long for a pattern, its beginning and `*`."""
    pattern = _SPECIAL.sub(r"[\g<0>]", topic)
    while len(pattern.encode()) > TOPIC_MAX:
        topic = topic[:-1]
        pattern = _SPECIAL.sub(r"[\g<0>]", topic) + "*"
    return pattern
