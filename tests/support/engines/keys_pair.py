"""The keepers of two nodes on one unit, under a model of membership in which every step can come at any time.

A command lands and returns in separate steps, and one that has timed out still lands. The checks:

  FENCE-14 no write of an incarnation lands after another node has secured the unit without it
  FENCE-16 no reservation is made while a member with a writer has no key
  CMAN-15  between two views of both nodes, only one of them continues alone
  SIM-14   no command is sent that would remove the key of a member
  SIM-4    when the faults are over both nodes have keys, and after one more cut exactly one wins
"""

import errno
from functools import partial
from random import Random

from corral.base.errors import FenceError
from corral.base.ids import NodeIncarnation, ViewId
from corral.base.reservations import Reservation
from corral.base.time import MILLISECOND
from corral.base.view import View
from corral.fence import race
from corral.fence.keeper import Keeper, KeyChange, Standing
from corral.fence.key import Key
from tests.simulator.registrations import Login, Registrations
from tests.support.engines.notation import line

TAG = 7
LEASE = 60  # steps
STEPS = 900
SETTLE = 3000


class Pending:
    """A wait of a keeper, which a later step of the model ends."""

    def __init__(self, effect=lambda: None, *, limited=False):
        self.effect, self.limited = effect, limited
        self.done = False
        self.result = self.error = None

    def land(self):
        try:
            self.result = self.effect()
        except (OSError, FenceError) as error:
            self.error = error
        self.done = True

    def __await__(self):
        yield self
        if not self.done:
            raise OSError(errno.ETIMEDOUT, "no answer")
        if self.error is not None:
            raise self.error
        return self.result


