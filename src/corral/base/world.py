"""The World: everything outside a process. Two implementations: `corral.real` (asyncio) and `tests.simulator` (one
seed).

All code below the entry points gets time, random numbers, network, disks and processes from a World only, so a
simulation can run it unchanged (docs/internals/design/engines.md). Both worlds run on an asyncio event loop (the
simulated one in virtual time). So coroutines above the engines may use `asyncio.Future`, `asyncio.Event` and tasks
freely; engines may not.

Invariants of both implementations (tests/conformance/world_suite.py):
  WORLD-1  a process is called gone only because its pidfd shows it, or because its start time or boot id differ
  WORLD-2  `kill` reaches only the process that is named, never another one that has got its pid
  WORLD-3  an accepted connection is from a peer whose certificate names a node of our cluster
  WORLD-4  `broken` is called exactly once, and no message is delivered after it
  WORLD-5  records read back from a store are a prefix of those appended, and include all whose append returned
  WORLD-6  after a failed sync, no later data is reported durable
  WORLD-7  a write that was started runs to its end; descriptors are not closed under it
  WORLD-8  a shared page of an earlier corrald never becomes current again
  WORLD-9  a timer never fires early
  WORLD-10 a process counts as a participant while it has a disk open or a transfer under way
  WORLD-11 a process is not gone while one of its writes is under way, also an asynchronous one
"""

import asyncio
from collections.abc import Callable, Coroutine, Mapping, Sequence
from enum import Enum, auto
from random import Random
from typing import Any, Final, NamedTuple, Protocol

from corral.base.ids import NodeId
from corral.base.time import Instant, Nanoseconds

Buffer = bytes | bytearray | memoryview
DEFAULT_TRANSPORT: Final = "tcp"


class Timer(Protocol):
    def cancel(self) -> None: ...


# --- network -------------------------------------------------------------------------------------------------------


class Credentials(NamedTuple):
    """The process at the other end of a local stream, as the kernel reports it (SO_PEERCRED). `is_unprivileged`: that
    process has connected, and its user is neither root nor the user of this process."""

    pid: int
    uid: int
    gid: int
    is_unprivileged: bool = False


class ConnectionHandler(Protocol):
    """The callbacks of a connection's owner. Called from the loop, never from within `send`."""

    def received(self, messages: list[bytes]) -> None:
        """All whole messages that one wakeup brought, in the order in which they were sent."""

    def broken(self, reason: str) -> None:
        """Called exactly once, whichever side closed the connection; no message is delivered after it."""


class Connection(Protocol):
    """Carries whole messages in order and reports its break.
    Messages sent before the break may or may not have arrived."""

    @property
    def node(self) -> NodeId | None:
        """The node that the peer's certificate names (network); None on a local stream."""

    @property
    def credentials(self) -> Credentials | None:
        """The peer's process (local streams); None on the network."""

    @property
    def pending(self) -> int:
        """Bytes that `send` has accepted and that have not left this process yet."""

    def send(self, messages: Sequence[Buffer]) -> None:
        """Queues the messages; all messages of one loop turn leave in one write. Does nothing after a break."""

    def close(self) -> None:
        """Sends the queued messages if that is possible at once, then breaks the connection."""


class Listener(Protocol):
    @property
    def address(self) -> str:
        """The bound address, with the real port if port 0 was requested."""

    def close(self) -> None: ...


class DatagramSocket(Protocol):
    @property
    def address(self) -> str: ...

    def send(self, address: str, payload: bytes) -> None:
        """Best effort: the datagram may be lost, repeated or reordered. Never blocks, never raises."""

    def close(self) -> None: ...


class Network(Protocol):
    """Mutual TLS connections and plain datagrams. Addresses are `host:port`."""

    def use(self, transport: str, settings: Mapping[str, Any]) -> None:
        """Chooses the transport (api/transport.py) of all later sockets, in place of DEFAULT_TRANSPORT. `settings` is
        its table in the configuration. Raises ProviderError if this process cannot use it."""

    async def listen(
        self, address: str, accept: Callable[[Connection], ConnectionHandler], *, beside: Sequence[Listener] = ()
    ) -> Listener:
        """Listens at an address. `accept` is called after the handshake; a failed handshake is counted and never
        reaches it. `beside` are other listeners of the same owner. An address at which one of them listens already, for
        instance by another name, is no error; a connection to it then reaches either."""

    async def connect(
        self,
        address: str,
        node: NodeId,
        handler: ConnectionHandler,
        *,
        source: str = "",
        small_packets: bool = False,
        reached: Callable[[], None] = lambda: None,
    ) -> Connection:
        """Raises ConnectionRefusedError if no process listens there, which means that the peer's process is gone.
        Raises another OSError for every other failure, also when the peer's certificate does not name `node` of this
        cluster. The connection comes from the host of `source`, an address at which this process listens, if that is
        possible. With `small_packets` it avoids large packets in both directions, if the transport can.
        `reached()` is called when the peer's kernel has answered, and TLS begins."""

    async def datagrams(
        self, address: str, deliver: Callable[[str, bytes], None], *, beside: Sequence[DatagramSocket] = ()
    ) -> DatagramSocket:
        """`deliver` receives the address of the sender and the datagram. `beside` is as for `listen`."""


