"""Makes a guest or a directory from clones of a point. All functions block, and raise ClusterError and OSError.

A point is not trusted (REPL-3). The clones are checked in a directory to which no other user has access.

REPL-8  A recovered directory is as private as its original and those above that, except for the user of QEMU. That
        of swtpm may pass it if its state lies there.
"""

import errno
import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path, PurePath
from typing import Final, NamedTuple, final
from uuid import uuid4
from xml.etree.ElementTree import Element, tostring

from corral import ClusterError, Permissions
from corral.snapshots import editing, history, identity, inventory, qcow2, qemuconf
from corral.snapshots.definition import Definition
from corral.snapshots.durable import sync_directory
from corral.snapshots.inventory import MEDIA, TPM_STATE
from corral.snapshots.manifest import Item, Owner
from corral.snapshots.owners import disinherit, for_qemu, permissions_of
from corral.snapshots.paths import exists, is_symlink, lexists
from corral.snapshots.replicas import content, screening
from corral.snapshots.replicas.messages import KEY
from corral.snapshots.replicas.points import FILES, Damaged, Point
from corral.snapshots.subject import opened

VIRSH_S: Final = 120
XML: Final = "recovered.xml"
PASS: Final = 0o5  # These bits let a user list and enter a directory.


class Order(NamedTuple):
    """The files go to the new directory `to`. A guest is defined in the libvirt at `uri`. With a `name` it gets a new
    identity. `has_record` returns whether the cluster of this host protects a guest with some UUID. `holders` returns
    its name on each host of that cluster that has it. `is_quick` leaves out the comparison with the hashes, and
    `is_trusted` allows access to the host."""

    to: Path
    name: str = ""
    uri: str = "qemu:///system"
    has_record: Callable[[str], bool] = lambda _: False
    is_quick: bool = False
    is_trusted: bool = False
    holders: Callable[[str], Mapping[str, str]] = lambda _: {}


def virsh(uri: str, *words: str) -> str:
    command = ["virsh", "--connect", uri, *words]
    try:
        done = subprocess.run(command, capture_output=True, text=True, errors="replace", timeout=VIRSH_S, check=False)
    except FileNotFoundError:
        raise ClusterError("this machine has no virsh; recover the guest on a host with libvirt") from None
    except subprocess.TimeoutExpired:
        raise ClusterError(f"libvirt has not answered in {VIRSH_S} s") from None
    if done.returncode:
        raise ClusterError(f"libvirt reports: {' '.join(done.stderr.split())}")
    return done.stdout


