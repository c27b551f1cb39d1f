"""The campaign: seed after seed of every simulated body, for as long as it is given, with a record that goes on.

    python -m tests.sim.campaign [--seconds S] [--body NAME ...]     run (`make campaign SECONDS=600`)
    python -m tests.sim.campaign --report                            what has been run (`make campaign-report`)

One line of JSON per batch goes to `campaign/results.jsonl`. A later run of a body goes on after the last seed in that
file, whatever its commit: every seed is a new one. The body that is farthest behind its target at this commit goes
next, after the seeds that failed once. SIGINT ends it after the seed at work; each run is recorded. A seed that fails
goes to `tests/sim/seeds.txt`; from then on every campaign begins with it, and tests run it if it is quick.

The campaign writes no story. A seed that fails is run once more with its story, and explained (`tests.sim.replay`).
"""

import argparse
import json
import signal
import sys
import tempfile
from collections.abc import Iterable, Mapping
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from time import monotonic, process_time
from types import FrameType
from typing import Any, Final

from corral.base.time import SECOND
from tests.sim.bodies import BODIES, SEEDS, Body, present_name
from tests.sim.replay import cause, replay
from tests.simulator import harness

ROOT: Final = Path(__file__).parent.parent.parent
RESULTS: Final = ROOT / "campaign" / "results.jsonl"
TEXT_MAX: Final = 400  # characters of a failure that the record keeps


# --- the record ------------------------------------------------------------------------------------------------------


def read_results(path: Path) -> list[dict[str, Any]]:
    """A last line that was cut off by the end of its writer is passed over."""
    found = []
    for line in path.read_text().splitlines() if path.exists() else []:
        try:
            batch = json.loads(line)
        except ValueError:
            continue
        found.append({**batch, "body": present_name(batch["body"])})
    return found


def append(path: Path, line: str) -> None:
    with path.open("ab+") as file:
        if file.tell():
            file.seek(-1, 2)
            if file.read(1) != b"\n":
                file.write(b"\n")  # an earlier writer was killed within its line
        file.write(line.encode() + b"\n")


def next_seed(results: Iterable[Mapping[str, Any]], body: str) -> int:
    return max((batch["first_seed"] + batch["count"] for batch in results if batch["body"] == body), default=1)


def seeds_run(results: Iterable[Mapping[str, Any]], body: str, commit: str = "") -> int:
    return sum(b["count"] for b in results if b["body"] == body and commit in ("", b["commit"]))


# --- running ---------------------------------------------------------------------------------------------------------


class Campaign:
    """`stopped` is set by SIGINT: the seed at work is finished, the batch written, and that is it."""

    def __init__(self, results: Path, seeds: Path, commit: str, bodies: Mapping[str, Body]) -> None:
        self.results = results
        self.seeds = seeds
        self.commit = commit
        self.bodies = bodies
        self.stopped = False
        self.failures = 0

    def stop(self, _signal: int = 0, _frame: FrameType | None = None) -> None:
        self.stopped = True

    def go(self, until: float) -> None:
        while not self.stopped and monotonic() < until:
            results = read_results(self.results)
            name = min(self.bodies, key=lambda body: seeds_run(results, body, self.commit) / self.bodies[body].seeds)
            self.batch(name, next_seed(results, name), until)

    def kept(self) -> None:
        """The seeds that failed once, before any new one: a campaign at a commit vouches for them too."""
        for name, body in self.bodies.items():
            for seed in harness.kept_seeds(self.seeds, name):
                if self.stopped:
                    return
                try:
                    body.run(seed)
                except Exception as error:
                    self.fail(name, seed, error)

    def batch(self, name: str, first: int, until: float) -> None:
        body = self.bodies[name]
        began, count = process_time(), 0
        virtual_ns = faults = operations = full = 0
        failed: list[dict[str, Any]] = []
        while count < body.batch and not self.stopped and monotonic() < until:
            seed = first + count
            count += 1
            try:
                run = body.run(seed)
            except Exception as error:  # whatever a body raises is what the campaign is after
                failed.append({"seed": seed, "error": f"{type(error).__name__}: {error}"[:TEXT_MAX]})
                self.fail(name, seed, error)
                continue
            virtual_ns += run.virtual_ns
            faults += run.faults
            operations += run.operations
            full += run.full
        if not count:
            return
        line = {
            "commit": self.commit,
            "body": name,
            "first_seed": first,
            "count": count,
            "full": full,
            "virtual_seconds": round(virtual_ns / SECOND, 1),
            "operations": operations,
            "faults": faults,
            "cpu_seconds": round(process_time() - began, 2),
            "failures": failed,
        }
        self.results.parent.mkdir(exist_ok=True)
        append(self.results, json.dumps(line))
        print(f"{name}: {count} seeds from {first}, {line['cpu_seconds']} CPU s, {len(failed)} failed", flush=True)

    def fail(self, name: str, seed: int, error: Exception) -> None:
        self.failures += 1
        harness.keep_seed(self.seeds, name, seed)
        found = replay(name, seed, body=self.bodies[name])
        if not isinstance(found, str):
            found = f"{cause(error)}\nThe seed did not fail again, so the failure depends on more than the seed."
        print(f"FAILED {name} {seed}: {found}", flush=True)


