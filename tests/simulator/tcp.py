"""The TCP of Linux 6.1, packet by packet, for connections whose links have a fault rule.

A `Socket` is the kernel's half of one end. It runs whether or not its process does, and carries sizes, not bytes. It
has what decides how long a bad link holds a message back: a congestion window, selective and delayed acknowledgements
that can be lost, one probe for a lost tail, a retransmission time-out that follows the round trips and doubles without
a limit, keepalive, and TCP_USER_TIMEOUT. It never lowers its segment size, because Linux does not probe the MTU by
default. The options are those that the product sets. tests/unit/simulator/test_tcp.py compares it with real sockets.

Sources: RFC 6298 (time-out), RFC 8985 (RACK and the tail loss probe), and tcp(7).
"""

import socket
from collections import deque
from collections.abc import Callable
from typing import Final, NamedTuple

from corral.base.time import MILLISECOND, SECOND
from corral.real.net.transports import tcp as product
from tests.simulator.links import SimLink
from tests.simulator.loop import SimHandle
from tests.simulator.process import Process

TIMESTAMPS: Final = 12  # bytes of options in each segment
SEGMENT: Final = 1460 - TIMESTAMPS  # the payload of a full packet on Ethernet
SMALL_SEGMENT: Final = product.SMALL_SEGMENT - TIMESTAMPS
TICK: Final = 4 * MILLISECOND
RTO_MIN: Final = 200 * MILLISECOND + TICK
SYN_RTO: Final = SECOND
ACK_DELAY: Final = 40 * MILLISECOND
WINDOW_FIRST: Final = 10  # packets
CUBIC_DECREASE: Final = 0.7
CUBIC_GROWTH: Final = 0.53  # packets in a round trip, while the window is small (RFC 9438, 4.3)
KEEPALIVE_IDLE: Final = dict(product.KEEPALIVE)[socket.TCP_KEEPIDLE] * SECOND
KEEPALIVE_INTERVAL: Final = dict(product.KEEPALIVE)[socket.TCP_KEEPINTVL] * SECOND

# What a sender believes of a packet.
FLYING: Final = 0
LOST: Final = 1
RECEIVED: Final = 2  # behind a gap

Then = Callable[[], object]


