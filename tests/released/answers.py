"""Lists the fields that each command prints with --json.

A small story gives every list something to hold: a lock is held while another waits, and a node is killed that only an
operator can fence.
"""

import json
import tempfile
from collections.abc import Iterable
from functools import reduce
from pathlib import Path
from typing import Any, Final

from tests.integration.stories import until
from tests.released.version import Version

HOLDER: Final = """
import corral, sys
with corral.sync.connect() as cluster:
    space = cluster.lockspace("held")
    with space.lock("invoice-42"):
        print("held", flush=True)
        sys.stdin.read()
"""
# Linux answers otherwise: the fifth field of the event is the value.
RECORDING: Final = {"seed": 0, "steps": [[["lock", 0, 1, "NL", 8], [0, [0, "ast", 5, 0, ""]]]]}


def fields(value: Any) -> Any:
    """The parts on which a program relies: the keys of a map, and the type of each value.
    Keys that are node numbers are one."""
    if isinstance(value, dict):
        if value and all(key.isdigit() for key in value):
            return {"NODE": merged(map(fields, value.values()))}
        return {key: fields(each) for key, each in value.items()}
    if isinstance(value, list):
        return [merged(map(fields, value))] if value else []
    return "null" if value is None else type(value).__name__


def merged(shapes: Iterable[Any]) -> Any:
    return reduce(_merge, shapes)


def _merge(left: Any, right: Any) -> Any:
    if left == right or right == []:
        return left
    if left == []:
        return right
    if isinstance(left, dict) and isinstance(right, dict):
        return {key: merged(shape[key] for shape in (left, right) if key in shape) for key in {**left, **right}}
    if isinstance(left, list) and isinstance(right, list):
        return [_merge(left[0], right[0])]
    kinds = {kind for shape in (left, right) for kind in (shape.split(" or ") if isinstance(shape, str) else ["list"])}
    return " or ".join(sorted(kinds))


def answers(corral: Version, home: Path) -> dict[str, Any]:
    """Asks everything of the cluster in `home`, whose node 3 only an operator can fence; it is killed on the way."""
    found: dict[str, Any] = {}
    socket = home / "node1" / "corrald.sock"

    def ask(command: str, *arguments: object, accept: tuple[int, ...] = (0,)) -> Any:
        answer = corral.json(*command.split(), *arguments, accept=accept, CORRAL_SOCKET=socket)
        found[command] = merged([fields(answer), *([found[command]] if command in found else [])])
        return answer

    with tempfile.NamedTemporaryFile("w", suffix=".jsonl") as recording:
        json.dump(RECORDING, recording)
        recording.flush()
        ask("dlm replay", recording.name, accept=(1,))
    for command in ("cman status", "cman timing", "cman history", "fence check"):
        ask(command)
    holder = corral.start("-c", HOLDER, CORRAL_SOCKET=home / "node3" / "corrald.sock")
    try:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "held\n"
        ask("dlm query", "held", "invoice-42")
        corral.corral("node", "kill", 3, "--dir", home)
        until(lambda: ask("fence status")["victims"], "node 3 to wait for an operator")
        ask("cman groups")
    finally:
        holder.kill()
        holder.communicate()
    ask("status", "--dir", home, accept=(0, 1))
    corral.corral("fence", "ack", 3, "--reason", "it is off", CORRAL_SOCKET=socket)
    until(lambda: ask("fence status")["history"], "node 3 to count as fenced")
    return found


def fsck_answer(corral: Version, image: Path) -> dict[str, Any]:
    """Of a filesystem that was not unmounted."""
    return {"gfs fsck": fields(corral.json("gfs", "fsck", image, accept=(1,)))}