@final
class Recovery:
    def __init__(self, point: Point, order: Order, tell: content.Tell) -> None:
        self._point: Final = point
        self._order: Final = order
        self._tell: Final = content.seldom(lambda text: tell(f"this host {text}"))
        self._manifest: Final = point.note.manifest
        self._lines: Final[list[str]] = []
        self._directories: Final = [order.to]
        self._swtpm: Final[set[int]] = set()  # These users pass `to` on their way to the state of a TPM.
        self._places: Final = {item.path: order.to / item.path for item in self._manifest.items}

    def run(self) -> list[str]:
        """Returns sentences for the operator. An error before the last step leaves nothing."""
        to = self._order.to
        if any(each == self._point.path or re.fullmatch(KEY, each.name) for each in Path(os.path.realpath(to)).parents):
            raise ClusterError(f"{to} could be deleted together with a point; choose a directory outside the points")
        if self._manifest.definition is None:
            if self._order.name:
                raise ClusterError("--as is for a guest, and this point has a directory")
            self._make_files(None)
            if not self._manifest.above:
                self._lines.append(f"the point lacks the permissions of its directory, so {to} is private")
            made = f"the files of the snapshot {self._manifest.name} are in {to}"
            return [*self._lines, *self._manifest.remarks, made]
        root = self._definition(self._manifest.definition.xml)
        self._make_files(root)
        try:
            virsh(self._order.uri, "define", str(to / XML))
        except ClusterError as error:
            raise ClusterError(f"{error}; the files are ready, so correct {to / XML} and use `virsh define`") from None
        state = "it is off, and its network is disconnected" if self._order.name else "it is off"
        name = root.findtext("name")
        return [
            *self._lines,
            *self._manifest.remarks,
            f"the guest {name} is defined from the snapshot {self._manifest.name}; {state}",
        ]

    def _refuse(self, objections: Iterator[str]) -> None:
        screening.refuse(() if self._order.is_trusted else objections)

    # --- the definition

    def _definition(self, xml: str) -> Element:
        order, root = self._order, editing.renamed(xml, str)
        old = root.findtext("uuid", "")
        if order.name:
            identity.renew(root, order.name, str(uuid4()))
        name, uuid = screening.identity_of(root)
        if order.has_record(uuid):  # The record would win at the next start, and so would the former disks.
            raise ClusterError(
                f"this cluster protects the guest {name} already; restore it with `corral snapshot restore "
                f"{shlex.quote(name)} --from {shlex.quote(str(self._point.path))}`, or make a second one with --as"
            )
        if name in virsh(order.uri, "list", "--all", "--name").splitlines():
            raise ClusterError(f"libvirt has a guest {name} already; choose another name with --as")
        if uuid in virsh(order.uri, "list", "--all", "--uuid").split():
            raise ClusterError(f"libvirt has a guest with the UUID {uuid} already; make a second one with --as")
        for host, known in () if order.name else order.holders(uuid).items():
            raise ClusterError(
                f"{host} still has this guest as {known}; remove it there with `virsh undefine --nvram --tpm "
                f"{shlex.quote(known)}` if its files are lost, or make a second one with --as"
            )
        screening.remove_run(root)
        own = self._place_files(root, f"{TPM_STATE}/{old}", Path(TPM_STATE, uuid))
        self._refuse(screening.objections(root, own))
        return root

    def _place_files(self, root: Element, old_state: str, new_state: Path) -> set[str]:
        """Chooses the places of the files, writes them into the XML, and returns those that it may name."""
        to, items, places = self._order.to, self._manifest.items, self._places
        states, own = {old_state: new_state}, set()
        for index, source in enumerate(root.iterfind("devices/tpm/backend/source[@path]")):
            states[source.attrib["path"]] = to / f"tpm-state-{index}"
            source.set("path", str(to / f"tpm-state-{index}"))
            own.add(source.attrib["path"])
            self._swtpm.update(qemuconf.swtpm_uids())
        of_tpm = {
            item.path: new / PurePath(os.path.normpath(item.link or item.named)).relative_to(old)
            for item in items
            for old, new in states.items()
            if old.startswith("/") and PurePath(os.path.normpath(item.link or item.named)).is_relative_to(old)
        }
        top = os.path.commonpath([os.path.dirname(each) for each in places.keys() - of_tpm.keys()] or [""])
        places.update({path: of_tpm.get(path) or to / PurePath(path).relative_to(top) for path in places})
        if any(each.is_relative_to(new_state) for each in places.values()):
            self._directories.append(new_state)
        names = {name: str(places[it.path]) for it in items if it.path not in of_tpm for name in (it.named, it.link)}
        names.pop("", None)
        for disk in root.iterfind("devices/disk/source[@file]/.."):
            source = disk.findall("source[@file]")[0]
            if source.attrib["file"] not in names and disk.get("device") in MEDIA:
                self._lines.append(f"the medium {source.attrib['file']} is not in the point, and is ejected")
                disk.remove(source)
        for drive in (each for each in root.iterfind("devices/disk") if each.find("source") is None):
            drive.set("type", "file")
        for store in inventory.variable_stores(root):
            if (path := inventory.path_of_variables(store)) and path not in names:
                editing.name_variables(store, path := str(to / f"{uuid4().hex[:8]}.nvram"))  # libvirt makes it.
                own.add(path)
        editing.rename(root, lambda path: names.get(path, path))
        return own | {*names.values()}

    # --- the files

    def _hidden(self, place: Path) -> Path:
        """Returns the path of a file or a directory until all are complete."""
        top = next(each for each in self._directories if place.is_relative_to(each))
        return top.with_name(f".{top.name}.recovering") / place.relative_to(top)

    def _make_files(self, root: Element | None) -> None:
        """`root` is the new definition, or None for a directory."""
        with _needing_space(self._order.to), ExitStack() as undoing:
            for directory in self._directories:
                if os.path.ismount(directory):
                    raise ClusterError(f"{directory} is a mount point; name a new directory below it")
                if lexists(directory) and (is_symlink(directory) or any(directory.iterdir())):
                    if directory == self._order.to:
                        raise ClusterError(f"{directory} exists; move it away, or choose another directory")
                    raise ClusterError(
                        f"{directory} has the TPM state of this guest already; rehearse with --as, or move that state "
                        "away if no host has the guest any more"
                    )
                for parent in (each for each in reversed(directory.parents) if not exists(each)):
                    parent.mkdir(exist_ok=True)
                    parent.chmod(0o755)  # The user of QEMU needs access, whatever the umask is.
                try:
                    (hidden := self._hidden(directory)).mkdir(0o700)
                except FileExistsError:
                    raise ClusterError(f"another recovery uses {hidden}; remove it if that one has ended") from None
                undoing.callback(shutil.rmtree, hidden, ignore_errors=True)
            for item in self._manifest.items:
                self._clone(item)
            clones = {str(each): str(self._hidden(each)) for each in self._places.values()}
            images = probed_images(clones) if root is None else screening.images_of(root)
            self._refuse(objections_to_images(images, clones, self._order.to))
            if root is not None:
                xml = history.rewind(Definition("", "", tostring(root, "unicode"), 0, {})).xml
                history.rewind_images(xml, clones)
                with open(
                    os.open(self._hidden(self._order.to / XML), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb"
                ) as file:
                    file.write(xml.encode())
                    file.flush()
                    os.fsync(file)
            originals = {self._hidden(place): owners for place, owners in self._originals().items()}
            for directory in reversed(self._directories):
                for each, _, _ in os.walk(self._hidden(directory), topdown=False):
                    passing = self._swtpm if Path(each) == self._hidden(self._order.to) else ()
                    _open_directory(Path(each), originals.get(Path(each), [None]), passing)
                undoing.callback(shutil.rmtree, self._hidden(directory).rename(directory), ignore_errors=True)
                sync_directory(directory.parent)
            undoing.pop_all()

    def _originals(self) -> dict[Path, list[Owner | None]]:
        """Returns the owner of the original of each new directory, and then those of the other directories that it
        stands for. An owner that the point lacks is None."""
        manifest, found = self._manifest, dict[Path, dict[str, None]]()
        # The path of a guest's file begins with its datastore, and no directory lies above that.
        top = (Owner(0, 0, 0o755),) if manifest.definition else manifest.above or (None,)
        for item in manifest.items:
            paths = [*map(str, PurePath(item.path).parents)]
            for at, place in enumerate(self._places[item.path].parents):
                stands_for = paths[at : None if place == self._order.to else at + 1]
                found.setdefault(place, {}).update(dict.fromkeys(stands_for))
                if place in self._directories:
                    break
        known = {path: (owner,) for path, owner in manifest.directories.items()} | {".": top}
        return {
            place: [owner for path in paths for owner in known.get(path, (None,))]
            for place, paths in found.items()
            if paths
        }

    def _clone(self, item: Item) -> None:
        path = self._hidden(self._places[item.path])
        for parent in (each for each in reversed(path.parents) if not exists(each)):
            parent.mkdir(0o700)
        with file_of(self._point, item) as source:
            content.duplicate(source, path, self._tell)
        with opened(path) as file:
            if not self._order.is_quick:
                try:
                    self._point.check(item, file, self._tell)
                except Damaged as error:
                    raise ClusterError(f"{error}; take another point, or accept this one with --quick") from None
            permissions = permissions_of(item.owner)
            if os.geteuid() == 0:
                os.fchown(file, permissions.uid, permissions.gid)
            if self._swtpm:  # The directory no longer keeps all other users out.
                permissions = for_qemu(permissions.limited(0o770), permissions.other & 0o4)
            permissions.limited(0o660 if item.is_written else 0o664).give(file)
            os.fsync(file)


def _open_directory(path: Path, originals: Iterable[Owner | None], passing: Iterable[int]) -> None:
    """Opens a new directory to the users who could reach and enter all its originals, and to QEMU (REPL-8). Only the
    caller may change it, because a user whom the point names could otherwise put links into it (REPL-3). The
    users `passing` may only enter it."""
    me, private = os.geteuid(), Owner(os.geteuid(), os.getegid(), 0o700)
    model, *others = (permissions_of(each or private) for each in originals)
    permissions = model.for_copy(me, model.gid).behind(others).admitting(me, 0o7)
    if all(each.of_user(model.uid) & 1 for each in others):
        permissions = permissions.admitting(model.uid, model.of_user(model.uid) & PASS)
    for uid in passing:
        permissions = permissions.admitting(uid, 1)
    with opened(path) as directory:
        disinherit(directory)
        for_qemu(permissions, PASS).limited(0o755).give(directory)
        if me == 0 and (qemu := qemuconf.qemu_uid()) and not Permissions.of(directory).of_user(qemu) & 1:
            os.fchown(directory, qemu, -1)  # This filesystem has no ACLs.
        os.fsync(directory)


@contextmanager
def _needing_space(to: Path) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT):
            raise
        raise ClusterError(
            f"the files do not fit into {to} ({error.strerror}); free some space, or choose another directory"
        ) from None


