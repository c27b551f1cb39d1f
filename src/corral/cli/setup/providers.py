"""The command `corral providers` lists the providers that this machine has."""

from collections.abc import Iterator, Mapping
from typing import Any, Final, NamedTuple

import click
import msgspec

from corral.base.errors import ProviderError
from corral.base.limits import NOTICE_MAX
from corral.base.proofs import PROOF_NAMES
from corral.base.text import excerpt
from corral.cli.output import json_option, print_json, print_lines
from corral.config.agents import declared_proof, may_be_package
from corral.config.fence import BUILT_IN_PROOF
from corral.config.providers import FENCE_AGENTS, LOCK_MANAGERS, MEMBERSHIPS, TRANSPORTS, Kind, NoSettings

NO_LEASE: Final = "It gives no lease, so a lost node needs a fence that ends its processes."
# These providers are parts of corrald, and no classes that `Kind.load` could return. Each has its guarantees and keys.
PARTS: Final[Mapping[str, Mapping[str, tuple[str, tuple[str, ...]]]]] = {
    MEMBERSHIPS.group: {
        "native": ("corral's own heartbeats give each node a lease, so every fence method is possible.", ()),
        "corosync": (f"The members are those of corosync. {NO_LEASE}", ()),
        "heartbeat": (f"The members are those of Heartbeat. {NO_LEASE}", ()),
        "tipc": (f"The members are the nodes that TIPC reaches. {NO_LEASE}", ()),
        "program": (f"The members are those that `cman.program` reports. {NO_LEASE}", ()),
    },
    FENCE_AGENTS.group: {
        "process": ("It kills the processes of a node on the same machine.", ("machine",)),
        "manual": ("An operator confirms that the node is off.", ()),
        "dummy": ("It fences nothing, and is only for tests.", ("script",)),
        "pacemaker": ("The fence devices of Pacemaker do the work, and they may prove less.", ()),
        "reservations": ("The shared disks refuse the writes of the node.", ("disk", "reset")),
        "watchdog": ("It waits until the watchdog has reset the node.", ("device", "seconds")),
    },
}


class Setting(NamedTuple):
    key: str
    required: bool


class Provider(NamedTuple):
    """One entry of the list. `error` is the reason why it cannot be used. Only a fence agent has a `proof`."""

    kind: str
    name: str
    built_in: bool
    place: str = ""
    guarantees: str = ""
    proof: str = ""
    settings: tuple[Setting, ...] = ()
    error: str = ""


@click.command()
@json_option
def providers(as_json: bool) -> None:
    """List the providers on this machine. These are the memberships, fence agents, transports and lock managers of
    corral and of installed packages, with their guarantees and the keys of their settings."""
    found = [each for kind in (MEMBERSHIPS, FENCE_AGENTS, TRANSPORTS, LOCK_MANAGERS) for each in _of_kind(kind)]
    if as_json:
        print_json([each._asdict() | {"settings": [one._asdict() for one in each.settings]} for each in found])
        return
    for each in found:
        keys = ", ".join(one.key + " (required)" * one.required for one in each.settings)
        facts = (each.guarantees, each.proof and f"proof: {each.proof}", keys and f"settings: {keys}")
        print_lines(f"{each.kind} {each.name} ({'built in' if each.built_in else each.place})")
        print_lines(*(f"    {fact}" for fact in (*facts, each.error and f"not usable: {each.error}") if fact))


def _of_kind(kind: Kind) -> Iterator[Provider]:
    parts = PARTS.get(kind.group, {})
    for name, (guarantees, keys) in parts.items():
        proof = PROOF_NAMES[BUILT_IN_PROOF[name]] if kind is FENCE_AGENTS else ""
        yield Provider(kind.noun, name, True, "", guarantees, proof, tuple(Setting(key, False) for key in keys))
    places = kind.places()
    for name in (*kind.built_in, *sorted(places.keys() - kind.built_in.keys())):
        entry = Provider(kind.noun, name, name in kind.built_in, places[name])
        if name in parts or (kind is FENCE_AGENTS and not may_be_package(name)):
            yield entry._replace(error="corral reserves this name; the package must choose another one")
            continue
        try:
            yield _described(kind, entry)
        except ProviderError as error:
            yield entry._replace(error=str(error))


def _described(kind: Kind, entry: Provider) -> Provider:
    provider: Any = kind.load(entry.name)
    with kind.blaming(entry.name, "describe itself"):
        fields = msgspec.structs.fields(getattr(provider, "Settings", NoSettings))
        guarantees = excerpt(str(getattr(provider, "guarantees", None) or ""), NOTICE_MAX)
    return entry._replace(
        guarantees=f"{guarantees} {NO_LEASE}".lstrip() if kind is MEMBERSHIPS else guarantees,
        proof=PROOF_NAMES[declared_proof(entry.name)] if kind is FENCE_AGENTS else "",
        settings=tuple(Setting(field.encode_name, field.required) for field in fields),
    )
