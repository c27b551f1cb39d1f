"""The process that runs one action of a fence agent from a package (node/fencing/agents/package.py).

It reads an `Order` from its standard input, and writes an `Answer` to its standard output. The agent's own output goes
to the standard error.
"""

import asyncio
import inspect
import os
import sys
from typing import Any

import msgspec

from corral.base.errors import FenceError, ProviderError
from corral.base.proofs import KEYED, NONE, PROOF_NAMES
from corral.base.text import encodable
from corral.config.agents import declared_proof, proves, typed
from corral.config.providers import FENCE_AGENTS
from corral.config.providertables import check_settings
from corral.config.toml import WrongSetting
from corral.node.fencing.agents.package import Answer, Order


def _made(order: Order, parameters: dict[str, str]) -> Any:
    values = typed(order.agent, parameters)
    check_settings(FENCE_AGENTS, order.agent, values, ("parameters",))  # Its errors show no values.
    agent = FENCE_AGENTS.load(order.agent)(FENCE_AGENTS.settings(order.agent, values, ()), order.names)
    for method in ("off", "on", "status"):
        if not callable(getattr(agent, method, None)):
            raise FenceError(f"it has no method `{method}`")
    return agent


async def _call(agent: Any, method: str, order: Order) -> Any:
    result = getattr(agent, method)(order.victim)
    return await result if inspect.isawaitable(result) else result


async def _status(agent: Any, order: Order) -> bool | None:
    runs = await _call(agent, "status", order)
    if runs is None or isinstance(runs, bool):
        return runs
    raise FenceError(f"`status` has returned a value of the type {type(runs).__name__}, and not True, False or None")


async def _perform(order: Order) -> bool | None:
    declared = declared_proof(order.agent)
    if not proves(declared, order.proof):
        raise FenceError(f'it proves less than the device needs; set proof = "{PROOF_NAMES[declared]}" for the device')
    agents = [_made(order, parameters) for parameters in order.parameters]
    if order.action == "check":
        return None
    (agent,) = agents
    if order.action == "status":
        return await _status(agent, order)
    result = await _call(agent, order.action, order)
    if result is not None:
        raise FenceError(f"`{order.action}` has returned a value of the type {type(result).__name__}, and not None")
    if order.action == "off" and order.proof != NONE:
        runs = await _status(agent, order)
        if runs:
            raise FenceError("`off` has returned, but `status` reports that the node runs")
        if runs is None and order.proof == KEYED:
            raise FenceError("`status` does not confirm that the storage refuses the node")
    return None


async def _answer(order: Order) -> Answer:
    task = "be used" if order.action == "check" else f"do `{order.action}`"
    try:
        return Answer("", await _perform(order))
    except ProviderError as error:
        failure = str(error)
    except (FenceError, WrongSetting) as error:
        failure = f"the fence agent {order.agent} cannot {task}: {error}"
    except BaseException as error:  # also SystemExit
        failure = f"the fence agent {order.agent} cannot {task} ({type(error).__name__}: {error})"
    return Answer(encodable(failure or f"the fence agent {order.agent} cannot {task}"))


def main() -> None:
    order = msgspec.json.decode(sys.stdin.buffer.read(), type=Order)
    sys.path[:] = order.path
    with open(os.dup(1), "wb") as output:
        os.dup2(2, 1)
        output.write(msgspec.json.encode(asyncio.new_event_loop().run_until_complete(_answer(order))))
    os._exit(0)  # Tasks and threads of the agent must not delay the answer.


if __name__ == "__main__":
    main()
