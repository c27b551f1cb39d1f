"""The command `corral snapshot restore`."""

import asyncio
import os
import shlex
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial

import click
import msgspec
from msgspec.structs import replace

from corral.base.errors import ClusterError
from corral.cli.options import yes_option
from corral.cli.output import confirm_unless, json_option, print_lines, print_result, tell
from corral.cli.snapshot.subjects import (
    local_time,
    opened,
    protected_name,
    recount,
    require_unused,
    resume,
    subject_argument,
)
from corral.cli.target import acts_through_member_here
from corral.snapshots.operations import GUEST, Adoption, Plan, Subject, directory_restore, identity, new_id
from corral.snapshots.replicas import operations as replicas
lazy from corral.guests.operations import Operations, Proposal, RestoreOrder, connected, new_order


@dataclass
class Dialog:
    """Shows the plan of one restore, asks for consent, and prints the result. The fields are the command's options."""

    subject: str
    point: replicas.Point | None
    is_dry: bool
    discards: bool
    is_trusted: bool
    yes: bool
    as_json: bool
    _printed: Sequence[str] = ()
    _warnings: Sequence[str] = ()

    def _with_warnings(self, plan: Plan) -> Plan:
        return replace(plan, warnings=(*plan.warnings, *self._warnings))

    def agree(self, plan: Plan) -> None:
        self._printed = self._with_warnings(plan).report
        if not self.as_json:
            print_lines(*self._printed)
        elif self.discards and not (self.yes or self.is_dry):
            tell(*self._printed)
        if self.discards and plan.replaced and not self.is_dry:
            confirm_unless(self.yes, f"Discard the present content of {self.subject}? No snapshot will keep it.")

    def adopt(self, found: Subject, adoption: Adoption, plan: Plan, give_up: Callable[[Sequence[str]], None]) -> None:
        """Shows the plan for the point, and then makes its snapshot. `give_up` gets the files that are emptied."""
        assert self.point is not None
        self._warnings, source = adoption.warnings, self.point.note.manifest
        tell(f"the point {self.point.path} has the snapshot {source.name!a} of {local_time(source.time)}")
        self.agree(plan)
        if not self.is_dry:
            replicas.store(found, self.point, adoption, plan, tell, give_up, is_trusted=self.is_trusted)
            tell(f"the snapshot {plan.snapshot} has the data of the point; delete it when you no longer need it")

    def finish(self, plan: Plan, lines: list[str]) -> None:
        plan = self._with_warnings(plan)
        report = plan.report
        result, is_restored = "\n".join((*report, *lines)), not self.is_dry
        document = {"result": result, "plan": msgspec.to_builtins(plan), "is_restored": is_restored}
        print_result(self.as_json, document, *(each for each in report if each not in self._printed), *lines)


