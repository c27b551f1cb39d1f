"""The command `corral gfs` creates, mounts and checks filesystems."""

import os
import signal
import sys
from pathlib import Path
from uuid import UUID

import click

from corral.asking import answer_to
from corral.cli.commands import Commands
from corral.cli.gfs.ack import ack
from corral.cli.gfs.clone import clone
from corral.cli.gfs.diff import diff
from corral.cli.gfs.disks import check_device
from corral.cli.gfs.freeze import freeze, thaw
from corral.cli.gfs.fsck import dump, fsck, undo_repair
from corral.cli.gfs.grow import grow
from corral.cli.gfs.helperoptions import helper_option, namespace_and_type
from corral.cli.gfs.openers import openers
from corral.cli.gfs.parking import enable_parking
from corral.cli.gfs.quota import quota
from corral.cli.gfs.scrub import scrub
from corral.cli.gfs.signals import killed_by_ctrl_c
from corral.cli.gfs.trim import trim
from corral.cli.gfs.tune import tune
from corral.cli.options import Size
from corral.cli.output import confirm, json_option, print_lines, print_result, tell
from corral.cli.target import (
    Prefers,
    Target,
    pass_target,
)
from corral.fuse.mounting import remount
from corral.fuse.mounttable import attachments
from corral.fuse.obstacles import ONLY_FOR_OWNER
from corral.gfs.disk.superblock import lock_table
from corral.ipc.answers import SETTINGS
from corral.mount import callers
from corral.mount.options import ambiguities, parse
from corral.real.paths import exists
lazy from corral.deploy.disks.judgement import Kind, judge
lazy from corral.deploy.disks.samples import sample_of
lazy from corral.deploy.steps.lun import erase_signatures
lazy from corral.fuse.ioctl.journals import add
lazy from corral.mount import control as mounts
lazy from corral.mount import images, remounting, standalone, syncing
lazy from corral.mount import process as mountprocess
lazy from corral.mount.unmounting import unmount_and_wait


@click.group(cls=Commands)
def gfs() -> None:
    """The shared-disk filesystem."""


gfs.add_command(check_device)
gfs.add_command(clone)
gfs.add_command(diff)
gfs.add_command(enable_parking)
gfs.add_command(fsck)
gfs.add_command(undo_repair)
gfs.add_command(dump)
gfs.add_command(grow)
gfs.add_command(trim)
gfs.add_command(scrub)
gfs.add_command(quota)
gfs.add_command(openers)
gfs.add_command(tune)
gfs.add_command(freeze)
gfs.add_command(thaw)
gfs.add_command(ack)


@gfs.command()
@click.argument("device", type=click.Path(path_type=Path))
@click.option(
    "--table", required=True, metavar="CLUSTER:NAME", help="The cluster that may mount it, and its name there."
)
@click.option(
    "--journals",
    type=click.IntRange(1, 128),
    default=3,
    show_default=True,
    help="The number of journals: one for each mount.",
)
@click.option("--size", type=Size(), help="Create an image of this size if DEVICE does not exist.")
@click.option("--yes", is_flag=True, help="Overwrite the data on DEVICE without a question. A blank one needs none.")
@json_option
def mkfs(device: Path, table: str, journals: int, size: int | None, *, yes: bool, as_json: bool) -> None:
    """Create a filesystem on DEVICE, a block device or an image file."""
    lock_table(table)  # raises an error before the question
    cluster, _, name = table.partition(":")
    existed = exists(device)
    if existed and not yes:
        sample = sample_of(str(device), may_be_image=True)
        if sample.error:
            confirm(f"{device} {sample.error}. All data on it will be lost. Continue?")
        elif (found := judge(sample)).kind is not Kind.EMPTY:
            confirm(f"{device} holds {found}. All data on it will be lost. Continue?")
    made = images.mkfs(device, size, cluster=cluster, name=name, journals=journals, tell=tell)
    if existed and not made.partitions:
        erase_signatures(str(device.absolute()))
    if not made.partitions:
        images.add_label(device, overwrite=False)  # A new datastore gets the signature from its mounts instead.
    line = f"{device}: {made.blocks} blocks of 4096 bytes, {made.rgrps} resource groups, {made.journals} journals"
    print_result(as_json, made._asdict() | {"uuid": str(UUID(bytes=made.uuid))}, line)
    if made.partitions:
        tell(
            f"{device} has a partition table, which was left there. Other programs may still use its partitions, and "
            f"damage this filesystem: to remove the table, run `wipefs --all {device}` and this command again"
        )