# --- reporting -------------------------------------------------------------------------------------------------------


def report(results: list[dict[str, Any]]) -> str:
    """Totals over all commits, with the newest one's share. *full*: seeds that `Run.full` says were large enough, which
    matters for whole nodes; older lines do not have this, and count as none."""
    newest = results[-1]["commit"] if results else ""
    heads = ("seeds", "target", newest, "full", "virtual s", "ops", "faults", "CPU s")
    lines = ["body".ljust(14) + "".join(head.rjust(11) for head in heads) + "  failed"]
    for name, body in BODIES.items():
        mine = [batch for batch in results if batch["body"] == name]
        figures = (
            seeds_run(mine, name),
            body.seeds,
            seeds_run(mine, name, newest),
            sum(batch.get("full", 0) for batch in mine),
            *(round(sum(b[what] for b in mine)) for what in ("virtual_seconds", "operations", "faults", "cpu_seconds")),
        )
        failed = sum(len(batch["failures"]) for batch in mine)
        lines.append(name.ljust(14) + "".join(str(figure).rjust(11) for figure in figures) + f"  {failed}")
    for kind, whole in (("engines", False), ("whole nodes", True)):
        names = {name for name, body in BODIES.items() if body.whole == whole}
        mine = [batch for batch in results if batch["body"] in names]
        target = sum(BODIES[name].seeds for name in names)
        lines.append(f"{kind}: {sum(b['count'] for b in mine)} of {target} seeds")
    for batch in results:
        for failure in batch["failures"]:
            first = (failure["error"].splitlines() or [""])[0]
            lines.append(f"failed at {batch['commit']}: {batch['body']} {failure['seed']}: {first}")
    return "\n".join(lines)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.sim.campaign", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--seconds", type=float, default=600)
    parser.add_argument("--body", action="append", type=present_name, choices=sorted(BODIES), help="only these")
    parser.add_argument("--results", type=Path, default=RESULTS)
    parser.add_argument("--seeds", type=Path, default=SEEDS, help="where failing seeds are kept")
    parser.add_argument("--commit", default="", help="of the source that runs, where git cannot tell")
    parser.add_argument("--fresh", action="store_true", help="seeds nobody has run, drawn by chance, kept in no record")
    parser.add_argument("--report", action="store_true")
    asked = parser.parse_args()
    if asked.report:
        print(report(read_results(asked.results)))
        return 0
    bodies = {name: body for name, body in BODIES.items() if not asked.body or name in asked.body}
    if asked.fresh:
        return fresh(asked.seconds, asked.seeds, bodies)
    campaign = Campaign(asked.results, asked.seeds, asked.commit or harness.commit(), bodies)
    signal.signal(signal.SIGINT, campaign.stop)
    until = monotonic() + asked.seconds
    campaign.kept()
    campaign.go(until)
    print(report(read_results(asked.results)))
    return 1 if campaign.failures else 0


def fresh(seconds: float, seeds: Path, bodies: Mapping[str, Body]) -> int:
    """For every change: some seconds of seeds that were never run before, shared by two processes."""
    firsts = harness.fresh_seeds(2)
    with ProcessPoolExecutor(len(firsts)) as pool:
        shares = [pool.submit(_fresh, first, seconds / len(firsts), seeds, bodies) for first in firsts]
        done = [share.result() for share in shares]
    failures = sum(failed for _, failed in done)
    print(f"{sum(run for run, _ in done)} fresh seeds from {' and '.join(map(str, firsts))}, {failures} failed")
    return 1 if failures else 0


def _fresh(first: int, seconds: float, seeds: Path, bodies: Mapping[str, Body]) -> tuple[int, int]:
    """How many seeds were run, and how many failed."""
    with tempfile.TemporaryDirectory() as directory:
        results = Path(directory) / "results.jsonl"
        for name in bodies:
            append(results, json.dumps({"commit": "", "body": name, "first_seed": first, "count": 0}))
        campaign = Campaign(results, seeds, harness.commit(), bodies)
        signal.signal(signal.SIGINT, campaign.stop)
        campaign.go(monotonic() + seconds)
        return sum(batch["count"] for batch in read_results(results)), campaign.failures


if __name__ == "__main__":
    sys.exit(main())
