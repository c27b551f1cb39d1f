"""The two processes of `corral guest serve`.

    python -m corral.guests.main SETTINGS

The keeper is the parent, and starts the service again whenever it ends. A failure of the mount kills or bars a process
that has written there, and bars its parent in the same session too. So the service has a session of its own.

A stop must be written into the records of the running guests. While their datastore is away, a second keeper outside
the unit of systemd takes over and waits for that. The next start of the unit replaces it.
"""

import asyncio
import fcntl
import logging
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final, TextIO

import msgspec

import corral
from corral.guests import hook
from corral.guests.adapters import hookfile, systemd
from corral.guests.adapters.hypervisor import Hypervisor, load_libvirt
from corral.guests.adapters.ledger import Ledger
from corral.guests.adapters.qemu import Qemus
from corral.guests.adapters.store import RECORD_MAX, Store
from corral.guests.keeper import Keeper, Tools
from corral.guests.pure.records import EVACUATION_S, ISOLATION_S
from corral.guests.serving.admission import Admission
from corral.guests.serving.local import Machine
from corral.guests.serving.replication import Replication
from corral.guests.serving.requests import Requests
from corral.guests.serving.service import Service
from corral.guests.serving.space import SpaceCounter

__all__ = ["Settings", "load_libvirt", "serve"]

# The module corral loads this at its first use. That may be after an upgrade, which has replaced the files.
_LOADED_NOW: Final = corral.unshared_bytes

STATE: Final = Path(hook.STATE)
RUNTIME: Final = Path("/run/corral-guests")
HOST_MEMORY: Final = 1 << 30  # The host keeps this number of bytes for itself, or a quarter if that is less.
RECONNECT_S: Final = 3600
SILENT_S: Final = 30  # A service whose loop stands still for this time is killed, because it may hold the lock.
START_S: Final = 300  # Before its first sign of life it holds no lock, and an overloaded host loads its modules slowly.
WAITS: Final = 10  # Each of these two limits is divided into this number of waits.
LAST_WRITES_S: Final = 10  # A service that stops has this time to record the end of its last guest.
ASK_AGAIN_S: Final = 1
LIFE: Final = b"."  # The service sends these two bytes to the keeper.
WAKE: Final = b"!"
LEAVES: Final = "CORRAL_GUESTS_LEAVES"  # This variable of the environment marks the keeper that only finishes a stop.
SCOPE: Final = (
    "systemd-run", "--scope", "--quiet", "--collect", "--description=stop of corral-guests",
    "--property=DefaultDependencies=no",
)  # fmt: skip

log = logging.getLogger("corral.guests")


class Settings(msgspec.Struct, frozen=True):
    """The options of `corral guest serve`. A number of 0 and an empty text stand for the default."""

    socket: str
    datastore: str
    watchdog: str = ""
    memory: int = 0
    uri: str = ""
    isolation: int = ISOLATION_S
    evacuation: int = EVACUATION_S
    address: str = ""
    bandwidth: int = 0
    is_direct: bool = False


def _clock() -> float:
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def _boot() -> str:
    """Returns an identifier that changes with each boot. It includes the start time of process 1, because a restarted
    container keeps the boot id of its kernel."""
    began = Path("/proc/1/stat").read_text(errors="replace").rpartition(")")[2].split()[19]
    return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()}.{began}"


async def _is_shutting_down() -> bool:
    """Asks until systemd answers, which a busy one may not do in time. A wrong "no" would leave the guests to
    libvirt-guests, and they would stay off after the boot. The time limit of the unit ends this wait."""
    while systemd.is_running():
        if (state := await asyncio.to_thread(systemd.systemctl, "is-system-running")) not in ("", "unknown"):
            return state == "stopping"
        log.warning("systemd has not answered whether this host shuts down, and is asked again")
        await asyncio.sleep(ASK_AGAIN_S)
    return False


async def _connect(socket: str) -> corral.Cluster:
    has_logged = False
    while True:
        try:
            return await corral.connect(socket, reconnect=RECONNECT_S)
        except corral.ClusterError as error:
            if not has_logged:
                log.warning("waiting for corrald: %s", error)
            has_logged = True
        await asyncio.sleep(1)


