"""Rounds in which two guests work on images of one family, beside clones and one trouble.

Each round begins with durable images. Afterwards the model judges each read, each clone, the images, and the disks that
a loss of power could have left during the round. Guests on different nodes park their extents.
"""

import errno
import os
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from itertools import count
from random import Random
from typing import NamedTuple

from corral.base.errors import ClusterError
from corral.fuse.ioctl import cloning, parking, quotas
from tests.integration.commands import command
from tests.integration.direct.guest import Guest
from tests.integration.direct.lun import recording_lun
from tests.integration.direct.model import SIZE, History, Violation, now, stamped
from tests.support.engines.gfs.crash import survey
from tests.support.real.directio import MIB, PAGE, PUNCH_HOLE, fallocate, opened
from tests.support.real.stories import cluster_on, parked_on

NODES = (1, 2)
IMAGES = ("images/a", "images/b")
NO_ROOM = {errno.ENOSPC, errno.EDQUOT, "short"}
DEAD = {errno.EIO, errno.ENOTCONN, errno.ECONNABORTED, "short"}
# Each trouble has the errors that a guest may get.
TROUBLES = {"none": set(), "restart": set(), "full": NO_ROOM, "quota": NO_ROOM, "kill": DEAD, "failure": DEAD}


class Clone(NamedTuple):
    name: str
    source: History
    begun: int
    ended: int