@contextmanager
def file_of(point: Point, item: Item) -> Iterator[int]:
    """Opens a file of a point. An error says whether the point is damaged, or has expired since its note was read."""
    with ExitStack() as stack:
        try:
            with point.doubting():
                file = stack.enter_context(point.open(FILES, item.path))
        except Damaged as error:
            raise Damaged(f"{error}; copy the point again, or take another one") from None
        yield file


def probed_images(clones: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Yields the path and the format of each file of a directory that a program could open as an image that names other
    files. QEMU reads any text as a vmdk if it is told that format, as Proxmox VE does for that suffix."""
    for place, clone in clones.items():
        if (kind := "vmdk" if place.endswith(".vmdk") else qcow2.probed_format(clone)) != "raw":
            yield place, kind


def objections_to_header(file: str, shown: str) -> Iterator[str]:
    """Judges all but the backing file of an image that is declared as qcow2. libvirt would look for the name of a
    backing file even without the magic of that format."""
    if qcow2.probed_format(file) != "qcow2":
        yield f"the header of {shown}, which is not that of qcow2"
    elif qcow2.has_data_file(file):
        yield f"the data file of {shown}"


def objections_to_images(images: Iterable[tuple[str, str]], clones: Mapping[str, str], top: Path) -> Iterator[str]:
    """Yields a phrase for each way in which these images, given by their paths and formats, lead to other files.
    `clones` maps the future path of each file of the guest to a copy that nobody else can change. A backing file must
    be one of them, below `top`. No file may have two formats, because a guest can write a header into its raw disk."""
    waiting, formats = [*images], dict[str, str]()
    for place, kind in waiting:  # The list grows.
        if formats.get(place, kind) != kind or kind not in ("raw", "qcow2"):
            yield f"the format {kind} of {place}"
        elif kind == "qcow2" and place in clones.keys() - formats.keys():
            yield from objections_to_header(clones[place], place)
            if name := qcow2.backing_name(clones[place]):
                below = os.path.normpath(os.path.join(os.path.dirname(place), name))
                plain = os.path.relpath(below, os.path.dirname(place))  # QEMU would follow a link on a detour.
                is_plain = name == f"./{plain}" or (name in (plain, below) and ":" not in name)
                if below in clones and is_plain and Path(below).is_relative_to(top):
                    waiting.append((below, qcow2.backing_format(clones[place]) or "unknown"))
                else:
                    yield f"the backing file {name} of {place}"
        formats[place] = kind