class Local(Protocol):
    """Streams within one machine (Unix sockets), whole messages as on the network."""

    async def listen(self, path: str, accept: Callable[[Connection], ConnectionHandler]) -> Listener:
        """Raises OSError if another process listens there. `accept` is not called before the caller that awaits this
        has continued, and waits again."""

    async def connect(self, path: str, handler: ConnectionHandler) -> Connection: ...


# --- processes -----------------------------------------------------------------------------------------------------


class ProcessId(NamedTuple):
    """Identifies a process for ever, because a pid alone is reused.
    `start`: clock ticks since boot, from /proc/PID/stat."""

    pid: int
    start: int
    boot_id: str


class ProcessState(NamedTuple):
    """The present state of a process. `state` is a letter as in ps(1): T or D if any thread has that state. `in_fuse`:
    a thread waits for the answer of a FUSE filesystem."""

    pid: int
    name: str
    state: str
    parent: int = 0
    in_fuse: bool = False


class Completed(NamedTuple):
    status: int  # exit status, or -signal
    stdout: bytes
    stderr: bytes


class Processes(Protocol):
    @property
    def me(self) -> ProcessId: ...

    def identify(self, pid: int) -> ProcessId | None:
        """Returns the identity of a process, or None when there is no such process. A zombie does not count as one."""

    def name_of(self, pid: int) -> str:
        """The name of its program, for operators; empty when there is no such process."""

    async def states_of(self, ids: Sequence[int]) -> dict[int, ProcessState]:
        """The states of processes, by the given pids or ids of their threads. Processes that have ended are left
        out."""

    async def is_ending(self, process: ProcessId) -> bool:
        """The process was killed or has exited. It may still have its sockets open, and writes under way."""

    def is_gone(self, process: ProcessId) -> bool:
        """Every thread has ended, and no write of the process is under way (docs/internals/design/processes.md). The
        answer can be False for a moment longer, so a caller asks again or uses `wait_gone`."""

    def kill(self, process: ProcessId) -> None:
        """Sends SIGKILL through a pidfd, so that a process with a reused pid is never hit. No error when it is gone."""

    async def wait_gone(self, process: ProcessId) -> None: ...

    async def run(self, argv: Sequence[str], stdin: bytes, timeout_ns: Nanoseconds) -> Completed:
        """Runs a program in a process group of its own. At the timeout the whole group is killed and TimeoutError is
        raised. Output is kept up to 1 MiB a stream. Raises OSError for a program that cannot be started."""

    async def register_participant(self, path: str) -> Registration:
        """The first step of a participant: takes a shared lock on `path` and writes this process's line there, synced
        (docs/internals/design/processes.md)."""

    async def surviving_participants(self, path: str) -> list[ProcessId] | None:
        """Returns the participants of earlier corralds, for a corrald that starts: the listed processes that are not
        gone. Returns None when the exclusive lock on `path` was free and no write is under way, so no
        participant is left (the file is emptied)."""


class Registration(Protocol):
    def release(self) -> None:
        """Returns at once, and takes effect when this process has closed its disks and no transfer is under way. Until
        then the process may still write, so a starting corrald must find it."""


# --- storage -------------------------------------------------------------------------------------------------------


class Store(Protocol):
    """A durable log of small records with checksums. A torn end is cut off; any other damage raises StoreDamaged."""

    async def read(self) -> list[bytes]: ...

    async def append(self, records: Sequence[bytes]) -> None:
        """The records are durable on return.
        Raises OSError when that is impossible; the caller must then promise nothing."""

    async def replace(self, records: Sequence[bytes]) -> None:
        """Atomic: after a crash either all old or all new records are there."""


class StoreDamaged(Exception):
    """A record that is not the torn end of the log is damaged; the message names file and offset."""


class Write(NamedTuple):
    """One step of `Disk.write_in_order`. Without buffers it is a flush alone."""

    offset: int
    buffers: Sequence[Buffer]
    flush: bool = False


def always() -> bool:
    return True


