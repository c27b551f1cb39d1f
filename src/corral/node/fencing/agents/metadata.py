"""The metadata of a FenceAgentAPI program: parameters and actions, from its XML (`action=metadata`).

The XML comes from a foreign program, so it is treated as hostile: its size, depth and number of elements are bounded,
and a document type or entity declaration is refused (no expansion, no external entities). Source: ClusterLabs
fence-agents `doc/FenceAgentAPI.md` and the metadata of its agents.
"""

import difflib
from collections.abc import Mapping
from typing import Final, NamedTuple
from xml.parsers import expat

from corral.base.errors import ConfigurationError
from corral.base.text import excerpt
from corral.base.units import FALSE, TRUE

SIZE_MAX: Final = 256 << 10
DEPTH_MAX: Final = 8
ELEMENTS_MAX: Final = 8192
TEXT_MAX: Final = 400  # characters of a document that may appear in one of our messages

NAMING_VICTIM: Final = ("plug", "port")  # set to the node's name when the configuration has neither
KEY: Final = "key"  # a node's registration key, for agents with `registers`
MISSING_AS_OFF: Final = "missing_as_off"  # a switch: a plug that does not exist counts as off
FOREIGN_CLUSTER: Final = "corosync_cmap_path"  # fence_scsi: the program from which it gets the cluster's name


class Parameter(NamedTuple):
    name: str
    required: bool
    type: str  # string, boolean, integer, second, select
    default: str | None
    options: tuple[str, ...]
    obsoletes: str  # the older name of the same parameter
    description: str


class Metadata(NamedTuple):
    """The description that an agent gives of itself. `unfences`: each node that joins must run `on` (attribute
    `automatic`), because this agent cuts a node off from the storage or the network and leaves it running. `registers`:
    `on` works only on that node itself (attribute `on_target`), because it registers a key there, and "off" means only
    that this key is not registered."""

    name: str
    parameters: dict[str, Parameter]
    actions: frozenset[str]
    unfences: bool = False
    registers: bool = False

    @property
    def names_victim_by(self) -> str:
        """The parameter that selects one of the agent's plugs; "" when a device belongs to one node."""
        return next((name for name in NAMING_VICTIM if name in self.parameters), "")

    def lacks_key(self, given: Mapping[str, str]) -> bool:
        """Returns whether the configuration leaves the key of a node open. With `corosync_cmap_path` the agent derives
        a key from the node's name through that program; otherwise `plug` is a name for the key itself (fence_mpath)."""
        if not self.registers or KEY not in self.parameters or KEY in given:
            return False
        if FOREIGN_CLUSTER in self.parameters:
            return FOREIGN_CLUSTER not in given
        return not any(name in given for name in NAMING_VICTIM)

    def check(self, given: Mapping[str, str], *, action: str, where: str) -> None:
        """Raises ConfigurationError with the parameter and its accepted values."""
        if "off" not in self.actions:
            raise ConfigurationError(f"{where}: agent {self.name} has no action off, so it cannot fence")
        if action == "reboot" and self.unfences:
            raise ConfigurationError(
                f"{where}: agent {self.name} leaves the machine running, and the node gets access again when it has "
                "joined: use action 'off' in this method"
            )
        if action == "reboot" and "on" not in self.actions:
            raise ConfigurationError(f"{where}: agent {self.name} has no action on: use action 'off' in this method")
        for name in sorted(given):
            if name not in self.parameters:
                close = difflib.get_close_matches(name, self.parameters, 1)
                hint = (
                    f"; did you mean {plain(close[0])}?"
                    if close
                    else f"; use {plain(', '.join(sorted(self.parameters)))}"
                )
                raise ConfigurationError(f"{where}: agent {self.name} has no parameter {name}{hint}")
            self._check_value(self.parameters[name], given[name], where)
        for name in sorted(self.parameters):
            self._check_required(name, given, where)

    def _check_value(self, parameter: Parameter, value: str, where: str) -> None:
        kind = parameter.type
        if kind == "integer":
            legal, accepted = value.lstrip("-").isdecimal(), "a whole number"
        elif kind == "second":
            legal, accepted = value.replace(".", "", 1).rstrip("s").isdecimal(), "a number of seconds"
        elif kind == "boolean":
            legal, accepted = value.lower() in TRUE | FALSE, f"one of {', '.join(sorted(TRUE | FALSE))}"
        elif kind == "select":
            legal, accepted = value in parameter.options, f"one of {plain(', '.join(parameter.options))}"
        else:
            return
        if not legal:  # the value is not shown, because it may be a password in the wrong place
            raise ConfigurationError(f"{where}: parameter {parameter.name} of agent {self.name} must be {accepted}")

    def _check_required(self, name: str, given: Mapping[str, str], where: str) -> None:
        parameter = self.parameters[name]
        if not parameter.required or name == "action" or parameter.default is not None:
            return
        same = self._same_as(name)
        if same.isdisjoint(given) and same.isdisjoint(NAMING_VICTIM):
            newest = next((other for other in sorted(same) if self.parameters[other].obsoletes), name)
            raise ConfigurationError(f"{where}: agent {self.name} needs parameter {plain(newest)}")

    def _same_as(self, name: str) -> set[str]:
        """All names of one parameter, old and new."""
        same = {name}
        same.update(other.name for other in self.parameters.values() if other.obsoletes == name)
        if self.parameters[name].obsoletes in self.parameters:
            same.add(self.parameters[name].obsoletes)
        return same


