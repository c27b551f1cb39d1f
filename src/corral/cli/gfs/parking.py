"""The command `corral gfs enable-parking` sets the feature bit of parked extents."""

import asyncio
from pathlib import Path

import click

from corral.asking import connected
from corral.base.capabilities import Capability
from corral.base.errors import ClusterError
from corral.cli.gfs.signals import killed_by_ctrl_c
from corral.cli.output import confirm_unless, json_option, print_result, tell
from corral.cli.target import Target, pass_target
from corral.fuse.ioctl import parking
from corral.monitor.snapshot import NotKnown, Snapshot, take_snapshot

EARLIER = Capability.PARKING.lacking


@click.command("enable-parking")
@click.argument("path", type=click.Path(readable=False, path_type=Path))
@click.option("--force", is_flag=True, help=f"Go on although a node without a mount has {EARLIER}, or is off.")
@click.option("--yes", is_flag=True, help="Do not ask.")
@json_option
@pass_target()
def enable_parking(target: Target, path: Path, *, force: bool, yes: bool, as_json: bool) -> None:
    """Let hosts write to the clones of one template on PATH without taking turns.

    Run it once, on any node, for a filesystem that a version before 0.5.0 has made. Guests go on meanwhile. Those
    versions can then neither mount nor check the filesystem, and this cannot be undone."""
    obstacles = obstacles_in(asyncio.run(_snapshot(target.member())))
    try:
        with killed_by_ctrl_c():
            is_off = parking.enable(path, dry_run=True)
    except ClusterError:
        tell(*obstacles)
        raise
    if is_off:
        tell(*obstacles)
        if obstacles and not force:
            raise ClusterError(
                f"parking stays off for {path}, because these nodes might not mount it any more; upgrade and start "
                "them, or add --force"
            )
        confirm_unless(yes, f"After this, {EARLIER} can never mount {path} again. Continue?")
        with killed_by_ctrl_c():
            is_off = parking.enable(path, dry_run=False)
    print_result(as_json, {"changed": is_off}, f"{path}: parking is on {'now' if is_off else 'already'}")


async def _snapshot(socket: str) -> Snapshot:
    async with connected(socket) as corrald:
        return await take_snapshot(corrald)


def obstacles_in(snapshot: Snapshot) -> list[str]:
    """Returns a sentence for each configured node that may lack the feature. A witness mounts nothing."""
    found = []
    for node in snapshot.membership.nodes:
        state, name = snapshot.nodes.get(node.id), snapshot.name_of(node.id)
        if node.witness or state is None:
            continue
        if isinstance(state, NotKnown):
            found.append(f"the version of {name} is {state}")
        elif state.condition is None or not state.condition.installation.knows_parking:
            found.append(f"{name} runs {EARLIER}")
    return found
