"""The commands of `corral cman` show membership and quorum, as this node sees them."""

import asyncio
from pathlib import Path

import click
from msgspec.structs import asdict

from corral.asking import answer_to, connected
from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.words import yes
from corral.cli import nodenames
from corral.cli.commands import Commands
from corral.cli.options import dir_option
from corral.cli.output import json_option, print_json, print_lines, print_table
from corral.ipc.answers import FAILED, MEMBERSHIP, SERVICE_GROUPS, TIMING, MembershipState, NetworkLink
from corral.ipc.log import HISTORY
from corral.monitor.snapshot import NotKnown, ask_nodes
from corral.real.clock import local_time, since_boot, timestamp


@click.group(cls=Commands)
def cman() -> None:
    """Membership, quorum and service groups."""


@cman.command()
@json_option
@click.pass_obj
def status(socket: str, as_json: bool) -> None:
    """Show members and quorum. Also shows the cause for which this node waits. Exit status 1 when not quorate."""
    answer = answer_to(MEMBERSHIP, socket)
    if as_json:
        print_json(answer)
    else:
        rows = [
            (node.id, node.name, node.address, yes(node.member), node.link, nodenames.remark_on(node, node.why))
            for node in answer.nodes
        ]
        print_table(nodenames.summary(answer), ("node", "name", "address", "member", "link", ""), rows)
        print_lines(*nodenames.vote_lines(answer))
        if answer.waits_for:
            print_lines(f"waiting for {answer.waits_for}")
    if not answer.quorate:
        raise SystemExit(1)


@cman.command(name="nodes")
@json_option
@click.pass_obj
def list_nodes(socket: str, as_json: bool) -> None:
    """List the state of every node: NEVERUP, COMINGUP, UP, GOINGDOWN or DOWN.

    A last column has the words of the cluster from which the membership comes, if it has any."""
    answer = answer_to(MEMBERSHIP, socket)
    if as_json:
        found = [{"id": n.id, "name": n.name, "state": n.state, "reported": n.reported} for n in answer.nodes]
        print_json({"provider": answer.provider or "native", "nodes": found})
        return
    words = (answer.provider,) if any(node.reported for node in answer.nodes) else ()
    rows = [(node.id, node.name, node.state, *([node.reported] if words else [])) for node in answer.nodes]
    print_table("", ("node", "name", "state", *words), rows)


@cman.command(name="what-if")
@click.argument("story", nargs=-1, required=True)
@click.option("--config", type=click.Path(path_type=Path), help="Answer for a cluster with this cluster.toml.")
@dir_option
@json_option
def what_if(directory: Path, story: tuple[str, ...], config: Path | None, as_json: bool) -> None:
    """Predict which nodes go on, pause or are fenced. STORY has steps with commas between them; nothing is changed.

    \b
    kill NODE...              these nodes fail at once
    leave NODE...             they stop in good order
    start NODE...             they start again
    cut NODE-NODE...          the network between these pairs fails
    isolate NODE...           each of them loses all its links
    split NODE... / NODE...   the network splits; the other nodes are one more side
    heal [NODE-NODE...]       these links work again, or all
    wait                      enough time passes for `last_man_standing`

    The story begins with the present members, or with all nodes of --config. Example: "kill 3, cut 1-2"."""
    from corral.cli.whatif import show

    show(directory, " ".join(story), config, as_json=as_json)


@cman.command()
@json_option
@click.pass_obj
def links(socket: str, as_json: bool) -> None:
    """List the links of each pair of nodes: state, use, round trip and loss.

    Each node measures by itself, so a pair has a line for each direction. The loss is that of the last 100 pings."""
    own, states = asyncio.run(_memberships(socket))
    found = [
        (node, peer.id, link)
        for node, state in states.items()
        if isinstance(state, MembershipState)
        for peer in state.nodes
        for link in peer.links
    ]
    missing = {node: state for node, state in states.items() if not isinstance(state, MembershipState)}
    if as_json:
        listed = [{"node": node, "peer": peer, **asdict(link)} for node, peer, link in found]
        print_json({"links": listed, "not_known": [{"node": node, **asdict(why)} for node, why in missing.items()]})
        return
    names = {node.id: node.name or str(node.id) for node in own.nodes}
    rows = [(names.get(node, node), names.get(peer, peer), *_link_cells(link)) for node, peer, link in found]
    print_table("", ("from", "to", "link", "address", "priority", "state", "used", "round trip", "loss"), rows)
    print_lines(*dict.fromkeys(f"{names.get(node, node)}: {link.error}" for node, _, link in found if link.error))
    print_lines(*(f"{names.get(node, node)}: {why}" for node, why in missing.items()))