class Site:
    def __init__(self, cluster, lun, seed):
        self.cluster, self.lun, self.rng = cluster, lun, Random(seed)
        self.totals, self._numbers = Counter(), count()
        self.kept = {}  # These are the contents of the clones, by their names.
        self.path("images").mkdir()
        quotas.ask(self.path(""), quotas.QuotaRequest("on"))
        self._limit(0)
        parking.enable(self.path(""), dry_run=False)
        self.path(IMAGES[0]).write_bytes(stamped(0, SIZE))
        cloning.clone(*(self.path(name, 1) for name in IMAGES))

    def path(self, name, node=None):
        return self.cluster.mounts.place(node or self.rng.choice(NODES)) / name

    def play(self, habits, trouble, *, requests, cuts):
        """Plays one round, with a habit for each guest. `cuts` has the greatest numbers of aimed and of other losses of
        power that it examines. Raises Violation."""
        self._prepare(trouble)
        parked = self._parked()
        histories = [History(name, self.path(name).read_bytes()) for name in IMAGES]
        hosts, begun = [self.rng.choice(NODES) for _ in IMAGES], now()
        guests = [
            Guest(self.path(history.name, host), history, habit, Random(self.rng.random()))
            for history, host, habit in zip(histories, hosts, habits, strict=True)
        ]
        clones = self._run(guests, trouble, hosts[0], requests)
        ended = now()
        self._recover(trouble)
        self.totals["parked"] += sum(max(0, new - old) for old, new in zip(parked, self._parked(), strict=True))
        for guest, host in zip(guests, hosts, strict=True):
            self._judge(guest, set() if trouble == "kill" and host != hosts[0] else TROUBLES[trouble])
        for name, content in self.kept.items():
            if self.path(name).read_bytes() != content:
                raise Violation(f"GFS-67 {name} has changed")
        for clone in clones:
            self.kept[clone.name] = self.path(clone.name).read_bytes()
            clone.source.check_clone(self.kept[clone.name], clone.begun, clone.ended)
        for at, disk in self._crashes(begun, ended, cuts):
            self._judge_crash(at, survey(disk, self.rng.randrange(len(NODES)))[1], histories, clones)
        self.totals.update({"rounds": 1, trouble: 1, "clones": len(clones)})

    def _parked(self):
        """A new mount counts from 0, so the totals lack the extents of one that was killed."""
        return [parked_on(self.cluster.layout.node(node).socket) for node in NODES]

    def _prepare(self, trouble):
        """Leaves one clone or none, so that blocks have several references or their last one."""
        rng = self.rng
        for name in list(self.kept)[rng.randrange(2) :]:
            self.path(name).unlink()
            del self.kept[name]
        if trouble == "quota" or (trouble != "none" and rng.random() < 0.5):
            with opened(self.path(rng.choice(IMAGES))) as fd:
                fallocate(fd, PUNCH_HOLE, rng.randrange(0, MIB, PAGE), MIB)
                os.ftruncate(fd, rng.randrange(2 * MIB, SIZE, PAGE))
        if trouble == "quota":
            self._limit(sum(self.path(name).stat().st_blocks * 512 for name in IMAGES) + 32 * PAGE)
        if trouble == "full":
            with opened(self.path("ballast")) as fd:
                with suppress(OSError):
                    for offset in count(0, MIB // 4):
                        os.posix_fallocate(fd, offset, MIB // 4)
                os.ftruncate(fd, offset - rng.randrange(64, 512) * PAGE)
        for node in NODES:
            self._sync(node)

    def _limit(self, size):
        quotas.ask(self.path("images"), quotas.QuotaRequest("set", "directory", limit_bytes=size or 100 * SIZE))

    def _run(self, guests, trouble, node, requests):
        clones = []
        with ThreadPoolExecutor() as pool:
            running = [pool.submit(guest.run) for guest in guests]
            try:
                for guest in guests:
                    guest.hurry(requests)
                    clones += self._clone(guest.history, may_fail=trouble == "full")
                guests[0].hurry(requests)
                if trouble == "kill":
                    self.cluster.mounts.kill(node)
                elif trouble == "restart":
                    command("node", "restart", str(node), f"--dir={self.cluster.layout.root}")
                elif trouble == "failure":
                    self.lun.fail_a_write()
                for guest in guests:
                    guest.hurry(requests)
            finally:
                for guest in guests:
                    guest.ending.set()
            for each in running:
                each.result()
        return clones

    def _clone(self, history, *, may_fail):
        name, node, begun = f"clone{next(self._numbers)}", self.rng.choice(NODES), now()
        try:
            cloning.clone(self.path(history.name, node), self.path(name, node))
        except ClusterError as error:
            if not may_fail or os.strerror(errno.ENOSPC) not in str(error):
                raise
            return []
        return [Clone(name, history, begun, now())]

    def _recover(self, trouble):
        if trouble == "full":
            os.truncate(self.path("ballast"), 0)
        if trouble == "quota":
            self._limit(0)
        for node in NODES if TROUBLES[trouble] is DEAD else ():
            try:
                self.path(f"alive{node}", node).touch()
                self._sync(node)
            except OSError:
                self.cluster.mounts.kill(node)
                self.cluster.mounts.mount(node)
                self.totals["new mounts"] += 1

    def _sync(self, node):
        root = os.open(self.path("", node), os.O_RDONLY)
        try:
            os.fsync(root)
        finally:
            os.close(root)

    def _judge(self, guest, errors):
        history = guest.history
        if guest.errors.keys() - errors:
            raise Violation(f"the guest of {history.name} has got the errors {dict(guest.errors)}")
        for read in guest.reads:
            history.check_read(*read)
        found = self.path(history.name).read_bytes()
        if errors is DEAD:
            history.check_crash(found, now())
        else:
            history.check_read(0, found.ljust(SIZE, b"\0"), now(), now())
        self.totals.update({"requests": guest.ended, "failed requests": guest.errors.total()})

    def _crashes(self, begun, ended, cuts):
        """Yields times of the round, each with a disk. The aimed ones have a commit, and lack the data before it."""
        lun, rng = self.lun, self.rng
        aimed, others = (sorted(rng.randrange(begun, ended) for _ in range(most)) for most in cuts)
        for at in lun.follow(ended):
            if aimed and aimed[0] <= at and lun.has_commit_behind_data:
                del aimed[0]
                self.totals["aimed crashes"] += 1
                yield at, lun.without_cached_data()
            if others and others[0] <= at:
                del others[0]
                self.totals["other crashes"] += 1
                yield at, lun.after_power_loss(rng)

    def _judge_crash(self, at, files, histories, clones):
        for history in histories:
            history.check_crash(files[f"/{history.name}".encode()], at)
        unfinished = [clone.name for clone in clones if clone.ended > at]
        for name, content in self.kept.items():
            found = files.get(f"/{name}".encode(), b"")
            if found != content and (found or name not in unfinished):
                raise Violation(f"GFS-154 a crash shows {name} with another content, of {len(found)} bytes")


@contextmanager
def site_in(directory, seed):
    """At the end, fsck must find nothing."""
    with recording_lun(directory) as lun, cluster_on(lun.device, directory / "c", nodes=2, detect=3) as cluster:
        yield Site(cluster, lun, seed)
        for node in NODES:
            cluster.mounts.unmount(node)
        cluster.fsck()
