"""Finds mistyped agents in the `[fence]` table of a new cluster.

Every name that is neither built in nor that of a package is the name of a program, so the table alone does not reveal a
typing error.
`corral init --ssh` looks for the programs on the machines. Without ssh only this machine can be searched, which need
not be a node.
"""

import os
import shutil
from collections.abc import Iterator
from difflib import get_close_matches
from typing import Final

from corral.base.errors import ConfigurationError
from corral.config.agents import is_package
from corral.config.fence import BUILT_IN_PROOF, PROGRAM_PROOF, FenceConfig
from corral.node.fencing.agents.catalog import POWER_SWITCHES, UNCONFIRMED
from corral.node.fencing.agents.runner import DIRECTORIES

PREFIX: Final = "fence_"
PACKAGED: Final = frozenset(name for name in (*POWER_SWITCHES, *UNCONFIRMED, *PROGRAM_PROOF) if name.startswith(PREFIX))
SEARCH_PATH: Final = os.pathsep.join(DIRECTORIES)


def programs(fence: FenceConfig) -> list[str]:
    """Returns the agent programs that the nodes need."""
    used = {use.device for node in fence.nodes.values() for method in node.methods for use in method.uses}
    agents = {fence.device(name).agent for name in used} - set(BUILT_IN_PROOF)
    return sorted(agent for agent in agents if not is_package(agent))


def meant(agent: str) -> str:
    """Returns the known agent whose name differs only a little from this one, or "" if there is none."""
    if agent in PACKAGED or "/" in agent:
        return ""
    # The common prefix would make all names similar.
    known = {name.removeprefix(PREFIX): name for name in (*sorted(PACKAGED), *BUILT_IN_PROOF)}
    close = get_close_matches(agent.lower().replace("-", "_").removeprefix(PREFIX), known, n=1, cutoff=0.75)
    return known[close[0]] if close else ""


def missing(agent: str) -> str:
    """Returns the cause and the next step for a machine that lacks this program."""
    if agent in PACKAGED:
        return f"there is no fence agent {agent}; install the package fence-agents"
    if close := meant(agent):
        return f"there is no fence agent {agent}; did you mean {close}?"
    return f"there is no fence agent {agent}; install that program, or correct the [fence] table"


def check_here(fence: FenceConfig) -> Iterator[str]:
    """Returns a warning for each program that is neither known nor on this machine. Raises ConfigurationError if its
    name is nearly that of a known agent."""
    for agent in programs(fence):
        if agent in PACKAGED or shutil.which(agent, path=SEARCH_PATH) or shutil.which(agent):
            continue
        if meant(agent):
            raise ConfigurationError(f"{missing(agent)} If it is a program of your own, give its absolute path")
        yield f"the fence agent {agent} is not on this machine; every node needs it"
