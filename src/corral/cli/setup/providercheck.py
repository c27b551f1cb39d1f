"""The command `corral cman check-provider` runs a program that reports a membership, as corrald would."""

import asyncio
from collections.abc import Callable

import msgspec

from corral.api.cman import Presence
from corral.base.ids import NodeId
from corral.base.time import SECOND
from corral.config.fence import manual_fencing
from corral.config.schema import ClusterConfig, NodeConfig
from corral.corrald.presence import ProgramProvider


async def check(
    config: ClusterConfig, node: NodeId, program: list[str], seconds: float, show: Callable[[str], None]
) -> str:
    """Runs a program as corrald would, and shows each report. Returns the first problem, or "" if there was none."""
    cman = msgspec.structs.replace(config.cman, provider="program", program=program)

    def log(sentence: str) -> None:
        if not provider.failed:  # a failure is the result
            show(sentence)

    provider = ProgramProvider(msgspec.structs.replace(config, cman=cman), node, log)
    problem = asyncio.get_running_loop().create_future()
    seen = False

    def report(presence: Presence) -> None:
        nonlocal seen
        if provider.failed:
            if not problem.done():
                problem.set_result(provider.trouble)
            return
        seen = seen or node in presence.nodes
        names = ", ".join(config.node(member).name or str(member) for member in sorted(presence.nodes))
        states = " ".join(f"{member}={state}" for member, state in presence.states)
        show(
            f"{'quorate' if presence.quorate else 'inquorate'}: {names or 'no node'}"
            + (f" ({states})" if states else "")
        )

    provider.start(report)
    await asyncio.wait((problem,), timeout=seconds)
    await provider.close()
    if problem.done():
        return str(problem.result())
    if seen:
        return ""
    silent = "" if provider.heard else "; it has written no whole line: does it flush its output?"
    return f"after {seconds:g} s the program has not reported node {node} as present{silent}"


def three_nodes() -> ClusterConfig:
    """Enough of a configuration to try a provider without a cluster."""
    entries = tuple(NodeConfig(node, f"127.0.0.1:{7400 + node}", f"node{node}") for node in (1, 2, 3))
    uuid = "00000000-0000-0000-0000-000000000000"
    return ClusterConfig("trial", uuid, SECOND, 5 * SECOND, entries, manual_fencing((1, 2, 3)))
