"""Names of nodes, in sentences for people and from them. An operator who is to switch a machine off knows it by its
name."""

from collections.abc import Iterable
from typing import final

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.text import quoted


@final
class NodeNames:
    """The names of the nodes of one cluster. A name that only repeats the number, such as node3, is left out."""

    def __init__(self, nodes: Iterable[tuple[NodeId, str]]) -> None:
        self.replace(nodes)

    def replace(self, nodes: Iterable[tuple[NodeId, str]]) -> None:
        self._names = {node: name for node, name in nodes if name not in ("", f"node{node}", str(node))}

    def label(self, node: NodeId) -> str:
        """Returns the number of a node with its name, such as `3 (gamma)`."""
        name = self._names.get(node)
        return str(node) if name is None else f"{node} ({name})"

    def member(self, member: str) -> str:
        """Returns the id of a member with the name of its node, such as `3.2 (gamma)` for the second participant of
        node 3."""
        name = self._names.get(int(member.partition(".")[0]))
        return member if name is None else f"{member} ({name})"


def is_name(name: str) -> bool:
    return name.isascii() and name.replace("-", "").replace("_", "").replace(".", "").isalnum()


def check_new_name(name: str) -> None:
    """Raises ConfigurationError. A name becomes that of an archive and an argument of commands, in which a number means
    the node with that id. The file of a cluster may have any printable name, because earlier versions accepted it."""
    if not is_name(name) or name.isdecimal() or name.startswith("-"):
        raise ConfigurationError(
            f"a node cannot be named {quoted(name)}: a name has letters, digits, -, _ and ., does not begin with -, "
            "and is no number"
        )


def find(text: str, nodes: Iterable[tuple[NodeId, str]]) -> NodeId:
    """The node with that number or name. `nodes`: the numbers and names of all nodes. Raises ClusterError, which lists
    them."""
    known = list(nodes)
    by_text = {name: number for number, name in known} | {str(number): number for number, _ in known}
    if text in by_text:
        return by_text[text]
    there_are = ", ".join(f"{number} ({name})" if name else str(number) for number, name in known)
    raise ClusterError(f"there is no node {quoted(text)} in this cluster; its nodes are {there_are}")
