"""Carries out the order of one upgrade on this host, and settles an order whose worker was interrupted."""

from __future__ import annotations

import fcntl
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from corral.deploy.adapters.switch import Kind, Order
from corral.deploy.adapters.switch.installations import (
    COMPLETE,
    PARTS,
    files_of,
    is_installation,
    keep_paths,
    libraries_in,
    link_or_copy,
    parts_of,
)
from corral.deploy.adapters.switch.processes import (
    command_of,
    end_start,
    failure_among,
    has_systemd,
    kill,
    listener,
    program_of,
    successors,
    waiting_mounts,
)
from corral.deploy.adapters.switch.system import (
    COMMAND_SECONDS,
    Refused,
    exists,
    is_locked,
    last_line,
    pause,
    records,
    run,
    wait_until,
)

RETURN_SECONDS = 90
SERVICES = ("corral-metrics", "corral-web", "corral-notify")  # The installation of a package restarts these.

# This unit exists only during an upgrade. It does not depend on that of corrald, which a package may have left empty.
GUARD = "corral-upgrade.service"
GUARD_TEXT = """\
[Unit]
Description=Recovery from an interrupted upgrade of corral
RequiresMountsFor={place}
ConditionPathExists={place}/busy
Before=corrald.service corral-datastores.service

[Service]
Type=oneshot
ExecStart={python} -I {place}/switch.py boot
TimeoutStartSec={seconds}
"""


class Daemon(NamedTuple):
    """The corrald that ran before the upgrade. `program` changes when its process starts another version."""

    pid: int
    program: str
    argv: list[str]
    log: str  # This is the file of its output. It is empty if systemd runs it.
    successors: list[int]  # These served its mounts.