class Disk(Protocol):
    """A shared block device or image. Offsets and lengths are multiples of `block_size` (4096); buffers need not be
    aligned. A write is durable only after a later `flush` has returned. A crash may lose or reorder unflushed writes,
    or tear them in pieces of 512 bytes. A write runs to its end even when the awaiting task is cancelled.

    A disk may also have `async read_into(offset, buffers)`, which fills memoryviews one after the other and so saves a
    copy. A transfer must keep a reference to its buffers until it has ended, because their memory is used again."""

    @property
    def block_size(self) -> int: ...

    @property
    def size(self) -> int: ...

    async def read(self, offset: int, length: int) -> bytearray: ...

    async def write(self, offset: int, buffers: Sequence[Buffer], *, flush: bool = False) -> None:
        """Writes the buffers one after the other, in one system call. `flush`: then as `flush()`, but quicker than two
        calls."""

    async def write_in_order(self, writes: Sequence[Write], may_go_on: Callable[[], bool]) -> int:
        """Several writes, each of which begins when the one before has ended and, if it has `flush`, is durable. This
        is quicker than as many calls. `may_go_on` is called before each write but the first, from any thread; if it
        returns False, this write and the rest are not carried out. Returns how many were. An error ends them all. If
        the awaiting task is cancelled, the writes that have not begun may be left out."""

    async def flush(self) -> None: ...

    async def discard(self, offset: int, length: int) -> bool:
        """Lets the device drop these blocks, whose content is undefined afterwards. Returns False if it cannot."""

    def close(self) -> None: ...


class Cache(Enum):
    """The place where a write that is not flushed can be lost."""

    NONE = auto()  # The disk is a block device on which every acknowledged write is durable.
    VOLATILE = auto()  # A write can be lost in the cache of the block device.
    HOST = auto()  # A write can be lost in the filesystem under an image, which reports the loss only once.


class OpenedDisk(Disk, Protocol):
    """A disk of a World, with the facts that are necessary to repeat its failed requests."""

    repeating: Callable[[OSError], None]
    """The disk calls this with the error of a read whose caller may see none, because the disk repeats that read by
    itself, or the caller was cancelled."""

    @property
    def cache(self) -> Cache: ...

    @property
    def is_writing(self) -> bool:
        """Returns whether a write, flush or discard is under way, even if the awaiting task was cancelled."""

    async def drop_cache(self) -> None:
        """Drops the pages that other programs of this host have read from the device. Linux keeps them while any
        process has the device open, and the writes of other hosts do not reach them."""

    def forget_failed_flush(self) -> bool:
        """Lets flushes succeed again after one has failed; the caller takes care of the writes that may be lost.
        Returns False if the disk refuses, because the caller cannot know these writes."""


class World(Protocol):
    """The outside of one process."""

    @property
    def rng(self) -> Random:
        """The generator for random choices that need no secrecy (back-off). In the simulator it is part of the seed."""

    @property
    def network(self) -> Network: ...

    @property
    def local(self) -> Local: ...

    @property
    def process(self) -> Processes: ...

    def now(self) -> Instant: ...

    def wall_seconds(self) -> int:
        """Seconds since 1970, for incarnations, log lines and file times; never for a decision about order."""

    def wall_ns(self) -> int:
        """Nanoseconds since 1970, for file times only."""

    def call_at(self, when: Instant, fn: Callable[[], None]) -> Timer: ...

    def at_turn_end(self, fn: Callable[[], None]) -> None:
        """Calls `fn` once, when all callbacks that are ready in this loop turn have run, and before the streams write.
        For code that collects messages or requests and sends them together."""

    def spawn(self, coroutine: Coroutine[Any, Any, Any], name: str) -> asyncio.Task[Any]:
        """Starts a task. An exception that leaves the coroutine stops this process (in the simulator it fails the
        run)."""

    def future(self) -> asyncio.Future[Any]: ...

    async def sleep_until(self, when: Instant) -> None: ...

    def random_bytes(self, count: int) -> bytes: ...

    def store(self, name: str, *, vital: bool = True) -> Store:
        """Returns a named log in this process's state directory. A log that is not `vital` never delays the writes of
        vital logs, and does not use the reserve of a full disk."""

    def has_store(self, name: str) -> bool:
        """Returns whether that log exists. Reading one that does not exist creates it."""

    async def disk(self, name: str) -> OpenedDisk:
        """Opens the image or device at path `name`."""

    def page(self, path: str, size: int, *, create: bool) -> memoryview:
        """A small shared mapping,
        writable for its creator and for participants (docs/internals/design/processes.md, The shared page)."""
