"""What happens to the cluster, and the run in which two of these things at a time happen.

A command may refuse, because another trouble is under way. The cluster must work again when both have ended.
"""

import itertools
import os
import random
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path
from typing import NamedTuple

from tests.year import history, judge
from tests.year.scrubs import Scrubs
from tests.year.site import FULL, NODES, Load, Site

GROWTH = 64 << 20
ATTEMPTS = 5


class Troubles:
    """Each public method is a trouble, and returns whether it has taken place."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.hurt: set[str] = set()  # These programs may get errors in this round.
        self._added: int | None = None

    def _kill(self, node: int, *only: str) -> bool:
        self.hurt.add(f"node{node}")
        return self.site.corral("node", "kill", node, *only, may_refuse=True)

    def kill_mount(self, node: int) -> bool:
        """The mount returns by itself."""
        return self._kill(node, "--only=mount")

    def kill_corrald(self, node: int) -> bool:
        has_died = self._kill(node, "--only=corrald")
        self.site.corral("node", "start", node, may_refuse=True)
        return has_died

    def kill_node(self, node: int) -> bool:
        """The programs go on, with a dead mount."""
        has_died = self._kill(node)
        self.site.corral("node", "start", node, may_refuse=True)
        return has_died

    def restart(self, node: int) -> bool:
        self.hurt.add(f"node{node}-dlm")  # A restart keeps the locks of files, but not those of lockspaces.
        return self.site.corral("node", "restart", node, may_refuse=True)

    def freeze(self, node: int) -> bool:
        return self.site.corral(
            "gfs", "freeze", self.site.mount(node), "--timeout=20", "--", "sleep", 2, may_refuse=True
        )

    def grow(self, node: int) -> bool:
        os.truncate(self.site.disk, self.site.disk.stat().st_size + GROWTH)
        return self.site.corral("gfs", "grow", self.site.mount(node), may_refuse=True)

    def change_nodes(self, _node: int) -> bool:
        """Adds a node with programs, or removes it. The same command completes a change that has failed."""
        site = self.site
        if self._added is None:
            if any(site.corral("node", "add", may_refuse=True) for _ in range(ATTEMPTS)):
                self._added = max(int(path.name.removeprefix("node")) for path in site.directory.glob("node[0-9]*"))
                site.start([self._added])
            return self._added is not None
        site.stop([self._added])
        if any(site.corral("node", "remove", self._added, may_refuse=True) for _ in range(ATTEMPTS)):
            self._added = None
        return self._added is None

    def fill_state(self, node: int) -> bool:
        """The disk stays full until `repair`."""
        with suppress(OSError), (self.site.files(node) / "state/filler").open("ab", buffering=0) as filler:
            while filler.write(bytes(1 << 20)):
                pass
        return True

    def repair(self) -> None:
        for node in NODES:
            (self.site.files(node) / "state/filler").unlink(missing_ok=True)
        if self.hurt:
            self.site.corral("up", "--mount")


KINDS = ("kill_mount", "kill_corrald", "kill_node", "restart", "freeze", "grow", "change_nodes", "fill_state")


class Outcome(NamedTuple):
    violations: list[str]
    troubles: Counter[str]  # These have taken place.
    events: Counter[str]


def pairs(rng: random.Random) -> Iterator[tuple[str, str]]:
    """Each four pairs have all kinds of troubles."""
    while True:
        kinds = rng.sample(KINDS, len(KINDS))
        yield from zip(kinds[::2], kinds[1::2], strict=True)


def play_round(troubles: Troubles, pair: tuple[str, str], rng: random.Random) -> list[str]:
    """Returns the troubles that have taken place."""
    site, since = troubles.site, time.time()

    def begin(kind: str, node: int, delay_s: float) -> bool:
        time.sleep(delay_s)
        site.recorder.note("trouble", kind, node)
        return getattr(troubles, kind)(node)

    try:
        with ThreadPoolExecutor() as pool:
            results = [pool.submit(begin, kind, rng.choice(NODES), 1.5 * rng.random()) for kind in pair]
        happened = [kind for kind, result in zip(pair, results, strict=True) if result.result()]
        troubles.repair()
        site.wait_for_progress()
    finally:
        while troubles.hurt:
            site.recorder.note("hurt", troubles.hurt.pop(), since=since)
    return happened


def run(
    directory: Path, seed: int, is_over: Callable[[int], bool], say: Callable[[str], None] = print, load: Load = FULL
) -> Outcome:
    """Plays rounds until `is_over` is true for their number. Then all nodes crash, and each reads everything back.
    Raises AssertionError if the cluster does not go on, or if fsck finds a fault."""
    rng, happened = random.Random(seed), Counter()
    with closing(Site(directory, load)) as site:
        troubles = Troubles(site)
        site.open()
        site.start(NODES)
        site.wait_for_progress()
        with closing(Scrubs(site)) as scrubs:
            for number, pair in enumerate(pairs(rng), 1):
                began = time.monotonic()
                happened.update(played := play_round(troubles, pair, rng))
                names = [kind if kind in played else f"{kind} (refused)" for kind in pair]
                say(f"round {number}: {' and '.join(names)}, {time.monotonic() - began:.0f} s")
                if is_over(number):
                    break
        scrubs.scrub(1)
        site.stop()
        for node in NODES:
            site.corral("node", "kill", node)
        site.corral("up", "--mount")
        for node, program in [*itertools.product(NODES, ["read_back"]), (1, "drain")]:
            site.run_once(node, program)
        site.corral("down")
        site.corral("gfs", "fsck", site.disk)
    events = history.load(site.history)
    return Outcome(judge.violations(events) + scrubs.violations, happened, Counter(event.kind for event in events))
