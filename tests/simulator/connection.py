"""A connection between two simulated processes: whole messages in order, and exactly one report of its break per end.

Each end sends *segments* (the messages queued at one instant) over its outgoing link. A segment that is dropped stalls
all later ones. The kernel sends it again after growing pauses, whether or not the process runs. After `user_timeout`
without an acknowledgement the end breaks. An end also breaks if its data arrives but the acknowledgements are lost (a
one-way partition). The two ends break independently. The last segment of an end that broke is its *close*. The other
end receives it after all data or, over a cut link, only after the link has healed.

A connection can end in three ways. `close` sends the close segment at once. A killed process calls `abort` at the
moment when it is *gone*; data beyond the socket buffers is lost. After a power cut (`vanish`) no close segment is sent;
the other end notices it by a time-out or after the reboot.
"""

from collections import deque
from collections.abc import Callable, Sequence

from corral.base.ids import NodeId
from corral.base.world import Buffer, ConnectionHandler, Credentials
from tests.simulator.links import DROP, SimLink
from tests.simulator.process import Process


class Segment:
    """Messages in transit on a connection. If `messages` is None, this is a close segment, and `reason` describes the
    cause."""

    __slots__ = ("arrival", "messages", "reason", "sent", "size")

    def __init__(self, sent: int, messages: list[bytes] | None, reason: str = "") -> None:
        self.sent = sent
        self.messages = messages
        self.size = 0
        self.reason = reason
        self.arrival = 0


