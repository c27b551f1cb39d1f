"""Shared code of the programs that report another cluster's membership to corrald: it writes the reports, reads the
list of nodes, and exits with corrald."""

import json
import os
import select
import sys
from collections.abc import Callable, Iterable, Mapping
from typing import Final, NoReturn, final

from corral.base.text import printable


def fail(sentence: str) -> NoReturn:
    """corrald logs the last line of standard error, and shows it in its status."""
    print(printable(sentence), file=sys.stderr)  # noqa: T201
    sys.exit(1)


def _called(number: int, name: str) -> str:
    return f"node {number} ({name})" if name else f"node {number}"


@final
class Reporter:
    """Knows the nodes of `cluster.toml` from the environment that corrald sets."""

    def __init__(self) -> None:
        nodes = os.environ.get("CORRAL_NODES", "").split()
        self.cluster: Final = os.environ.get("CORRAL_CLUSTER", "")
        self.me: Final = int(os.environ.get("CORRAL_NODE", "0"))
        self._own_name: Final = os.environ.get("CORRAL_NODE_NAME", "")
        self._names: Final = {name: int(number) for number, _, name in (node.partition("=") for node in nodes) if name}
        self.size: Final = len(nodes)
        self._view = 0
        self._last = ""

    def node(self, number: int, name: str = "") -> int:
        """The number in `cluster.toml` of a node that the other cluster knows by this number and name. A name that both
        know decides; otherwise the numbers must be the same."""
        return self._names.get(name, number)

    def check_own(self, number: int, name: str, source: str) -> None:
        """Two lists that number the nodes differently would make corral fence the wrong node."""
        if self.node(number, name) != self.me:
            theirs, ours = _called(number, name), _called(self.me, self._own_name)
            fail(
                f"{source} calls this machine {theirs}, and cluster.toml {ours}: use the same names in both, "
                "or the same numbers and no name of another node"
            )

    def report(self, members: Iterable[int], quorate: bool, states: Mapping[int, str] | None = None) -> None:
        """Writes a line if something has changed."""
        content = {"members": sorted(set(members)), "quorate": quorate}
        if states:
            content["states"] = {str(node): state for node, state in sorted(states.items())}
        if (text := json.dumps(content)) == self._last:
            return
        self._last = text
        self._view += 1
        print(json.dumps({"view": self._view, **content}), flush=True)  # noqa: T201


def serve(sources: Mapping[int, Callable[[], None]], changed: Callable[[], None], source: str) -> None:
    """Calls the function of each descriptor that has something to read, then `changed`. Returns when corrald has ended,
    which closes standard input."""
    poller = select.poll()
    for descriptor in (0, *sources):
        poller.register(descriptor, select.POLLIN)
    while True:
        for descriptor, events in poller.poll():
            if descriptor == 0:
                if events & (select.POLLHUP | select.POLLERR) or not os.read(0, 4096):
                    return
                continue
            if events & (select.POLLHUP | select.POLLERR | select.POLLNVAL):
                fail(f"{source} has ended")
            sources[descriptor]()
        changed()