def _stop_event() -> asyncio.Event:
    stopped = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stopped.set)
    return stopped


# --- the keeper ------------------------------------------------------------------------------------------------------


def serve(settings: Settings, open_watchdog: Callable[[str, int], corral.Watchdog]) -> None:
    """Runs the keeper process, with the service as its child, until SIGTERM. Raises ClusterError and OSError. After an
    error or a crash, an armed watchdog stays armed."""
    load_libvirt()
    for directory in (STATE, RUNTIME, hookfile.LAST_XML):
        directory.mkdir(0o700, exist_ok=True)
    with (RUNTIME / "lock").open("a+") as lock:
        # This may fail, so it comes before another keeper is replaced.
        hookfile.install(is_needed=bool(hook.listed_guests(hook.STATE)))
        _take_lock(lock)
        asyncio.run(_keep(settings, Tools(_boot(), _clock, Qemus(), open_watchdog), lock))


def _take_lock(lock: TextIO) -> None:
    """Takes the file lock that allows only one keeper process on a host. A keeper that is stopping has written its pid
    into the file, and gets SIGUSR1 so that it exits."""
    deadline = time.monotonic() + LAST_WRITES_S
    while True:
        with suppress(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            lock.truncate(0)
            return
        lock.seek(0)
        if time.monotonic() > deadline or not (pid := lock.read()).isdecimal():
            raise corral.ConfigurationError(
                "the service runs on this host already, and one serves all datastores; disable the other unit with "
                "`systemctl disable --now corral-guests@NAME`"
            )
        with suppress(ProcessLookupError):
            os.kill(int(pid), signal.SIGUSR1)
        time.sleep(0.1)


async def _keep(settings: Settings, tools: Tools, lock: TextIO) -> None:
    stopped = _stop_event()
    keeper = Keeper(Ledger(STATE, RUNTIME), tools, settings.watchdog, settings.isolation)
    if LEAVES in os.environ:
        stopped.set()

    async def connect() -> None:
        while True:
            cluster = keeper.cluster = await _connect(settings.socket)
            try:
                with suppress(corral.ClusterError):
                    async for _ in cluster.watch():  # This ends when corrald stays away.
                        pass
            finally:
                keeper.cluster = None
                await cluster.close()

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(each) for each in (keeper.run(), connect())]
        supervising = group.create_task(_supervise(settings, stopped, keeper))
        await stopped.wait()
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, supervising.cancel)
        with suppress(OSError):
            os.write(lock.fileno(), b"%d" % os.getpid())
            if LEAVES not in os.environ:
                tasks.append(group.create_task(_start_successor(keeper)))
        ends = supervising, group.create_task(keeper.wait_without_guests(LAST_WRITES_S))
        await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        (keeper.hand_over if supervising.cancelled() else keeper.disarm)()
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])  # Its handler ends before this process does.
        for task in (*tasks, *ends):
            task.cancel()


async def _start_successor(keeper: Keeper) -> None:
    """Starts a second keeper process if the service has not stopped after LAST_WRITES_S, guests still run, and the host
    does not shut down. The new keeper finishes the stop in the background. This process guards the guests until the
    new keeper replaces it."""
    await asyncio.sleep(LAST_WRITES_S)
    while not keeper.has_guests():  # noqa: ASYNC110
        await asyncio.sleep(LAST_WRITES_S)
    if await _is_shutting_down():
        return
    log.warning("the records cannot be written now; the guests stay guarded in the background until they can")
    scope = SCOPE if systemd.is_running() else ()
    with suppress(OSError):
        command = [*scope, sys.executable, *sys.orig_argv[1:]]
        subprocess.Popen(command, env=os.environ | {LEAVES: "1"}, start_new_session=True)  # noqa: ASYNC220


async def _supervise(settings: Settings, stopped: asyncio.Event, keeper: Keeper) -> None:
    """Restarts the service process whenever it ends. Returns once `stopped` is set, the service has exited cleanly, and
    no guest is halted."""
    while True:
        try:
            status = await _run_child(settings, stopped, keeper)
        except OSError as error:
            log.error("the service cannot be started: %s", error)
        else:
            if status == 0 and stopped.is_set() and not keeper.promise.halted:
                return
            log.warning("the service has ended with status %s, and starts again", status)
        await asyncio.sleep(1)