class SimConnection:
    """One end. `peer` is the other end; `node` and `credentials` identify the peer's process. `orphaned` is called with
    the other end when this end vanishes."""

    def __init__(
        self,
        process: Process,
        link: SimLink,
        name: str,
        node: NodeId | None,
        credentials: Credentials | None,
        orphaned: Callable[["SimConnection"], None],
    ) -> None:
        self._knobs = process.environment.knobs
        self._trace = process.environment.trace
        self._scheduler = process.environment.scheduler
        self._orphaned = orphaned
        self.process = process
        self._link = link
        self.name = name
        self.node = node
        self.credentials = credentials
        self.peer: SimConnection  # set by `join`, and so is the next
        self._arrow = ""  # sender and receiver, as the trace writes them
        self.handler: ConnectionHandler | None = None  # None: not accepted yet, so there is no owner to notify
        self.open = True
        self._flight: deque[Segment] = deque()  # on their way to the peer, in order of arrival
        self._stalled: list[Segment] = []
        self._stalled_since = 0
        self._retrying = False
        self._unacked_since = -1
        self._last: Segment | None = None
        self._last_arrival = 0
        self._outstanding = 0  # bytes sent that the peer's process has not received yet

    # --- called by the owner ---

    @property
    def pending(self) -> int:
        return max(0, self._outstanding - self._knobs.window) if self.open else 0

    def send(self, messages: Sequence[Buffer]) -> None:
        if not self.open or not messages:
            return
        now = self._scheduler.now
        batch = [message if type(message) is bytes else bytes(message) for message in messages]
        size = sum(map(len, batch))
        self._outstanding += size
        last = self._last
        if last is not None and last.sent == now and last.messages is not None:
            last.messages.extend(batch)
            last.size += size
            return
        self._last = segment = Segment(now, batch)
        segment.size = size
        self._transmit(segment)

    def close(self) -> None:
        if not self.open:
            return
        self.open = False
        self._stalled.clear()
        self._send_close("closed by the peer")
        self.process.loop.call_soon(self._report, "closed here", context=self.process.loop.context)
        self._forget()

    def not_before(self, arrival: int) -> None:
        """Delays all messages of this end until `arrival`, because the peer must know the connection first."""
        self._last_arrival = arrival

    # --- ended from outside ---

    def abort(self) -> None:
        """The process is gone. Its kernel still sends the data in the socket buffers,
        and then resets the connection."""
        if not self.open:
            return
        self.open = False
        self._lose_beyond_window()
        self._send_close("reset by the peer")
        self._forget()

    def vanish(self) -> None:
        """The machine lost power: nothing more is sent, not even a close segment."""
        if not self.open:
            return
        self.open = False
        self._stalled.clear()
        self._forget()
        if self.peer.open:
            self._orphaned(self.peer)

    def breaks(self, reason: str) -> None:
        """Runs in the owner's loop: reports the break, once."""
        if not self.open:
            return
        self.open = False
        self._stalled.clear()
        self._send_close("reset by the peer")
        self._forget()
        self._report(reason)

    def break_at(self, when: int, reason: str) -> None:
        """Breaks the connection from outside at virtual time `when`."""
        self.process.loop.deliver(when, self.breaks, reason)

    def _report(self, reason: str) -> None:
        self._trace.note(self._scheduler.now, self.name, f"broken: {reason}")
        if self.handler is not None:
            self.handler.broken(reason)

    def _forget(self) -> None:
        self.process.connections.pop(self, None)

    def _send_close(self, reason: str) -> None:
        if self.peer.open:
            self._transmit(Segment(self._scheduler.now, None, reason))

    def _lose_beyond_window(self) -> None:
        if self._outstanding <= self._knobs.window:
            return
        room = self._knobs.window - sum(segment.size for segment in self._flight)
        kept: list[Segment] = []
        for segment in self._stalled:
            room -= segment.size
            if room < 0:
                break
            kept.append(segment)
        self._stalled[:] = kept

    # --- the wire ---

    def _transmit(self, segment: Segment) -> None:
        if self._stalled:
            self._stalled.append(segment)
            return
        delay = self._link.judge(segment.size)
        if delay < 0:
            self._stalled.append(segment)
            self._stalled_since = self._scheduler.now
            if not self._retrying:
                self._retrying = True
                first = self._knobs.retry_first
                self._scheduler.after(first, self._retry, first)
            return
        self._depart(segment, delay)
        peer = self.peer
        if peer._link.rules or peer.process.machine.halted:
            self._watch_acknowledgements()

    def _depart(self, segment: Segment, delay: int) -> None:
        transfer = segment.size * self._knobs.ns_per_byte
        arrival = max(self._scheduler.now + delay, self._last_arrival) + transfer
        self._last_arrival = segment.arrival = arrival
        self._flight.append(segment)
        self.peer.process.loop.deliver(arrival, self.peer._arrive)

    def _arrive(self) -> None:
        """Runs in the receiver's loop. A process that was paused receives all messages of that time at once."""
        if not self.open:
            return
        now = self._scheduler.now
        sender = self.peer
        flight = sender._flight
        messages: list[bytes] = []
        size = 0
        close: Segment | None = None
        while flight and flight[0].arrival <= now:
            segment = flight.popleft()
            if segment.messages is None:
                close = segment
                break
            messages = messages + segment.messages if messages else segment.messages
            size += segment.size
        if messages:
            sender._outstanding -= size
            self._trace.wire(now, self._arrow, "", messages, size)
            assert self.handler is not None
            self.handler.received(messages)
        if close is not None:
            self.breaks(close.reason)

    def _retry(self, pause: int) -> None:
        """Runs in the kernel: sends the oldest stalled segment again."""
        if not self._stalled or not self.peer.open:
            self._retrying = False
            return
        delay = DROP if self.process.machine.halted else self._link.judge(self._stalled[0].size)
        if delay >= 0:
            self._retrying = False
            stalled, self._stalled = self._stalled, []
            for segment in stalled:
                self._depart(segment, delay)
            return
        knobs = self._knobs
        now = self._scheduler.now
        if self.open and not self.process.machine.halted and now - self._stalled_since >= knobs.user_timeout:
            self.break_at(now, "timed out")
        pause = min(2 * pause, knobs.retry_last)
        self._scheduler.after(pause, self._retry, pause)

    def _watch_acknowledgements(self) -> None:
        if self._unacked_since < 0 and self.open and not self._acknowledged():
            self._unacked_since = self._scheduler.now
            self._scheduler.after(self._knobs.retry_first, self._check_acknowledgements)

    def _acknowledged(self) -> bool:
        return not self.peer.process.machine.halted and self.peer._link.judge(0) >= 0

    def _check_acknowledgements(self) -> None:
        if not self.open or self._acknowledged():
            self._unacked_since = -1
            return
        now = self._scheduler.now
        if now - self._unacked_since >= self._knobs.user_timeout:
            self.break_at(now, "timed out: nothing is acknowledged")
            return
        self._scheduler.after(self._knobs.retry_first, self._check_acknowledgements)


def join(one: SimConnection, other: SimConnection) -> None:
    """Connects the two ends and registers each with its process."""
    for end, peer in ((one, other), (other, one)):
        end.peer = peer
        end._arrow = f"{peer.process.name}>{end.process.name}"
        end.process.connections[end] = None
