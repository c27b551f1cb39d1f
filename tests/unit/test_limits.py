"""The limits in docs/reference/sizes.md are those of the code, and the longest name is the last one that is
accepted."""

import asyncio
import errno
import re
from pathlib import Path

import pytest

import corral
from corral import recipes
from corral.api import group
from corral.base import limits
from corral.base.errors import ClusterError
from corral.config.schema import parse
from corral.files.access import Access
from corral.files.tree import Tree
from corral.gfs.disk import format as disk
from corral.gfs.disk.superblock import TABLE_SIZE
from corral.node.eventlog import EventLog
from corral.recipes.election import IDENTITY_MAX
from corral.recipes.waiting import SUFFIX_MAX

PAGE = (Path(__file__).parents[2] / "docs/reference/sizes.md").read_text()
DOCUMENTED = {what: int(most.replace(",", "")) for what, most in re.findall(r"^\| (.+?) \| ([\d,]+) \|", PAGE, re.M)}
CONFIG = """
cluster = {{name = "{cluster}", uuid = "11111111-2222-3333-4444-555555555555"}}
node = [{{id = 1, address = "h:1", name = "{node}"}}]
fence.devices = [{{name = "{device}", agent = "dummy", parameters = {{p = "{value}"}}}}]
fence.nodes.1.methods = [{{name = "m", devices = ["{device}"]}}]
"""


def test_the_documented_limits_are_those_of_the_code():
    in_code = {
        "a cluster": limits.CLUSTER_NAME_MAX,
        "a node": limits.NODE_NAME_MAX,
        "a lockspace": limits.NAME_MAX,
        "a lock": limits.NAME_MAX,
        "another recipe": limits.NAME_MAX - SUFFIX_MAX,
        "a candidate of an election": IDENTITY_MAX,
        "a process group": group.NAME_MAX,
        "a channel": limits.CHANNEL_MAX,
        "a port": limits.NAME_MAX,
        "a topic": limits.TOPIC_MAX,
        "a group of tooz": limits.TOOZ_GROUP_MAX,
        "a fence device": limits.NAME_MAX,
        "the value of a parameter": limits.PARAMETER_MAX,
        "a filesystem": TABLE_SIZE - 1,
        "a file": disk.NAME_MAX,
        "the target of a symbolic link": disk.TARGET_MAX,
        "a path in `corral.files`": limits.PATH_MAX,
        "a service group": limits.SERVICE_GROUP_MAX,
        "the address of a participant": limits.ADDRESS_MAX,
        "a question of `Cluster.ask`": limits.QUESTION_MAX,
        "the value of an argument": limits.ARGUMENT_MAX,
        "the reason for a fence": limits.REASON_MAX,
        "the purpose of a participant": limits.PURPOSE_MAX,
        "the program that has a lock": limits.PROGRAM_MAX,
        "the cause of a wait": limits.WAITS_MAX,
        "a notice of a participant": limits.NOTICE_MAX,
        "an entry of the history": limits.SENTENCE_MAX,
        "a line of a log": limits.LOG_LINE_MAX,
        "a configuration, certificate or key": limits.FILE_MAX,
        "a key of TOML": limits.TOML_DEPTH_MAX,
        "a TOML file": limits.TOML_ITEMS_MAX,
        "a number of TOML": limits.TOML_WORD_MAX,
        "a text of TOML": limits.TOML_TEXT_MAX,
        "a table of TOML": limits.TOML_TABLE_MAX,
        "the command of a membership program": limits.PROGRAM_WORDS_MAX,
    }
    assert in_code == DOCUMENTED


@pytest.mark.parametrize(
    ("what", "field"),
    [("a cluster", "cluster"), ("a node", "node"), ("a fence device", "device"), ("the value of a parameter", "value")],
)
def test_a_name_in_the_configuration_has_its_limit(what, field):
    def configured(length):
        names = dict.fromkeys(("cluster", "node", "device", "value"), "a") | {field: "x" * length}
        return parse(CONFIG.format(**names), "cluster.toml")

    configured(DOCUMENTED[what])
    with pytest.raises(ClusterError, match=str(DOCUMENTED[what])):
        configured(DOCUMENTED[what] + 1)


async def use(cluster, what, name):
    space = await cluster.lockspace(name if what == "a lockspace" else "space")
    channel = await cluster.channel(name if what == "a channel" else "channel")
    await channel.publish(name if what == "a topic" else "topic")
    await cluster.group(name if what == "a process group" else "group")
    recipes.Semaphore(space, name if what == "another recipe" else "recipe", 1)
    async with space.lock(name if what == "a lock" else "lock"):
        pass


@pytest.mark.parametrize("what", ["a lockspace", "a lock", "another recipe", "a process group", "a channel", "a topic"])
def test_a_name_of_a_program_has_its_limit_in_bytes(what):
    async def story():
        most = DOCUMENTED[what]
        async with corral.local() as cluster:
            await use(cluster, what, "é" + "x" * (most - 2))
            with pytest.raises(ValueError, match=f"1 to {most} bytes, not {most + 1}"):
                await use(cluster, what, "é" + "x" * (most - 1))

    asyncio.run(story())


def test_a_path_has_its_limit():
    with pytest.raises(OSError, match="a path has at most 65536 bytes") as refused:
        asyncio.run(Tree(Access(None, None, None))._walk("a/" * 32769, [], follow=True))
    assert refused.value.errno == errno.ENAMETOOLONG


def test_an_entry_of_the_history_is_cut():
    log = EventLog(lambda: 0, lambda _kind, _text: None)
    log.note("fence", "x" * 100_000)
    assert [entry.text for entry in log.since(0)] == ["x" * (limits.SENTENCE_MAX - 3) + "..."]