@click.command()
@subject_argument
@click.argument("name", required=False)
@click.option("--from", "origin", metavar="POINT", help="Take a point of a replica on this host in place of NAME.")
@click.option("--trust", is_flag=True, help="Let the point give the guest other files and devices of its host.")
@click.option("--dry-run", "is_dry", is_flag=True, help="Print only what the restore would change.")
@click.option(
    "--disk", "disks", multiple=True, metavar="TARGET",
    help="Restore only this disk, such as vda, or this file of a directory. It may be repeated.",
)  # fmt: skip
@click.option("--discard", "discards", is_flag=True, help="Do not keep the replaced files, and use their space.")
@click.option("--as", "new", metavar="NEW", help="Make a second guest of this name instead, without a network.")
@click.option("--force", is_flag=True, help="Restore a deleted guest although a node that may have it does not answer.")
@yes_option
@json_option
@acts_through_member_here
def restore(
    socket: str,
    subject: str,
    name: str | None,
    *,
    origin: str | None,
    trust: bool,
    is_dry: bool,
    disks: tuple[str, ...],
    discards: bool,
    new: str | None,
    force: bool,
    yes: bool,
    as_json: bool,
) -> None:
    """Give a stopped or deleted guest, or the files of a directory, the content of a snapshot.

    It first prints what changes, and makes a snapshot of the present state, so you can take it back. Shared disks,
    disks with snapshot='no' and media stay as they are.

    POINT is the path of a point, or that of a subject for its newest point. It is checked and stored as a snapshot."""
    if (name is None) == (origin is None):
        raise click.UsageError("give either the NAME of a snapshot, or --from POINT")
    if name and "/" in name and os.path.isdir(name) and replicas.points_at(name):
        raise click.UsageError(f"{name} is no snapshot, and a point needs --from")
    if origin is not None and (new is not None or force):
        raise click.UsageError("--from is for a guest that exists; make another one with `corral snapshot recover`")
    if trust and origin is None:
        raise click.UsageError("--trust is for a point, so it needs --from")
    if "/" in subject and (new is not None or force):
        raise click.UsageError("--as and --force are for a guest; copy files of a directory with `corral gfs clone`")
    if new is not None and (disks or discards):
        raise click.UsageError("--as replaces no file, so it takes neither --disk nor --discard")
    if new is not None:
        identity.check_name(new)
    point, name = None if origin is None else replicas.point_at(origin), name or ""
    if point is not None:
        point.require_files()
    dialog = Dialog(subject, point, is_dry, discards, trust, yes, as_json)
    if "/" in subject:
        with opened(socket, subject) as found:
            dialog.finish(*_restore_directory(socket, found, name, disks, dialog))
    else:
        order = replace(new_order(name, new=new or ""), disks=disks, discards=discards)
        dialog.finish(*_restore_guest(socket, subject, order, dialog, force=force))


def _restore_directory(
    socket: str, found: Subject, name: str, disks: Sequence[str], dialog: Dialog
) -> tuple[Plan, list[str]]:
    if not dialog.is_dry:
        resume(socket, found)
    if dialog.point is None:
        dialog.agree(plan := directory_restore.preview(found, name, disks, discards=dialog.discards))
    else:
        adoption = replicas.adoption.of_directory(found, dialog.point.note.manifest, new_id())
        plan = directory_restore.preview(found, adoption.manifest, disks, discards=dialog.discards)
        require_unused(socket, [found.original(each) for each in plan.replaced if not dialog.is_dry])
        dialog.adopt(found, adoption, plan, lambda paths: require_unused(socket, [*map(found.original, paths)]))
        name = adoption.manifest.id
    if dialog.is_dry:
        return plan, []
    discarded = plan.replaced if dialog.discards else None
    result = directory_restore.restore(found, name, partial(require_unused, socket), disks, discarded)
    found.unlock()
    recount(socket, found)
    return result


def _restore_guest(
    socket: str, name: str, order: RestoreOrder, dialog: Dialog, *, force: bool
) -> tuple[Plan, list[str]]:
    async def run[T](operation: Callable[[Operations], Awaitable[T]]) -> T:
        async with connected(socket, tell) as operations:
            return await operation(operations)

    def give_up(paths: Sequence[str]) -> None:
        asyncio.run(run(lambda it: it.give_up(proposal, paths)))

    name, uuid, point = protected_name(socket, name), "", dialog.point.note.manifest if dialog.point else None
    if not asyncio.run(run(lambda it: it.has_record(name))):
        if point is not None:
            raise ClusterError(
                f"no protected guest has the name {name}; protect it first, or make it with `corral snapshot recover`"
            )
        with opened(socket, name) as found:
            uuid = found.key.removeprefix(GUEST)

    def propose(it: Operations) -> Awaitable[Proposal]:
        return it.propose_restore(
            name, order, uuid=uuid, is_dry=dialog.is_dry, force=force, point=point, is_trusted=dialog.is_trusted
        )

    proposal = asyncio.run(run(propose))
    if proposal.adoption and (known := proposal.adoption.manifest.definition):
        with opened(socket, known.uuid, shown=name) as found:
            dialog.adopt(found, proposal.adoption, proposal.plan, give_up)
    else:
        dialog.agree(proposal.plan)
    try:
        return (proposal.plan, []) if dialog.is_dry else asyncio.run(run(lambda it: it.restore(proposal)))
    except KeyboardInterrupt:
        shown = "corral guest list" if order.new else f"corral snapshot list {shlex.quote(name)}"
        tell(f"if the restore has begun, it goes on; `{shown}` shows its result")
        raise
