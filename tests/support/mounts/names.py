"""Directories that one node replaces while programs of all nodes use paths through them.

    python -m tests.simulator tests.support.mounts.names:names SEED [--nasty] [--trace FILE]

Each node publishes releases: it fills a directory and gives it the name `/site<node>/current`. The size of the file
`mark` in it is the number of the release.

  GFS-20  a path leads to no older release than the one that was published before the system call began
"""

import errno
import os
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

from corral.api.gfs import RENAME_EXCHANGE
from corral.base.ids import NodeId
from corral.base.time import MILLISECOND, SECOND
from tests.simulator.simulation import Simulation
from tests.support.mounts.mounts import RDWR, Application, MountCluster, shared
from tests.support.nodes.nodes import Violation

Work = list[Callable[[], Coroutine[Any, Any, None]]]


class Site:
    def __init__(self, number: NodeId) -> None:
        self.path = f"/site{number}"
        self.current = f"{self.path}/current"
        self.begun = 0  # the newest release
        self.renamed = 0  # a failure of its node may still undo it
        self.published = 0
        self.missed: dict[int, str] = {}  # by release: a reader has not found it while it was only renamed


class SiteCluster(MountCluster):
    busy = 0.02

    def __init__(self, sim: Simulation, count: int) -> None:
        self.sites = {number: Site(number) for number in range(1, count + 1)}
        super().__init__(sim, count)

    @property
    def applications(self) -> tuple[type[Application], ...]:
        return Publisher, Reader, Reader, Visitor, Neighbour


class SiteUser(Application):
    cluster: SiteCluster

    def some_site(self) -> Site:
        """All nodes prefer the same one for a while, so that its name is much used."""
        sites = list(self.cluster.sites.values())
        preferred = sites[self.cluster.sim.now // (2 * SECOND) % len(sites)]
        return preferred if self.world.rng.random() < 0.9 else self.world.rng.choice(sites)


class Publisher(SiteUser):
    think_ns = 1500 * MILLISECOND

    def work(self) -> Work:
        return [self.publish]

    async def publish(self) -> None:
        """From beside the current release, or from another directory. The release before it is kept for the next time,
        or removed."""
        calls, rng, site = self.calls, self.world.rng, self.cluster.sites[self.number]
        spare = rng.choice((f"{site.path}/spare", f"/spare{self.number}"))
        for directory in (site.path, site.current, spare):
            with suppress(FileExistsError):
                await calls.mkdir(directory)
        site.begun += 1
        mark = await calls.open(f"{spare}/mark", RDWR)
        await calls.ftruncate(mark, site.begun)
        await calls.close(mark)
        if rng.random() < 0.7:
            await calls.rename(spare, site.current, RENAME_EXCHANGE)
        else:
            with suppress(FileNotFoundError):
                await calls.unlink(f"{site.current}/mark")
            if rng.random() < 0.5:
                await calls.rmdir(site.current)
            await calls.rename(spare, site.current)
        site.renamed = site.begun
        await calls.fsync_directory(site.path)
        if site.begun in site.missed:
            raise Violation(site.missed[site.begun])
        site.published = site.begun
        self.done()


class Reader(SiteUser):
    think_ns = 20 * MILLISECOND

    def work(self) -> Work:
        return [self.read]

    async def read(self) -> None:
        site = self.some_site()
        floor, release = site.renamed, 0
        try:
            release = (await self.calls.stat(f"{site.current}/mark")).size
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ESTALE):
                raise
            if site.begun > floor:
                return
        if release < floor:
            site.missed[floor] = f"GFS-20 {self.name} finds release {release} of {site.path} after release {floor}"
            if site.published == floor:
                raise Violation(site.missed[floor])
        self.done()


class Visitor(SiteUser):
    """Asks for the directory itself and is then silent, so no LOOKUP shows that it has run."""

    think_ns = 2 * SECOND

    def work(self) -> Work:
        return [self.visit]

    async def visit(self) -> None:
        with suppress(FileNotFoundError):
            await self.calls.stat(self.some_site().current)


class Neighbour(SiteUser):
    """Changes other names beside a release. Meanwhile their directory is locked in the kernel."""

    think_ns = 400 * MILLISECOND

    def work(self) -> Work:
        return [self.change]

    async def change(self) -> None:
        path = f"{self.some_site().path}/of{self.number}"
        with suppress(FileNotFoundError):
            await self.calls.close(await self.calls.open(path, os.O_CREAT))
            await self.calls.unlink(path)


async def names(sim: Simulation, *, faults: bool = True) -> dict[str, int]:
    return await shared(sim, faults=faults, kind=SiteCluster)


async def calm_names(sim: Simulation) -> dict[str, int]:
    return await shared(sim, faults=False, quiet_seconds=8, kind=SiteCluster)
