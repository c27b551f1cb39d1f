"""Patterns, their wildcards, and topics that look like patterns."""

import asyncio

import pytest

import corral
from corral.api.event import TOPIC_MAX
from corral.event.topics import Topics
from corral.node.events.subscribers import AHEAD


def received(pattern: str, topics: list[str], *, retained: bool = False, exact: bool = False) -> list[str]:
    async def main() -> list[str]:
        async with corral.local() as cluster, asyncio.timeout(60):
            channel = await cluster.channel("c")
            events = None if retained else channel.subscribe(pattern, "end", exact=exact)
            for topic in (*topics, "end"):
                await channel.publish(topic, retain=60 * retained)
            events = events or channel.subscribe(pattern, "end", exact=exact)
            found = []
            while (topic := (await anext(events)).topic) != "end":
                found.append(topic)
            return found

    return asyncio.run(main())


@pytest.mark.parametrize("retained", [False, True])
@pytest.mark.parametrize(
    ("pattern", "topics", "expected"),
    [
        ("disk[0].full", ["disk[0].full", "disk0.full"], ["disk[0].full"]),
        ("GET /a?b", ["GET /a?b", "GET /a/b", "GET /a?b"], ["GET /a?b", "GET /a?b"]),
        ("disk[0-9].full", ["disk3.full", "diskx.full"], ["disk3.full"]),
        ("node?.down", ["node1.down", "node12.down"], ["node1.down"]),
        ("node[12].*", ["node[12].*", "node2.up", "node3.up"], ["node[12].*", "node2.up"]),
        ("disk[[]0].*", ["disk0.full", "disk[0].full"], ["disk[0].full"]),
        ("a[?]", ["a[?]", "a?", "ab"], ["a[?]", "a?"]),
    ],
)
def test_a_pattern_selects_its_topics(pattern: str, topics: list[str], expected: list[str], retained: bool) -> None:
    assert received(pattern, topics, retained=retained) == expected


def test_a_pattern_has_wildcards_until_the_subscription_meets_it_as_a_topic() -> None:
    assert received("a?", ["ab", "a?", "ac"]) == ["ab", "a?"]
    assert received("a?", ["ab", "a?", "ac"], retained=True) == ["a?"]


@pytest.mark.parametrize("topic", ["a?", "a[b]", "a*"])
def test_an_exact_subscription_has_no_wildcards(topic: str) -> None:
    assert received(topic, ["ab", "a[?]", topic], exact=True) == [topic]


@pytest.mark.slow
def test_an_exact_topic_may_have_the_full_length() -> None:
    """corrald sends the similar ones too, more than it sends ahead of the program."""
    topic = "?" * TOPIC_MAX
    assert received(topic, [topic[:-1]] * (AHEAD + 1) + [topic], exact=True) == [topic]


@pytest.mark.parametrize("piece", ["*a", "*?", "*[ab]", "a*?"])
def test_a_pattern_with_many_stars_does_not_backtrack(piece: str) -> None:
    """With backtracking over the stars, this would not end."""
    pattern = piece * (TOPIC_MAX // len(piece) - 1) + "c"
    assert not Topics((pattern, "b*")).select("a" * TOPIC_MAX)
    assert Topics((pattern,)).select("a" * (TOPIC_MAX - 1) + "c")
