"""Prints the results in bench/results.

python -m bench.report                      those of `make bench` and of the peers, with all rows
python -m bench.report --diff [REVISION]    what has changed against the committed results, and the targets
python -m bench.report --peers              the tables for README.md and bench/README.md
"""

import argparse
import subprocess
from collections.abc import Iterator
from typing import Any

from bench.common import HEADING, RESULTS, line
from bench.figures import Figure, Run
from bench.tables import headline_table, page_tables
from bench.targets import TARGETS, Target, target_of

NOTABLE = 1.1  # times better or worse; less is noise on a shared machine
BENCHES = ("dlm", "locks", "recovery", "files", "fusepeers", "lockpeers")


def committed(bench: str, revision: str) -> Run | None:
    command = ["git", "show", f"{revision}:./{bench}.json"]
    done = subprocess.run(command, capture_output=True, text=True, cwd=RESULTS, check=False)
    return Run(done.stdout) if done.returncode == 0 else None


def head(about: dict[str, Any]) -> str:
    changed = " with changes" if about["changed"] else ""
    load = f"load {about['load_before']:g} before, {about['load_after']:g} after, {about['cpus']} CPUs"
    return f"{about['command']}: {about['date']}, commit {about['commit']}{changed}, {load}"


def change(old: Figure, new: Figure) -> str:
    """Compares the ratios if both runs have the peer, because the speed of the machine then cancels out."""
    was, now = (old.ratio, new.ratio) if old.ratio and new.ratio else (old.median, new.median)
    if not was or not now:
        return "" if was == now else f"was {was:g}"
    better = was / now if new.is_cost else now / was
    if 1 / NOTABLE < better < NOTABLE:
        return ""
    return f"{max(better, 1 / better):.2f} times {'better' if better > 1 else 'WORSE'} (was {was:.4g})"


def verdict(figure: Figure, target: Target) -> str:
    judged = figure.ratio if target.peer else figure.median
    if judged is None:
        return f"not judged: {target.peer} has not run"
    is_met = judged <= target.value if figure.is_cost else judged >= target.value
    bound = f"at {'most' if figure.is_cost else 'least'} {target.value:g} {'x' if target.peer else figure.unit}"
    return f"{'met' if is_met else 'MISSED'}: {bound}"


def differences(bench: str, old: Run | None, new: Run) -> Iterator[str]:
    """Yields a line for each row that has a target, has changed, is new or is gone."""
    before = old.rows if old else {}
    for name in new.rows:
        target = target_of(bench, name)
        peer = target.peer if target and target.peer else "*"
        figure = new.figure(name, peer)
        changed = change(old.figure(name, peer), figure) if old and name in before else "new"
        if remarks := "; ".join(filter(None, (target and verdict(figure, target), changed))):
            ratio = "" if figure.ratio is None else f"{figure.ratio:.3g} x {figure.peer}"
            yield f"{name:<60} {figure.median:>9.7g} {figure.unit:<6}{ratio:<28} {remarks}"
    yield from (f"{name:<60} {'gone':>9}" for name in before if name not in new.rows)


def show_differences(revision: str) -> None:
    for bench in TARGETS:
        old, new = committed(bench, revision), Run.of(bench)
        print(f"\n{head(new.about)}")
        if old and old.about != new.about:
            print(f"was {head(old.about)}")
        for text in differences(bench, old, new):
            print(f"  {text}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--diff", nargs="?", const="HEAD", metavar="REVISION")
    parser.add_argument("--peers", action="store_true")
    options = parser.parse_args()
    if options.peers:
        print(headline_table(), *page_tables(), sep="\n\n")
    elif options.diff:
        show_differences(options.diff)
    else:
        for run in map(Run.of, BENCHES):
            print(f"\n{head(run.about)}\n{HEADING}", *(f"  {line(row)}" for row in run.rows.values()), sep="\n")


if __name__ == "__main__":
    main()
