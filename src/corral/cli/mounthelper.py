"""The three small programs in /sbin that let mount(8), umount(8), /etc/fstab and systemd handle filesystems of corral.

mount(8) runs /sbin/mount.TYPE. In the kernel's table a mounted filesystem has the type `fuse.corral`, so remount and
umount look for programs with that name.
"""

import os
import shlex
import sys
from pathlib import Path
from typing import Final

import click

from corral.base.errors import ClusterError
from corral.cli import callers, resourceagent
from corral.cli.output import print_lines

# mount(8) does not pass on `suid` and `dev`, because they are its defaults.
MOUNT: Final = "mount -o suid,dev"
ACTIONS: Final = {"mount.corral": MOUNT, "mount.fuse.corral": MOUNT, "umount.fuse.corral": "umount"}


def helpers(corral: str) -> dict[str, str]:
    """The texts of the programs, by name. `corral`: the path of the command line."""
    program = shlex.quote(corral)
    # The parent is mount(8). If it is killed, nothing must be mounted later.
    caller = f'export {callers.VARIABLE}="${callers.VARIABLE} $PPID"'
    texts = {name: f'#!/bin/sh\n{caller}\nexec {program} gfs {action} "$@"\n' for name, action in ACTIONS.items()}
    # At shutdown the directory in which corral is installed may already be gone.
    texts["umount.fuse.corral"] = (
        f'#!/bin/sh\n[ -x {program} ] || exec umount -i "$@"\nexec {program} gfs umount "$@"\n'
    )
    return texts


@click.command()
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    default=Path("/sbin"),
    show_default=True,
    help="The directory in which mount(8) looks for helpers.",
)
@click.option(
    "--resource-agents",
    "agents",
    type=click.Path(file_okay=False, path_type=Path),
    default=resourceagent.DIRECTORY,
    show_default=True,
    help="The directory of Pacemaker's resource agents. Nothing is written if it does not exist.",
)
def install_mount_helper(directory: Path, agents: Path) -> None:
    """Make `mount -t corral` work. /etc/fstab and systemd can then mount filesystems of corral as well."""
    corral = Path(sys.executable).with_name("corral")
    if not corral.exists():
        raise ClusterError(f"{corral} does not exist; run this command with the `corral` that the machine will use")
    texts = {directory / name: text for name, text in helpers(str(corral)).items()}
    if agents.exists():
        texts[agents / resourceagent.PLACE] = resourceagent.SCRIPT
    written = [place for place, text in texts.items() if _replace(place, text)]
    named = [place.name for place in written if place.parent == directory]
    if named:  # no message without a change, because the unit of corrald calls this at each start
        print_lines(f"{', '.join(named)} are in {directory}; try: mount -t corral DEVICE DIRECTORY")
    if agents / resourceagent.PLACE in written:
        print_lines("Pacemaker has the resource agent ocf:corral:mount")


def _replace(place: Path, text: str) -> bool:
    """Writes a program. Returns False if it is there already."""
    new = place.with_name(f".{place.name}.new")
    try:
        if place.exists() and place.read_text() == text:
            return False
        place.parent.mkdir(exist_ok=True)
        new.write_text(text)
        new.chmod(0o755)
        os.replace(new, place)
    except OSError as error:
        raise ClusterError(f"{place} cannot be written: {error.strerror}; run this as root") from None
    return True