def parse_metadata(document: bytes, agent: str) -> Metadata:
    """Raises ConfigurationError with the problem of the document."""
    if len(document) > SIZE_MAX:
        raise ConfigurationError(f"agent {agent}: its metadata is longer than {SIZE_MAX >> 10} KiB")
    reader = _Reader()
    try:
        reader.parser.Parse(document, True)
    except _Refused as refused:
        raise ConfigurationError(f"agent {agent}: its metadata {refused}") from None
    except (expat.ExpatError, ValueError) as error:
        raise ConfigurationError(f"agent {agent}: its metadata is not XML: {error}") from None
    if reader.root != "resource-agent":
        raise ConfigurationError(
            f"agent {agent}: its metadata begins with <{plain(reader.root)}>, not <resource-agent>"
        )
    if not reader.actions:
        raise ConfigurationError(f"agent {agent}: its metadata lists no actions")
    return Metadata(
        plain(reader.name) or agent,
        reader.parameters,
        frozenset(reader.actions),
        unfences=reader.on.get("automatic", "") in TRUE,
        registers=reader.on.get("on_target", "") in TRUE,
    )


def plain(text: str) -> str:
    """Text of a foreign program in a form that fits into one line of ours."""
    return excerpt(text, TEXT_MAX)


class _Refused(Exception):
    """The reason why the rest of a document is not read."""


class _Reader:
    """Collects parameters and actions from the parser's callbacks."""

    def __init__(self) -> None:
        self.root = ""
        self.name = ""
        self.parameters: dict[str, Parameter] = {}
        self.actions: set[str] = set()
        self.on: dict[str, str] = {}  # attributes of the action `on`
        self._path: list[str] = []
        self._elements = 0
        self._current: Parameter | None = None
        self._options: list[str] = []
        self._text: list[str] = []
        self.parser = expat.ParserCreate("utf-8")  # regardless of its declaration, so that no other codec is looked up
        self.parser.StartDoctypeDeclHandler = self._refuse_doctype
        self.parser.EntityDeclHandler = self._refuse_doctype
        self.parser.StartElementHandler = self._begin
        self.parser.EndElementHandler = self._end
        self.parser.CharacterDataHandler = self._characters

    def _refuse_doctype(self, *_declaration: object) -> None:
        raise _Refused("declares a document type or entities, which agents never need")

    def _begin(self, tag: str, attributes: dict[str, str]) -> None:
        self._elements += 1
        self._path.append(tag)
        if len(self._path) > DEPTH_MAX or self._elements > ELEMENTS_MAX:
            raise _Refused("is nested too deep or has too many elements")
        self._text = []
        if len(self._path) == 1:
            self.root, self.name = tag, attributes.get("name", "")
        elif self._path[1:] == ["actions", "action"]:
            self.actions.add(attributes.get("name", ""))
            if attributes.get("name") == "on":
                self.on = attributes
        elif self._path[1:3] == ["parameters", "parameter"]:
            self._parameter(tag, attributes)

    def _parameter(self, tag: str, attributes: dict[str, str]) -> None:
        if tag == "parameter":
            required = attributes.get("required", "0") in ("1", "true")
            obsoletes = attributes.get("obsoletes", "")
            self._current = Parameter(attributes.get("name", ""), required, "string", None, (), obsoletes, "")
            self._options = []
        elif tag == "content" and self._current is not None:
            kind = attributes.get("type", "string")
            self._current = self._current._replace(type=kind, default=attributes.get("default"))
        elif tag == "option":
            self._options.append(attributes.get("value", ""))

    def _end(self, tag: str) -> None:
        self._path.pop()
        if self._current is None:
            return
        if tag == "shortdesc":
            self._current = self._current._replace(description="".join(self._text).strip())
        elif tag == "parameter":
            if self._current.name:
                self.parameters[self._current.name] = self._current._replace(options=tuple(self._options))
            self._current = None

    def _characters(self, text: str) -> None:
        self._text.append(text)