class Host:
    """A machine with its corrald. It is the disk and the site of its keeper."""

    name = "lun"

    def __init__(self, pair, node):
        self.pair, self.node, self.array = pair, node, pair.array
        self.me = NodeIncarnation(node, 0)
        self.logins = {path: Login(node, path) for path in "ab"[: pair.rng.randint(1, 2)]}
        self.queues = {path: [] for path in "abc"}
        self.down = set()
        self.writes = []  # the incarnations of the writes under way
        self.keeper = self.running = self.pending = self.view = None
        self.lease_from = -LEASE
        self.writer = self.held = self.left_out = self.entitled = self.leaving = False
        self.active_at = self.losses = self.wrote_at = 0

    @property
    def other(self):
        return self.pair.hosts[2 - self.node]

    @property
    def together(self):
        return self.view is not None and len(self.view.members) == 2

    @property
    def claims(self):
        return self.view is not None and not self.view.quorate

    # -- the disk

    async def paths(self):
        return tuple(self.logins)

    def _command(self, path, effect, *, limited=True):
        if path in self.down or (limited and self.queues[path]):
            raise OSError(errno.EIO, "the path has failed")
        self.pair.trap(self)
        self.queues[path].append(Pending(partial(effect, self.logins[path]), limited=limited))
        return self.queues[path][-1]

    async def read(self):
        def read():
            if self.down >= set(self.logins):
                raise OSError(errno.EIO, "all paths have failed")
            return self.array.read()

        return await Pending(read)

    async def register(self, path, key):
        await self._command(path, partial(self.array.register, key=key), limited=False)

    async def replace(self, path, old, new):
        await self._command(path, partial(self.array.replace, old=old, new=new))

    async def preempt(self, path, key, victim, reservation):
        assert not self.together or not Key.decode(victim).belongs_to(TAG, self.view.members[2 - self.node]), "SIM-14"
        await self._command(path, partial(self.array.preempt, key=key, victim=victim))

    async def reset(self, path, succeeded):
        await self._command(path, lambda login: succeeded())

    async def reserve(self, path, key):
        view, losses = self.view, self.losses

        def reserve(login):
            first, other = not self.array.reserved, self.other
            self.array.reserve(login, key)
            if first and self.together and other.view == view == self.view and losses == self.array.losses:
                assert not other.writer or other.node in (each.host for each in self.array.keys), "FENCE-16"

        await self._command(path, reserve)

    # -- the site

    def now(self):
        return self.pair.now

    def standing(self):
        lapsed = self.pair.now >= self.lease_from + LEASE
        view = self.view if self.view is not None and self.view.quorate and not lapsed else None
        return Standing(view, self.lease_from, lapsed, True, self.pair.unclean)

    def has_writers(self):
        return self.writer

    async def hold(self):
        self.held = True
        await Pending()
        if self.writes:
            raise FenceError("a write is under way")

    def release(self):
        self.held = False

    async def consult(self, view):
        def answer():
            if len(view.members) == 1:
                return frozenset()
            if not self.pair.linked or self.other.view != view:
                raise FenceError("no answer")
            return frozenset([self.other.node] if self.other.writer else [])

        return await Pending(answer)

    async def aborts(self, view):
        """This array holds no write that it has accepted, so the other node need not know of an abort."""
        return {}

    def report(self, change, key):
        self.pair.tell(f"node {self.node}: {change.name} {key:#x}")
        if change in (KeyChange.TAKEN, KeyChange.FENCED):
            self.writer = False
            self.left_out |= change is KeyChange.FENCED

    # -- steps

    def start(self):
        if self.keeper is None and not any(self.queues.values()):
            self.me = NodeIncarnation(self.node, self.me.incarnation + 1)
            self.pair.unclean.update([self.me] if self.writes else [])
            self.keeper = Keeper(self.me, TAG, self, self, LEASE)
            self.view = self.pair.new_view((self.me,), quorate=False)

    def end(self):
        if self.running is not None:
            self.running.close()
        self.keeper = self.running = self.pending = self.view = None
        self.lease_from = -LEASE
        self.writer = self.held = self.left_out = self.entitled = self.leaving = False

    def lose_power(self):
        self.end()
        self.writes.clear()
        for queue in self.queues.values():
            if queue and self.pair.rng.random() < 0.5:
                queue[0].land()
            queue.clear()
        if self.pair.rng.random() < 0.5:
            self.logins = {path: Login(self.node, path, self.pair.now) for path in self.logins}

    async def _work(self):
        keeper, view = self.keeper, self.view
        self.losses = losses = self.array.losses
        if self.leaving:
            if await race.resign(keeper):
                return self._leave
        elif self.claims:
            if await race.race(keeper, lambda: self.view == view, entitled=self.entitled):
                return partial(self._win, view)
        else:
            began = self.pair.now
            await keeper.look()
            if keeper.secured == (view.id, began) and losses == self.array.losses and len(view.members) == 1:
                self.pair.barred.update(each for each in self.pair.writers if each.node != self.node)
        return None

    def run(self):
        if self.keeper is None or (self.pending is not None and not self.pending.done):
            return
        self.resume()

    def resume(self):
        self.running = self.running or self._work()
        try:
            self.pending = self.running.send(None)
        except (StopIteration, FenceError, OSError) as end:
            self.running = self.pending = None
            if isinstance(end, StopIteration) and end.value is not None:
                end.value()

    def land(self):
        waiting = [queue for queue in self.queues.values() if queue]
        if self.pending is not None and not self.pending.done and not any(self.pending in each for each in waiting):
            waiting.append([self.pending])
        if waiting:
            self.pair.rng.choice(waiting).pop(0).land()

    def time_out(self):
        if self.pending is not None and self.pending.limited:
            self.resume()

    def beat(self):
        other = self.other
        if self.together and self.pair.linked and other.view is not None and self.me in other.view.members:
            self.pair.echoes.append((self, self.me, self.pair.now))
            other.active_at = self.pair.now + LEASE
        elif self.view is not None and self.view.quorate and not self.together:
            self.lease_from = self.pair.now

    def notice(self):
        if self.together and (not self.pair.linked or self.other.view != self.view):
            self.view = self.pair.new_view((self.me,), quorate=False)

    def _win(self, view):
        if self.view == view:
            self.go_alone()

    def go_alone(self):
        pair = self.pair
        pair.tell(f"node {self.node} continues alone")
        assert pair.alone in (None, self.node), "CMAN-15"
        if pair.now < pair.faults_until and pair.rng.random() < 0.4:  # the winner does not reach the disk for a while
            pair.stalled, pair.late_until = {("land", self.node)}, pair.now + 3 * LEASE
        if self.entitled and not self.writer and not self.writes:
            pair.barred.discard(self.me)  # Its former writers have ended, and an operator has allowed new ones.
        pair.alone, pair.victories = self.node, pair.victories + 1
        self.view = pair.new_view((self.me,), quorate=True)
        self.entitled, self.other.left_out = False, self.other.keeper is not None

    def _leave(self):
        if self.together and self.other.view == self.view and self.pair.linked:
            self.other.go_alone()
        self.end()

    def write(self):
        standing, keeper = self.standing(), self.keeper
        if standing.view is None or self.leaving:
            return
        if self.writer and not self.held and len(self.writes) < 2:
            self.writes.append(self.me)
        elif keeper.ready and keeper.secured is not None and keeper.secured[0] == self.view.id:
            self.writer = self.together or self.pair.now >= self.active_at
            self.pair.writers.update([self.me] if self.writer else [])

    def deliver(self):
        working = [login for path, login in self.logins.items() if path not in self.down]
        if self.writes and working:
            writer = self.writes.pop(0)
            if self.array.admits(self.pair.rng.choice(working)):
                assert writer not in self.pair.barred, "FENCE-14"
                self.pair.landed += 1
                self.wrote_at = self.pair.now
            elif writer == self.me and self.keeper is not None:
                self.keeper.doubt(refused=self.keeper.ready and self.pair.rng.random() < 0.2)


