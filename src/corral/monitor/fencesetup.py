"""The lines in which status commands show whether fencing would work (node/fencewatch.py)."""

from collections.abc import Mapping
from typing import Any


def warnings_of(answer: Mapping[str, Any]) -> list[str]:
    """`answer`: that to `cman.status` or `fence.status`. An earlier corrald does not report the setup."""
    setup = answer.get("fence_setup")
    if setup is None:
        return []
    lines = [f"fencing may fail: {problem}" for problem in setup["problems"]]
    if not setup["checked"]:
        lines.append("the first check of the fence agents has not ended yet")
    unknown = [f"node {entry['node']}" for entry in setup["tables"] if entry["table"] == "unknown"]
    if unknown:
        lines.append(f"the [fence] table of {', '.join(unknown)} is not known: an earlier version does not report it")
    return lines