class Worker:
    """Carries out the order in the directory `place`. `lock` is the descriptor that shows that it runs."""

    def __init__(self, place: Path, lock: int) -> None:
        self.place = place
        self.lock = lock
        self.order = Order(**json.loads((place / "order").read_bytes()))
        self.prefix = Path(self.order.prefix)
        self.former = Path(f"{self.prefix}.former")  # It has the depth of the prefix, because of relative links.
        self.earlier = Path(f"{self.prefix}.earlier")
        self.ready = self.prefix / ".new"  # It is on the filesystem of the prefix, which may be a mount point.
        self.daemon = next((Daemon(**saved) for saved in records(place / "daemon")), Daemon(0, "", [], "", []))
        self.dead = set(records(place / "dead"))  # These mount points have failed under the former version.

    @property
    def phase(self) -> str:
        names = os.listdir(self.place) if exists(self.place) else ()
        return next((name.removeprefix("phase.") for name in names if name.startswith("phase.")), "")

    def enter(self, phase: str) -> None:
        earlier = self.place / f"phase.{self.phase}"
        earlier.touch()
        if phase:
            earlier.rename(self.place / f"phase.{phase}")
        else:
            earlier.unlink()
        directory = os.open(self.place, os.O_RDONLY)
        os.fsync(directory)
        os.close(directory)

    def report(self, kind: Kind, text: str) -> None:
        with suppress(OSError), (self.place / "events").open("a") as events:
            events.write(f"\n{json.dumps([kind, text])}\n")  # The last line may be damaged.

    def work(self, *, at_boot: bool) -> None:
        try:
            if at_boot:
                self.recover()
            elif exists(self.place / "fresh"):
                (self.place / "fresh").unlink()
                self.upgrade()
            else:
                self.settle()
        except (Refused, OSError) as error:
            self.report("failed", str(error))
        shutil.rmtree(self.ready, ignore_errors=True)
        for path in (*self.guard_files, self.place / "package", self.place / "busy"):
            path.unlink(missing_ok=True)

    def upgrade(self) -> None:
        is_unfinished = bool(self.phase) and self.is_old_daemon
        # The running version has not become healthy in its own upgrade, so `--back` must lead to the one before it.
        is_unproven = self.phase == "installed" and self.has_way_back and not self.is_old_daemon
        if is_unproven:
            self.keep_earlier()
        self.note_daemon()
        title = self.prepare()
        self.keep(is_unfinished=is_unfinished, keeps_earlier=self.order.back or is_unproven)
        self.guard()
        (self.place / "finished").unlink(missing_ok=True)
        self.sync()
        self.enter("installing")
        try:
            self.install()
        except (Refused, OSError) as error:
            raise Refused(f"the installation has failed: {error}. {self.undo()}") from None
        try:
            self.report("note", f"it has {title or self.check(self.prefix)} now")
        except Refused as error:
            raise Refused(f"the installed version would not start: {error}. {self.undo()}") from None
        self.sync()
        if self.order.version:
            self.restart()
        else:
            self.finish()
            self.report("done", "")

    def settle(self) -> None:
        """Finishes the phase in which a worker was killed, or a host without systemd has lost its power."""
        if self.phase in ("", "installed"):
            return
        self.report("note", "its upgrade was interrupted")
        is_down = not listener(self.order.socket)
        if not self.order.version and self.phase == "finishing":
            self.finish()
        elif not self.order.version:
            raise Refused(f"the installation was interrupted. {self.undo()}")
        elif self.phase == "returning" or (self.phase == "installing" and is_down and self.has_way_back):
            self.go_back("the upgrade was interrupted")
        elif self.phase == "installing":
            raise Refused(f"the installation was interrupted. {self.undo()}")
        elif cause := self.watch(None):
            self.go_back(cause)
        elif self.is_old_daemon:
            self.restart()
        else:
            self.finish()
            raise Refused("the restart was interrupted, and the node runs")

    def finish(self) -> None:
        self.enter("finishing")
        try:
            run("sh", "-c", self.order.after_restart)
        except Refused:
            self.enter("installed")  # The repeated command must keep the goal of `--back`.
            raise
        self.enter("")

    # -- a power loss

    @property
    def guard_files(self) -> list[Path]:
        return [Path(self.order.units, each, GUARD) for each in ("multi-user.target.wants", "") if self.order.units]

    def guard(self) -> None:
        """Makes the next boot call `recover`."""
        if self.order.units:
            link, unit = self.guard_files
            link.parent.mkdir(exist_ok=True)
            link.unlink(missing_ok=True)
            unit.write_text(GUARD_TEXT.format(place=self.place, python=sys.executable, seconds=COMMAND_SECONDS))
            link.symlink_to(unit)

    def recover(self) -> None:
        """Puts the former version back, unless the new one has proved that it starts. No corrald runs yet."""
        if self.phase == "finishing":
            self.finish()
        elif self.phase.endswith("ing") and (self.has_way_back or (self.phase == "installing" and exists(self.former))):
            self.restore()
            self.end_return()
            self.report("returned", "the host has gone down during its upgrade")
            # The boot has left out a unit that was damaged.
            if self.order.listing and self.order.version and not self.daemon.log:
                run("sh", "-c", "! systemctl is-enabled --quiet corrald || systemctl --no-block start corrald")

    def sync(self) -> None:
        run("sync", "--file-system", self.prefix, self.place, self.order.units or self.place)

    # -- the files

    def prepare(self) -> str:
        """Makes the next installation beside the present one, unless a package of the system brings it. Returns its
        description if it can be checked there."""
        try:
            if self.order.back:
                self.keep_earlier()
                link_or_copy(parts_of(self.earlier), self.ready)
            elif not self.order.install:
                return self.unpack()
        except Refused as error:
            raise Refused(f"{error}. Nothing has changed") from None
        return ""

    def keep_earlier(self) -> None:
        """Saves the goal of `--back`, before this switch replaces the former installation."""
        if not exists(self.earlier):
            link_or_copy(parts_of(self.former, "files", "outside.tar"), new := self.place / "new")
            run("sync", "--file-system", new)
            new.rename(self.earlier)

    def unpack(self) -> str:
        shutil.rmtree(self.ready, ignore_errors=True)
        self.ready.mkdir()
        try:
            run("tar", "-C", self.ready, "--no-same-owner", "-xzf", self.place / "package")
        except Refused as error:
            raise Refused(f"the new version cannot be unpacked: {error}") from None
        (self.place / "package").unlink()
        try:
            self.complete(self.ready, self.prefix)
            return self.check(self.ready)
        except Refused as error:
            raise Refused(f"the new version would not start: {error}") from None

    def complete(self, tree: Path, old: Path) -> None:
        """Lets a tree take the packages that were added to the installation `old`, and load its providers."""
        options = ["--libvirt"] if self.order.libvirt else []
        for line in run(tree / "bin/python3", "-I", "-m", COMPLETE, *options, *libraries_in(old)[:1]).splitlines():
            self.report("note", line)

    def install(self) -> None:
        running = self.former if self.has_way_back else self.prefix
        if self.order.install and not self.order.back:
            with (self.place / "package").open("rb") as package:
                (self.place / "package").unlink()  # If the disk gets full, the way back needs this space.
                run("sh", "-c", self.order.install, stdin=package, pass_fds=[self.lock])
            self.remove_orphans()
            if self.has_way_back:
                keep_paths(running, self.prefix)
            if exists(self.prefix / "tree.json"):
                self.complete(self.prefix, running)
            return
        keep_paths(running, self.ready)
        self.rename_parts()
        if self.order.listing:
            run("tar", "-xPf", self.earlier / "outside.tar")
            self.reload_units()

    def rename_parts(self) -> None:
        for part in PARTS:
            with suppress(FileNotFoundError):
                (self.prefix / part).rename(self.ready / f"{part}.replaced")
            with suppress(FileNotFoundError):
                (self.ready / part).rename(self.prefix / part)

    def keep(self, *, is_unfinished: bool, keeps_earlier: bool) -> None:
        """Copies an installation that starts, unless only the present copy has the version that corrald runs."""
        is_better = self.is_running_version(self.prefix) or not self.is_running_version(self.former)
        if not is_unfinished and is_better and is_installation(self.prefix) and self.starts():
            new, old = self.place / "new", self.place / "old"
            run("rm", "-rf", new, old)
            try:
                link_or_copy(parts_of(self.prefix), new)
                self.keep_package(new)
                run("sync", "--file-system", new)
            except Refused as error:
                shutil.rmtree(new, ignore_errors=True)
                raise Refused(f"its version cannot be kept in {self.former}: {error}. Nothing has changed") from None
            if not keeps_earlier and exists(self.earlier):
                self.earlier.rename(old)
                shutil.rmtree(old)
            with suppress(FileNotFoundError):
                self.former.rename(old)
            new.rename(self.former)
            shutil.rmtree(old, ignore_errors=True)
        (self.place / "way-back").unlink(missing_ok=True)
        if self.is_running_version(self.former):
            (self.place / "way-back").touch()
            self.report("note", f"the former version is kept in {self.former}")
        else:
            self.report("note", f"warning: there is no way back, because {self.prefix} lacks the version that has run")

    @property
    def has_way_back(self) -> bool:
        return exists(self.place / "way-back")

    def listed(self) -> set[str]:
        return set(run("sh", "-c", self.order.listing).splitlines()) if self.order.listing else set()

    def keep_package(self, target: Path) -> None:
        """Keeps the files of the package outside the prefix. After a return the system lists those of the other
        version, so the lists of the kept installations count too."""
        if self.order.listing:
            names = self.listed() | files_of(self.former) | files_of(self.earlier)
            names = {name for name in names if os.path.lexists(name)}
            (target / "files").write_text("\n".join(sorted(names)))
            outside = sorted(name for name in names if not os.path.isdir(name) and not self.is_inside(name))
            run("tar", "-cPf", target / "outside.tar", "--files-from=-", input="\n".join(outside))

    def is_inside(self, name: str) -> bool:
        return Path(name).is_relative_to(self.prefix)

    def remove_orphans(self) -> None:
        """Removes the files that a return has brought back, and that the new package lacks."""
        orphans = files_of(self.former) - self.listed() if self.order.listing else ()
        for name in sorted(filter(self.is_inside, orphans), reverse=True):
            with suppress(OSError):
                (os.rmdir if os.path.isdir(name) else os.unlink)(name)

    def restore(self, before: Callable[[], None] = lambda: None) -> None:
        """Puts the kept files back, and leaves their copy whole. It calls `before` directly before the first change."""
        link_or_copy(parts_of(self.former), self.ready)
        try:
            before()
            self.rename_parts()
            for mount in self.waiting():
                if mount.get("starting"):
                    end_start(mount["starting"])  # It has the failed version, and might still take over.
        finally:
            shutil.rmtree(self.ready, ignore_errors=True)
        if self.order.listing:
            run("tar", "-xPf", self.former / "outside.tar")

    def reload_units(self) -> bool:
        """Gives systemd the restored units of a package, and returns whether there are any. systemd looks at each mount
        point of /etc/fstab for that. So it does nothing else for 90 s if a mount waits for corrald."""
        if not self.order.listing or self.daemon.log:
            return False
        with suppress(Refused):
            run("systemctl", "daemon-reload")
            run("systemctl", "--no-block", "try-restart", *SERVICES)
        return True

    def undo(self) -> str:
        """Takes an installation back before corrald has ended, and returns a sentence about the result."""
        if not self.has_way_back or not self.is_old_daemon:
            self.enter("installed")
            return "Install a version that works before the next start of corrald"
        self.restore()
        self.reload_units()
        self.sync()
        self.enter("")
        return "The former version is installed again" + (", and corrald has not ended" if self.order.version else "")

    def is_running_version(self, prefix: Path) -> bool:
        """Returns whether that directory is an installation with the version of corrald."""
        with suppress(Refused):
            found = last_line(run(prefix / "bin/python3", "-I", "-c", "import corral; print(corral.__version__)"))
            return is_installation(prefix) and self.order.version in ("", found)
        return False

    def starts(self) -> bool:
        with suppress(Refused):
            return not self.order.version or bool(self.check(self.prefix))
        return False

    def check(self, prefix: Path) -> str:
        """Lets an installation load its programs and read the configuration, and returns its description. Raises
        Refused."""
        programs, argv = prefix / "bin", self.daemon.argv
        run(programs / "corrald", *argv[[*map(os.path.basename, argv)].index("corrald") + 1 :], "--check")
        run(programs / "python3", "-I", "-c", "import corral.mount.guardian, corral.mount.successor")
        return last_line(run(programs / "corral", "--version"))

    # -- corrald

    def note_daemon(self) -> None:
        self.daemon, self.dead = self.find_daemon(), set()
        (self.place / "dead").unlink(missing_ok=True)
        (self.place / "daemon").write_text(json.dumps(self.daemon._asdict()))

    def find_daemon(self) -> Daemon:
        pid = listener(self.order.socket)
        if not self.order.version:
            if pid:
                raise Refused("its corrald has started meanwhile; stop it. Nothing has changed")
            return Daemon(0, "", ["corrald", *self.order.arguments], "" if has_systemd() else os.devnull, [])
        argv = command_of(pid)
        if "corrald" not in map(os.path.basename, argv):
            raise Refused(f"no program corrald listens at {self.order.socket}; start it. Nothing has changed")
        is_unit = has_systemd() and run("systemctl", "show", "--value", "-p", "MainPID", "corrald").strip() == str(pid)
        log = os.readlink(f"/proc/{pid}/fd/2")
        log = "" if is_unit else log if os.path.isfile(log) else os.devnull
        return Daemon(pid, program_of(pid), argv, log, successors(self.order.socket))

    @property
    def is_old_daemon(self) -> bool:
        return program_of(self.daemon.pid) == self.daemon.program

    def waiting(self) -> list[dict[str, Any]]:
        """Returns the mounts that wait because of the upgrade. A dead datastore says nothing about either version."""
        mounts = waiting_mounts(self.order.socket)
        for mount in mounts if self.is_old_daemon else ():
            if mount.get("kind") == "failure" and not mount.get("reason", "").startswith("its restart has failed"):
                self.dead.add(mount["mountpoint"])
        return [mount for mount in mounts if mount["mountpoint"] not in self.dead]

    def restart_command(self) -> list[str]:
        prefix = self.former if self.has_way_back else self.prefix
        python = [f"{prefix}/bin/python3"] if exists(prefix / "pyvenv.cfg") else []  # pip's scripts name the prefix.
        return [*python, f"{prefix}/bin/corral", "node", "restart", f"--timeout={self.order.seconds}"]

    def restart(self) -> None:
        """The former version asks for the restart, and judges its result."""
        self.report("note", "restart corrald")
        self.waiting()  # corrald may have ended at the next look, and then every failure counts.
        with suppress(OSError):
            (self.place / "dead").write_text("\n".join(map(json.dumps, self.dead)))
        self.enter("restarting")
        (self.place / "output").unlink(missing_ok=True)
        with (self.place / "output").open("w+", errors="replace") as output:
            fcntl.flock(output, fcntl.LOCK_EX)  # The client inherits the lock, so the next worker sees that it runs.
            client = subprocess.Popen(self.restart_command(), stdout=output, stderr=output, cwd="/")
            cause = self.watch(client)
            client.kill()
            client.wait()
            output.seek(0)
            text = output.read()
        if cause:
            self.go_back(cause)
        elif client.returncode != 0:
            self.enter("installed")
            raise Refused(last_line(text).removeprefix("corral: "))
        else:
            self.finish()
            self.report("done", text)

    def watch(self, client: subprocess.Popen[bytes] | None) -> str:
        """Returns the cause of a failed start, or "" when the client has ended and no mount waits. The limits of the
        client and the grace time bound this wait."""
        began = time.monotonic()
        while True:
            has_ended = not is_locked(self.place / "output") if client is None else client.poll() is not None
            if self.phase == "restarting" and not self.is_old_daemon and self.has_new_mount():
                self.enter("finishing")  # A boot must not take this version back.
            mounts = self.waiting()
            is_up = self.is_old_daemon or bool(listener(self.order.socket))
            if not is_up and not program_of(self.daemon.pid):
                return f"corrald has ended: {self.last_words()}"
            if cause := failure_among(mounts, time.time()):
                return cause
            if has_ended and client is not None and not self.is_old_daemon and (mounts or not is_up):
                return f"it has not started in {self.order.seconds} s"
            if has_ended and not mounts:
                return "" if is_up or wait_until(lambda: listener(self.order.socket), 20) else "corrald does not answer"
            began = pause(began)

    def has_new_mount(self) -> bool:
        return bool(set(successors(self.order.socket)) - set(self.daemon.successors))

    def last_words(self) -> str:
        with suppress(Refused):
            journal = ("journalctl", "--quiet", "--output=cat", "--lines=1", f"_PID={self.daemon.pid}", "--boot")
            if line := last_line(run("tail", "-n", "1", self.daemon.log) if self.daemon.log else run(*journal)):
                return line
        return "its log shows why"

    def go_back(self, cause: str) -> None:
        def begin() -> None:
            if self.phase != "returning" and self.has_new_mount():
                self.enter("")
                raise Refused(f"{cause}. The new version stays, because it has taken over a mount")
            self.enter("returning")

        self.report("note", f"the new version has failed to start: {cause}")
        if not self.has_way_back:
            self.enter("")
            raise Refused(f"{cause}. No former version is kept")
        self.restore(begin)
        try:
            self.replace_daemon()
        except Refused as error:
            raise Refused(f"{cause}. The former version is installed again, but does not run: {error}") from None
        finally:
            self.end_return()
        self.report("returned", cause)

    def end_return(self) -> None:
        self.reload_units()
        self.sync()
        self.enter("")

    def replace_daemon(self) -> None:
        """Starts the installed corrald. One that answers may be a member, and is never killed, because the other nodes
        would fence its host."""
        path = self.order.socket
        pid = listener(path)
        left = min((mount.get("grace_ends", 0) - time.time() for mount in self.waiting()), default=0)
        if self.is_old_daemon:
            pass  # It goes on, or starts the former version when it has left.
        elif pid and wait_until(lambda: not self.waiting(), left / 3):
            run(*self.restart_command())
        elif pid and self.daemon.log:
            kill(pid, signal.SIGHUP)
        else:
            if not pid and command_of(self.daemon.pid)[1:] == self.daemon.argv[1:]:
                kill(self.daemon.pid)
                wait_until(lambda: not program_of(self.daemon.pid), 5)
            self.start_daemon()
        if self.comes_back():
            return
        if not listener(path) and self.reload_units():  # The unit of the failed version may be the cause.
            if not listener(path):
                self.start_daemon()
            if self.comes_back():
                return
        raise Refused("`corral health` and the log of corrald show why")

    def comes_back(self) -> bool:
        return wait_until(lambda: listener(self.order.socket) and not self.waiting(), RETURN_SECONDS)

    def start_daemon(self) -> None:
        if not self.daemon.log:
            run("sh", "-c", "systemctl reset-failed corrald; systemctl --no-block restart corrald")
            return
        with open(self.daemon.log, "ab") as log:
            subprocess.Popen(self.daemon.argv, stdout=log, stderr=log, cwd="/", start_new_session=True)