@gfs.command()
@click.argument("device", type=click.Path(path_type=Path))
@click.argument("mountpoint", type=Path)  # click.Path would access it, and a waiting mount does not answer.
@click.option("--foreground", is_flag=True, help="Stay in the foreground and log to standard error.")
@click.option("-o", "options", multiple=True, metavar="OPTIONS", help="Mount options such as ro,noexec; see mount(8).")
@helper_option("-f", "fake", is_flag=True)
@helper_option("-s", "sloppy", is_flag=True)
@helper_option("-n", "unrecorded", is_flag=True)
@helper_option("-v", "verbose", is_flag=True)
@namespace_and_type
@click.option("--await-confirmation", is_flag=True, hidden=True)  # for `mounts.start_mount`
@pass_target(Prefers.SOCKET)
def mount(
    target: Target,
    device: Path,
    mountpoint: Path,
    options: tuple[str, ...],
    *,
    foreground: bool,
    fake: bool,
    sloppy: bool,
    unrecorded: bool,
    verbose: bool,
    await_confirmation: bool,
) -> None:
    """Mount DEVICE on MOUNTPOINT as a member of this node's cluster. Unmount it with `umount` or by SIGTERM.

    Two kinds of mounts need no cluster: `-o ro,norecovery` never writes, and `-o lockproto=lock_nolock` has the disk
    for itself. After `corral install-mount-helper`, mount(8), /etc/fstab and systemd can mount it as well."""
    chosen = parse(options, sloppy=sloppy)
    tell(*(f"warning: {each}. It is read as minutes" for each in ambiguities(options)))
    needs_node = target.is_named and not chosen.socket and not standalone.is_standalone(str(device), chosen)
    socket = target.own_node() if needs_node else chosen.socket or target.socket
    where = os.path.join(os.path.realpath(mountpoint.parent), mountpoint.name)
    if verbose:
        print_lines(f"{'not ' * fake}{'re' * chosen.remount}mounting {device} on {where} with the options {chosen}")
    if fake:
        return
    if chosen.remount:
        warnings = list(remounting.unchanged(where, options, sloppy=sloppy))
        remount(where, mountprocess.fuse_options(str(device), chosen))
        for warning in warnings:
            tell(warning)
    elif foreground:
        if await_confirmation:
            callers.end_unless_confirmed()
        else:
            mounts.leave_login(socket, device.absolute(), Path(where), str(chosen), tell)
        mounts.refuse_waiting(Path(where))
        mountprocess.main(socket, str(device.absolute()), where, chosen, has_starter=await_confirmation)
    elif not mounts.await_waiting(socket, device.absolute(), Path(where), str(chosen), tell):
        mounts.refuse_used(Path(where))
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # the exception also ends the mount that is starting
        callers.end_with_callers()
        if standalone.is_standalone(str(device), chosen):
            socket, participants = "", standalone.log_directory() / "participants"  # a file that never exists
        else:
            participants = Path(answer_to(SETTINGS, socket).participants)
        attempts = mounts.START_ATTEMPTS if socket and chosen.returns else 1
        mounts.mount_in_background(
            socket, device.absolute(), Path(where), participants, str(chosen), tell, attempts=attempts
        )
        if not socket:
            for warning in standalone.warnings_in(mounts.log_of(participants, Path(where))):
                tell(warning)
        if os.geteuid() != 0 and chosen.syncfs and not (chosen.sync or chosen.read_only):
            tell(f"warning: {syncing.WITHOUT_ROOT}")
        if chosen.allow_other and _is_private(where):
            tell(f"warning: {ONLY_FOR_OWNER}")
        if not unrecorded and "_netdev" not in ",".join(options).split(","):  # with _netdev, mount(8) records it
            mounts.record(device.absolute(), Path(where), chosen.flags)


def _is_private(mountpoint: str) -> bool:
    here = [each for each in attachments() if each.entry.path == mountpoint]
    return bool(here) and "allow_other" not in here[-1].options


@gfs.command()
@click.argument("mountpoint", type=Path)  # click.Path would access it, and a waiting mount does not answer.
@click.option("-l", "--lazy", is_flag=True, help="Unmount it even while it is in use; open files stay usable.")
@click.option("-f", "--force", is_flag=True, help="Unmount it even while it is in use; open files give errors.")
@click.option("-r", "--read-only", is_flag=True, help="Remount it read-only if it is in use.")
@helper_option("-n", "_unrecorded", is_flag=True, expose_value=False)  # this command writes no table of mounts
@helper_option("-v", "verbose", is_flag=True)
@namespace_and_type
def umount(mountpoint: Path, lazy: bool, force: bool, read_only: bool, verbose: bool) -> None:
    """Unmount MOUNTPOINT. Returns when all data written there is on the disk.

    While a bind mount or a container still has the filesystem, it says so and does not wait."""
    if unmount_and_wait(mountpoint, tell, lazy=lazy, force=force, or_read_only=read_only) and verbose:
        print_lines(f"{mountpoint} is unmounted")


@gfs.command()
@click.argument("path", type=click.Path(path_type=Path))
@click.option(
    "-j", "--journals", type=click.IntRange(1, 128), default=1, show_default=True, help="The number of journals to add."
)
@json_option
def jadd(path: Path, journals: int, as_json: bool) -> None:
    """Add journals to the filesystem on PATH. As many more nodes or programs can then use it at the same time."""
    with killed_by_ctrl_c():
        journals = add(path, journals)
    print_result(as_json, {"journals": journals}, f"{path}: {journals} journals")