class Pair:
    def __init__(self, seed, story=None):
        self.rng, self.story = Random(seed), story
        kind = self.rng.choice((Reservation.ALL_REGISTRANTS, Reservation.REGISTRANTS_ONLY))
        self.array = Registrations(kind, by_host=kind is Reservation.ALL_REGISTRANTS and self.rng.random() < 0.5)
        self.now = self.epoch = self.faults = self.landed = self.victories = self.faults_until = self.late_until = 0
        self.hosts = [Host(self, 1), Host(self, 2)]
        self.linked = True
        self.echoes = []
        self.alone = None  # the node that has continued alone since the last view of both
        self.writers, self.barred, self.unclean = set(), set(), set()
        self.stalled = set()  # kinds of steps that do not happen at the moment, with their node

    def tell(self, what):
        if self.story is not None:
            keys = ", ".join(f"{login.host}{login.path} {key:#x}" for login, key in self.array.keys.items())
            self.story.append(line(self.now * MILLISECOND, f"{what}; keys: {keys or 'none'}"))

    def new_view(self, members, *, quorate):
        self.epoch += 1
        return View(ViewId(self.epoch, members[0].node), members, quorate)

    def join(self):
        first, second = self.hosts
        if not self.linked or first.keeper is None or second.keeper is None or first.view == second.view:
            return
        for host in self.hosts:
            if host.left_out:
                host.end()
                return
        self.tell("the nodes join")
        first.view = second.view = self.new_view((first.me, second.me), quorate=True)
        first.entitled = second.entitled = False
        self.alone = None

    def echo(self):
        if self.echoes:
            host, me, sent = self.echoes.pop(0)
            if host.me == me and host.keeper is not None:
                host.lease_from = max(host.lease_from, sent)

    def step(self):
        self.now += 1
        host = self.rng.choice(self.hosts)
        kind = self.rng.choice(("run", "land") * 5 + ("beat", "beat", "write", "deliver", "notice", "start", "join"))
        if (kind, host.node) in self.stalled or (kind == "start" and host.other.entitled):
            return
        getattr(self if kind == "join" else host, kind)()
        if self.rng.random() < 0.5:
            self.echo()

    def fault(self):
        rng, host = self.rng, self.rng.choice(self.hosts)
        kind = rng.choice(("link",) * 5 + ("stall",) * 4 + ("end", "power", "keys", "path", "new", "leave", "ack"))
        self.faults += 1
        self.tell(f"fault: {kind}, node {host.node}")
        if kind == "link":
            self.linked = not self.linked
        elif kind == "stall":
            stall = rng.choice(("run", "land", "land", "deliver", "deliver", "start")), host.node
            self.stalled = {stall, *(each for each in sorted(self.stalled) if rng.random() < 0.6)}
        elif kind == "end":
            host.end()
        elif kind == "power":
            host.lose_power()
        elif kind == "keys":
            self.array.lose()
            self.barred.clear()
        elif kind == "path":
            host.down = {rng.choice("abc")} - host.down
        elif kind == "new" and rng.random() < 0.3 and not any(host.queues.values()):
            host.logins = {path: Login(host.node, path, self.now) for path in host.logins}
        elif kind == "new":
            host.logins.setdefault(path := rng.choice("bc"), Login(host.node, path))
        elif kind == "leave":
            host.leaving = host.together
        elif host.claims and host.other.keeper is None:
            host.entitled, self.alone = True, None

    def trap(self, host):
        """Sometimes the network fails while a command is on its way, and the command is late."""
        if self.now < self.faults_until and self.rng.random() < 0.1:
            self.tell(f"fault: a command of node {host.node} is late")
            self.linked, self.stalled = False, {("land", host.node)}
            self.late_until = self.now + 3 * LEASE

    def until(self, condition, what):
        for _ in range(SETTLE):
            self.step()
            if condition():
                return
        raise AssertionError(f"SIM-4 {what}")

    def settled(self, since=0):
        ready = all(host.together and host.writer and host.keeper.ready and not host.leaving for host in self.hosts)
        return ready and all(host.wrote_at > since for host in self.hosts)

    def go(self):
        self.until(self.settled, "the nodes get no keys at first")
        pace = self.rng.choice((0.01, 0.03, 0.08))
        self.faults_until = self.now + STEPS
        while self.now < self.faults_until:
            self.step()
            if self.now == self.late_until:
                self.stalled = set()
            if self.rng.random() < pace:
                self.fault()
            if self.rng.random() < 0.02:
                self.rng.choice(self.hosts).time_out()
        self.linked, self.stalled = True, set()
        for host in self.hosts:
            host.down, host.entitled = set(), False
            if host.leaving:  # it has taken too long
                host.end()
        calm = self.now + 2 * LEASE
        self.until(lambda: self.settled(calm), "the nodes do not write after the faults")
        self.linked = False
        self.until(lambda: self.alone is not None, "no node wins")
        end = self.now + LEASE
        self.until(lambda: self.now > end, "time stands still")
        return self


def run(seed, story=None):
    pair = Pair(seed, story)
    try:
        return pair.go()
    finally:
        for host in pair.hosts:
            host.end()