async def _memberships(socket: str) -> tuple[MembershipState, dict[NodeId, MembershipState | NotKnown]]:
    """Returns the state of this node, and those of all nodes. An older corrald reports no links."""
    async with connected(socket) as client:
        own, states = await MEMBERSHIP.ask(client), await ask_nodes(client, MEMBERSHIP)
    for node, state in states.items():
        if isinstance(state, MembershipState) and len(state.nodes) > 1 and not any(each.links for each in state.nodes):
            states[node] = NotKnown(FAILED, "its version does not measure links")
    return own, states


def _link_cells(link: NetworkLink) -> tuple[object, ...]:
    round_trip = "-" if link.round_trip is None else f"{link.round_trip * 1000:.2f} ms"
    loss = "-" if link.loss is None else f"{link.loss * 100:.0f} %"
    return link.link, link.address, link.priority, link.state, yes(link.used), round_trip, loss


@cman.command(name="check-provider", context_settings={"allow_interspersed_args": False})
@click.argument("program", nargs=-1, required=True)
@click.option("--config", type=click.Path(path_type=Path), help="The cluster's configuration; default: three nodes.")
@click.option("--node", default="1", show_default=True, help="The node as which the program runs, by number or name.")
@click.option("--seconds", type=click.FloatRange(0.1, 3600), default=5.0, show_default=True, help="How long it runs.")
def check_provider(program: tuple[str, ...], config: Path | None, node: str, seconds: float) -> None:
    """Run a program that reports a membership, and show what corral reads from it. Write its own options behind it.

    Exit status 1 when the program ends, writes a line that is not valid, or never reports its own node."""
    from corral.cli.setup.providercheck import check, three_nodes
    from corral.config.schema import load

    known = load(config) if config is not None else three_nodes()
    number = nodenames.find(node, ((entry.id, entry.name) for entry in known.nodes))
    problem = asyncio.run(check(known, number, list(program), seconds, print_lines))
    if problem:
        raise ClusterError(problem)


@cman.command()
@json_option
@click.pass_obj
def groups(socket: str, as_json: bool) -> None:
    """List the service groups: level, round, members with their slots."""
    answer = answer_to(SERVICE_GROUPS, socket)
    if as_json:
        print_json(answer)
        return
    names = nodenames.names_at(socket)
    rows = [
        (
            group.name,
            group.level,
            group.round,
            ", ".join(f"{names.member(member.member)} in slot {member.slot}" for member in group.members),
            ", ".join(map(names.member, group.failed)) or "-",
        )
        for group in answer
    ]
    print_table("", ("group", "level", "round", "members", "being recovered"), rows)


@cman.command()
@json_option
@click.pass_obj
def timing(socket: str, as_json: bool) -> None:
    """List every timer, derived from `detect` and `recover`."""
    answer = answer_to(TIMING, socket)
    if as_json:
        print_json(answer)
        return
    print_table("", ("timer", "seconds", "meaning"), [(t.name, f"{t.seconds:g}", t.meaning) for t in answer])


@cman.command()
@json_option
@click.pass_obj
def history(socket: str, as_json: bool) -> None:
    """List recent events of this node."""
    entries = answer_to(HISTORY, socket, codes=True)
    if as_json:
        print_json([{"at": each.at, "time": timestamp(since_boot(each.at)), **asdict(each)} for each in entries])
        return
    rows = [(local_time(since_boot(each.at)), each.kind, each.text) for each in entries]
    print_table("", ("when", "kind", "what"), rows)


@cman.command()
@click.pass_obj
def leave(socket: str) -> None:
    """Leave the cluster cleanly. Participants end, no node is fenced, and corrald stops. Returns when that is done."""
    asyncio.run(_left(socket))


async def _left(socket: str) -> None:
    async with connected(socket) as client:
        await client.ask("leave")
        await client.gone