async def _run_child(settings: Settings, stopped: asyncio.Event, keeper: Keeper) -> int:
    """Runs the service once, and returns its exit status. The service writes a byte each second as a sign of life.
    After `stopped` is set, each such byte is answered with SIGTERM."""
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, msgspec.json.encode(settings), stdin=subprocess.PIPE,
        stdout=subprocess.PIPE, start_new_session=True,
    )  # fmt: skip
    assert child.stdout is not None
    try:
        with suppress(ProcessLookupError):
            seconds = START_S
            while sent := await _listen(child.stdout, seconds):
                if WAKE in sent:
                    keeper.guard()
                if stopped.is_set():
                    os.kill(child.pid, signal.SIGTERM)
                seconds = SILENT_S
    finally:
        with suppress(ProcessLookupError):
            os.kill(child.pid, signal.SIGKILL)
    return await child.wait()


async def _listen(pipe: asyncio.StreamReader, seconds: float) -> bytes:
    """Returns the next bytes from the service, or none if it has ended or stays silent for `seconds`. The wait has
    several parts, so a stall of the keeper or of the whole host uses up only one of them."""
    for _ in range(WAITS):
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds / WAITS):
                return await pipe.read(4096)
    return b""


# --- the service -----------------------------------------------------------------------------------------------------


async def _answer_hook(admission: Admission, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with suppress(ConnectionError):
        try:
            await reader.readexactly(RECORD_MAX)
            answer = f"the XML of a guest has at most {RECORD_MAX} bytes"
        except asyncio.IncompleteReadError as whole:
            operation, _, xml = whole.partial.decode(errors="replace").partition("\n")
            try:
                await admission.admit(operation, xml)
                answer = hook.ADMITTED
            except corral.ClusterError as error:
                answer = str(error)
        writer.write(answer.encode(errors="replace"))
    writer.close()


async def _show_life() -> None:
    while True:
        os.write(1, LIFE)
        await asyncio.sleep(1)


async def _run_service(settings: Settings) -> None:
    loop, stopped = asyncio.get_running_loop(), _stop_event()
    loop.add_reader(0, os._exit, 1)  # The keeper has ended, and the next one starts another service.
    total = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    memory = settings.memory or total - min(HOST_MEMORY, total // 4)
    machine = Machine(
        settings.datastore, _boot(), memory, settings.isolation, settings.uri, _clock, time.time, hook.corral_mounts,
        Qemus(), settings.address, settings.evacuation,
    )  # fmt: skip
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(_show_life())
        cluster = await _connect(settings.socket)
        hypervisor = Hypervisor(
            "qemu:///system", lambda *event: loop.call_soon_threadsafe(service.guest_changed, *event),
            settings.bandwidth, is_direct=settings.is_direct,
        )  # fmt: skip
        ledger = Ledger(STATE, RUNTIME, partial(os.write, 1, WAKE))
        service: Service = Service(cluster, hypervisor, Store(), ledger, machine)
        requests = Requests(service)
        tasks.create_task(service.run(requests.answer))
        await service.joined.wait()
        tasks.create_task(requests.snapshots.run(requests.restores.finish))
        tasks.create_task(requests.moves.run())
        tasks.create_task(Replication(service).run())
        tasks.create_task(SpaceCounter(service, cluster).run())
        await asyncio.start_unix_server(partial(_answer_hook, Admission(service, cluster)), hookfile.SOCKET)
        await stopped.wait()
        await asyncio.gather(requests.snapshots.close(), requests.moves.close())
        if is_shutting_down := await _is_shutting_down():
            await requests.mover.evacuate()
        await service.leave(is_empty=is_shutting_down)
        os._exit(0)  # A thread may wait for libvirt or for a datastore.


if __name__ == "__main__":
    log.addHandler(logging.StreamHandler())
    log.setLevel(logging.INFO)
    try:
        load_libvirt()  # This takes longest, so it comes before the first sign of life.
        asyncio.run(_run_service(msgspec.json.decode(sys.argv[1], type=Settings)))
    except BaseException:
        log.exception("the service has failed")
    os._exit(1)