def on_wheel(wait: int) -> int:
    """Returns when a timer of the kernel fires, on average. Its wheel is eight times coarser on each level."""
    step = TICK
    while wait >= 63 * step:
        step *= 8
    return wait + (step if step == TICK else step // 2)


class Packet:
    """`completes` has the callbacks of the writes whose last byte it carries."""

    __slots__ = ("completes", "is_repeated", "number", "order", "sent", "size", "state")

    def __init__(self, number: int) -> None:
        self.number = number
        self.size = 0
        self.completes: list[Then] = []
        self.state = FLYING
        self.is_repeated = False
        self.order = 0  # of its last transmission, among all of the socket
        self.sent = 0


class Ack(NamedTuple):
    """The first missing packet, those behind the gap, and the echoed timestamp."""

    expected: int
    held: frozenset[int]
    echo: int


class Socket:
    """`broken` is called with the reason when the kernel ends the connection."""

    def __init__(self, process: Process, link: SimLink, segment: int) -> None:
        self._scheduler = process.environment.scheduler
        self._knobs = process.environment.knobs
        self._machine = process.machine
        self._link = link
        self._segment = segment
        self.peer: Socket  # set by `pair`
        self.broken: Callable[[str], None] = lambda reason: None
        self.is_dead = False  # The kernel has forgotten it, and answers with a reset.
        self._reads_until: int | None = None  # Data that arrives later finds no owner.
        self._last_arrival = 0
        # Sending.
        self._unsent: deque[Packet] = deque()
        self._sent: deque[Packet] = deque()
        self._next = 0
        self._order = 0
        self._window: float = WINDOW_FIRST
        self._threshold: float = self._knobs.window // segment
        self._recovers_until = 0  # After a loss: the packets before this one were sent then.
        self._timed_out = False  # in this recovery
        self._repeats_since: int | None = None
        self._probed: int | None = None  # the packet of the last probe, until a later one is acknowledged
        self._round_trip = self._deviation = 0
        self._margin = self._rto = RTO_MIN
        self._timer: SimHandle | None = None
        # Receiving.
        self._expected = 0
        self._held: dict[int, Packet] = {}
        self._echo = 0
        self._delayed_ack: SimHandle | None = None
        self._heard = self._scheduler.now
        self._is_probing = False  # A probe of keepalive has no answer yet.
        self._keeps_alive = False

    @property
    def is_calm(self) -> bool:
        """Returns whether nothing is left of a fault, so that messages may travel without this model."""
        peer = self.peer
        return not (self._link.rules or peer._link.rules or self._sent or peer._sent or self.is_dead or peer.is_dead)

    # --- called by the owner ---

    def begin_with(self, round_trip: int) -> None:
        """Sets the first sample, which the handshake gives."""
        self._round_trip, self._margin = 0, RTO_MIN
        self._measure(round_trip)

    def write(self, size: int, then: Then) -> None:
        """Calls `then` when the peer's kernel has these bytes and all earlier ones. Writes that have to wait share
        packets."""
        if self.is_dead:
            return
        unsent = self._unsent
        while True:
            if not unsent or unsent[-1].size == self._segment:
                unsent.append(Packet(self._next))
                self._next += 1
            part = min(size, self._segment - unsent[-1].size)
            unsent[-1].size += part
            size -= part
            if not size:
                break
        unsent[-1].completes.append(then)
        if self._push() and (self._timer is None or self._may_probe()):
            self._arm()

    def release(self, linger: int) -> None:
        """The owner reads only for this much longer."""
        self._reads_until = self._scheduler.now + linger

    def forget(self) -> None:
        """Ends the socket without a packet."""
        self.is_dead = True
        self._unsent.clear()
        self._sent.clear()
        self._arm()

    def keep_alive(self, last_traffic: int) -> None:
        """Runs keepalive until the fault is over. Since `last_traffic`, each probe has had its answer."""
        if not self._keeps_alive:
            now = self._scheduler.now
            self._keeps_alive = True
            self._heard = now - max(0, now - last_traffic) % KEEPALIVE_IDLE
            self._scheduler.after(self._heard + KEEPALIVE_IDLE - now, self._check_idle)

    # --- sending ---

    def _push(self) -> bool:
        """Sends what the window allows, the lost packets first. Returns whether there was any."""
        room = int(self._window) - sum(packet.state == FLYING for packet in self._sent)
        burst = [packet for packet in self._sent if packet.state == LOST][: max(0, room)]
        for packet in burst:
            packet.is_repeated = True
            if self._repeats_since is None:
                self._repeats_since = self._scheduler.now
        while self._unsent and len(burst) < room:
            burst.append(self._unsent.popleft())
            self._sent.append(burst[-1])
        if burst:
            self._emit(burst)
        return bool(burst)

    def _emit(self, burst: list[Packet]) -> None:
        """The packets that pass arrive together, and carry an acknowledgement."""
        now = self._scheduler.now
        passed, longest = [], 0
        for packet in burst:
            self._order += 1
            packet.state, packet.order, packet.sent = FLYING, self._order, now
            if (delay := self._link.judge(packet.size)) >= 0:
                passed.append(packet)
                longest = max(longest, delay)
        ack = self._ack()
        if passed:
            self._travel(longest, self.peer._receive, passed, ack, now)

    def _travel(self, delay: int, arrive: Callable[..., None], *arguments: object) -> None:
        """The packets of one socket do not overtake each other, and a machine that does not run has none."""
        if delay >= 0 and self._runs():
            now = self._scheduler.now
            self._last_arrival = max(now + delay, self._last_arrival)
            self._scheduler.after(self._last_arrival - now, self.peer._arrive, arrive, arguments)

    def _runs(self) -> bool:
        return self._machine.powered and not self._machine.halted

    def _may_probe(self) -> bool:
        sent = self._sent
        return sent[0].number >= self._recovers_until and sent[-1].state == FLYING

    def _arm(self) -> None:
        """Sets the one timer for the probe of the tail, or else for the retransmission."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._sent:
            return
        now = self._scheduler.now
        left = max(0, self._sent[0].sent + self._rto - now)
        if self._may_probe():
            wait = 2 * self._round_trip + (RTO_MIN if len(self._sent) == 1 else 8 * MILLISECOND)
            self._timer = self._scheduler.after(on_wheel(min(wait, left)), self._probe_tail)
            return
        if self._repeats_since is not None:
            left = min(left, max(0, self._repeats_since + self._knobs.user_timeout - now))
        self._timer = self._scheduler.after(on_wheel(left), self._time_out)

    def _probe_tail(self) -> None:
        if self._probed is None:
            if self._unsent:
                self._sent.append(self._unsent.popleft())
            else:
                self._sent[-1].is_repeated = True
            self._probed = self._sent[-1].number
            self._emit([self._sent[-1]])
        self._timer = self._scheduler.after(on_wheel(self._rto), self._time_out)

    def _time_out(self) -> None:
        since = self._repeats_since
        if since is not None and self._scheduler.now - since >= self._knobs.user_timeout:
            self._break("timed out")  # Linux sends no reset here.
            return
        if not self._timed_out:
            self._slow_down()
        self._timed_out, self._window, self._probed = True, 1, None
        self._rto *= 2
        for packet in self._sent:
            if packet.state == FLYING:
                packet.state = LOST
        self._push()
        self._arm()

    def _slow_down(self) -> None:
        self._window = self._threshold = max(2, int(CUBIC_DECREASE * self._window))
        self._recovers_until = self._sent[-1].number + 1

    def _acknowledged(self, ack: Ack) -> None:
        sent, now = self._sent, self._scheduler.now
        news = [
            packet
            for packet in sent
            if packet.state != RECEIVED and (packet.number < ack.expected or packet.number in ack.held)
        ]
        if not news:
            return
        advances = sent[0].number < ack.expected
        if not news[0].is_repeated:
            self._measure(now - news[0].sent)
        elif advances:
            self._measure(now - ack.echo)
        for packet in news:
            packet.state = RECEIVED
        while sent and sent[0].number < ack.expected:
            sent.popleft()
        if ack.expected >= self._recovers_until:
            self._timed_out, self._repeats_since = False, None
        if self._probed is not None and ack.expected > self._probed + 1:
            self._probed = None
        if self._timed_out or ack.expected >= self._recovers_until:
            self._grow(len(news))
        newest = max(packet.order for packet in news)
        for packet in sent:
            if packet.state == FLYING and packet.order < newest:
                packet.state = LOST
                if ack.expected >= self._recovers_until:
                    self._slow_down()
        self._push()
        self._arm()

    def _grow(self, packets: int) -> None:
        if self._unsent or self._window < WINDOW_FIRST:  # A window that is not used does not grow.
            self._window += packets if self._window < self._threshold else CUBIC_GROWTH * packets / self._window
            self._window = min(self._window, self._knobs.window // self._segment)

    def _measure(self, round_trip: int) -> None:
        """Takes a sample, which also ends the back-off."""
        if not self._round_trip:
            self._round_trip, self._deviation = round_trip, round_trip // 2
        else:
            error = round_trip - self._round_trip
            self._round_trip += error // 8
            self._deviation += (abs(error) - self._deviation) // (32 if -error > self._deviation else 4)
        self._margin = max(RTO_MIN, 4 * self._deviation, (3 * self._margin + 4 * self._deviation) // 4)
        self._rto = self._round_trip + self._margin

    # --- receiving ---

    def _arrive(self, arrive: Callable[..., None], arguments: tuple[object, ...]) -> None:
        if not self._runs():
            return
        if not self.is_dead:
            if arrive != self._answer:  # A probe of keepalive lies outside the window, and is no sign of life.
                self._heard, self._is_probing = self._scheduler.now, False
            arrive(*arguments)
        elif not self.peer.is_dead:
            self._reset()

    def _receive(self, packets: list[Packet], ack: Ack, stamp: int) -> None:
        """A packet in order waits for a second one, or for data that can carry its acknowledgement."""
        if self._reads_until is not None and self._scheduler.now > self._reads_until:
            self.forget()
            self._reset()
            return
        completed: list[Then] = []
        for packet in packets:
            may_wait = packet.number == self._expected and not (self._held or self._delayed_ack)
            if packet.number in (self._expected - 1, self._expected):  # RFC 7323, 4.3
                self._echo = stamp
            if packet.number >= self._expected:
                self._held[packet.number] = packet
            while self._expected in self._held:
                completed += self._held.pop(self._expected).completes
                self._expected += 1
            if may_wait:
                self._delayed_ack = self._scheduler.after(ACK_DELAY, self._answer)
            else:
                self._answer()
        self._acknowledged(ack)
        for then in completed:
            then()

    def _ack(self) -> Ack:
        if self._delayed_ack is not None:
            self._delayed_ack.cancel()
            self._delayed_ack = None
        return Ack(self._expected, frozenset(self._held), self._echo)

    def _answer(self) -> None:
        if not self.is_dead:
            self._travel(self._link.judge(0), self.peer._acknowledged, self._ack())

    # --- the end ---

    def _check_idle(self) -> None:
        """With TCP_USER_TIMEOUT, the time of silence decides, and the number of probes does not."""
        if self.is_dead or self._reads_until is not None or (self.is_calm and not self._is_probing):
            self._keeps_alive = False
            return
        silence = self._scheduler.now - self._heard
        if self._sent or not self._runs():
            wait = KEEPALIVE_IDLE
        elif silence < KEEPALIVE_IDLE:
            wait = KEEPALIVE_IDLE - silence
        elif silence >= self._knobs.user_timeout and self._is_probing:
            self._reset()
            self._break("timed out: no answer to keepalive")
            return
        else:
            self._is_probing, wait = True, KEEPALIVE_INTERVAL
            self._travel(self._link.judge(0), self.peer._answer)
        self._scheduler.after(on_wheel(wait), self._check_idle)

    def _reset(self) -> None:
        self._travel(self._link.judge(0), self.peer._break, "reset by the peer")

    def _break(self, reason: str) -> None:
        self.forget()
        self.peer.keep_alive(self.peer._heard)
        self.broken(reason)


def pair(one: Process, link: SimLink, other: Process, back: SimLink, segment: int) -> tuple[Socket, Socket]:
    """The two sockets of a connection. Its handshake has given each the time of one round trip."""
    here, there = Socket(one, link, segment), Socket(other, back, segment)
    here.peer, there.peer = there, here
    for end in (here, there):
        end.begin_with(link.low + back.low)
    return here, there
