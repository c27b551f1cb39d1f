"""One table of the results in bench/results, or what changed against the committed ones.

python -m bench.report [--diff [REVISION]]
python -m bench.report --peers      the tables for bench/README.md
"""

import argparse
import json
import subprocess
from pathlib import Path
from typing import Any

from bench.common import HEADING, LESS_IS_BETTER, RESULTS, line

NOTABLE = 1.1  # times better or worse; less is noise on a shared machine
BENCHES = ("dlm", "locks", "recovery", "files", "peers", "lockpeers")
SINGLE = ("dlm", "group", "ports", "recovery", "ha", "snapshots", "replicas")  # bench/README.md has every row of these
COLUMNS = {  # by bench: the peers, with their headings
    "peers": {"corral": "corral", "passthrough": "C passthrough", "MooseFS": "MooseFS"},
    "lockpeers": {name: name for name in ("corral", "Redis", "etcd", "corosync")},
}
VM_COLUMNS = {"plain": "ext4", "floor": "floor", "corral": "corral", "MooseFS": "MooseFS"}
VM = ["vm"] if (RESULTS / "vm.json").exists() else []


def committed(path: Path, revision: str) -> dict[str, Any] | None:
    done = subprocess.run(
        ["git", "show", f"{revision}:./{path.name}"], capture_output=True, text=True, cwd=path.parent, check=False
    )
    return json.loads(done.stdout) if done.returncode == 0 else None


def head(about: dict[str, Any]) -> str:
    changed = " with changes" if about["changed"] else ""
    load = f"load {about['load_before']:g} before, {about['load_after']:g} after, {about['cpus']} CPUs"
    return f"{about['command']}: {about['date']}, commit {about['commit']}{changed}, {load}"


def show(path: Path) -> None:
    found = json.loads(path.read_text())
    print(f"\n{head(found['about'])}\n{HEADING}")
    for row in found["rows"]:
        print(f"  {line(row)}")


def show_difference(path: Path, revision: str) -> None:
    new, old = json.loads(path.read_text()), committed(path, revision)
    if old is None:
        print(f"\n{path.name} is not in {revision}")
        return
    print(f"\nwas {head(old['about'])}\nis  {head(new['about'])}")
    print(f"  {'':<52}{'was':>10}{'is':>10} {'':<8}{'times':>7}{'CPU was':>10}{'is':>10}")
    before = {row["name"]: row for row in old["rows"]}
    for row in new["rows"]:
        other = before.pop(row["name"], None)
        if other is None:
            print(f"  {row['name']:<52}{'new':>10}{row['median']:10.6g} {row['unit']}")
            continue
        better = row["median"] / other["median"] if other["median"] else 1.0
        if row["unit"] in LESS_IS_BETTER:
            better = 1 / better if better else 1.0
        word = "" if 1 / NOTABLE < better < NOTABLE else "  better" if better > 1 else "  WORSE"
        cpu = f"{other['cpu_us']:10.6g}{row['cpu_us']:10.6g}" if "cpu_us" in row and "cpu_us" in other else " " * 20
        figures = f"{other['median']:10.6g}{row['median']:10.6g} {row['unit']:<8}"
        print(f"  {row['name']:<52}{figures}{better:7.2f}{cpu}{word}")
    for name in before:
        print(f"  {name:<52}{'gone':>10}")


def peers_table(bench: str = "peers") -> str:
    """Each cell has the figure, and in brackets the CPU time for each operation."""
    columns = COLUMNS[bench]
    found: dict[str, dict[str, dict[str, Any]]] = {}
    for row in json.loads((RESULTS / f"{bench}.json").read_text())["rows"]:
        title, name = row["name"].rsplit(": ", 1)
        found.setdefault(title, {})[name] = row
    lines = [f"| | {' | '.join(columns.values())} | target |", "|---" * (len(columns) + 2) + "|"]
    for title, beside in found.items():
        cells = [_cell(beside[peer]) if peer in beside else "" for peer in columns]
        own = beside["corral"]
        mark = f"{own['mark']:,g}" if "mark" in own else ""
        lines.append(f"| {title}, {own['unit']} | {' | '.join(cells)} | {mark} |")
    return "\n".join(lines)


def vm_tables(path: Path = RESULTS / "vm.json") -> list[str]:
    """The rows of all peers, with the CPU time for each request in brackets; those of corral alone; those of
    bench/aged.py, which follow them; and those of bench/lun.py."""
    rows = json.loads(path.read_text())["rows"]
    on_luns = [row for row in rows if row.get("table") == "lun"]
    rows = [row for row in rows if row not in on_luns]
    found: dict[str, dict[str, dict[str, Any]]] = {}
    for row in rows:
        title, _, peer = row["name"].partition(": ")
        if peer:
            found.setdefault(f"{title}, {row['unit']}", {})[peer] = row
    peers = [peer for peer in VM_COLUMNS if any(peer in beside for beside in found.values())]
    titles = ["", *(VM_COLUMNS[peer] for peer in peers), "corral reaches", "target"]
    lines = [f"|{' | '.join(titles)} |", "|---" * len(titles) + "|"]
    for title, beside in found.items():
        cells = [_cell(beside[peer]) if peer in beside else "" for peer in peers]
        own = beside.get("corral", {})
        cells += [f"{_ratio(own)} of {VM_COLUMNS[own['of']]}", f"{own['mark']:g}"] if "ratio" in own else ["", ""]
        lines.append(f"| {title} | {' | '.join(cells)} |")
    others = [row for row in rows if ": " not in row["name"]]
    aged = next((index for index, row in enumerate(others) if row.get("of") == "XFS"), len(others))
    tables = ["\n".join(lines)] if found else []
    tables += [_ratios_of(part) for part in (others[:aged], others[aged:]) if part]
    return [*tables, _lun_table(on_luns)] if on_luns else tables


def _lun_table(rows: list[dict[str, Any]]) -> str:
    """The rows of the filesystem with other mount options become the last column."""
    against = [f"ratio with `{row['against']}`" for row in rows if row["against"]][:1]
    lines = [["corral", "beside", "ratio", "target", *against]]
    for row in rows:
        median, target = _number(row["median"]), _number(row["mark"]) if "mark" in row else ""
        if row["against"]:
            lines[-1][-1] = _ratio(row)
            continue
        cells = [_judged(median, row), "", ""]
        if "ratio" in row:
            cells = [median, f"{_number(row['beside'])} ({row['of']})", _ratio(row)]
        lines.append([_title(row), *cells, target, *[""] * len(against)])
    head, *body = (f"| {' | '.join(cells)} |" for cells in lines)
    return "\n".join([f"| {head}", "|---" * len(lines[-1]) + "|", *body])


def _ratios_of(rows: list[dict[str, Any]]) -> str:
    """A rate that has a comparison shows only its ratio, because the rates of different runs are not comparable."""
    lines = ["| | median | ratio | target |", "|---|---|---|---|"]
    for row in rows:
        median = _number(row["median"]) if "ratio" in row else _judged(_number(row["median"]), row)
        title, median = (row["name"], "") if "ratio" in row and row["unit"] == "/s" else (_title(row), median)
        ratio = f"{_ratio(row)} ({row['of']})" if "ratio" in row else ""
        lines.append(f"| {title} | {median} | {ratio} | {_number(row['mark']) if 'mark' in row else ''} |")
    return "\n".join(lines)


def growth_table() -> str:
    """For each figure: its value at the smallest size, and how many times as much it is at the larger ones."""
    found: dict[tuple[str, str], list[tuple[str, dict[str, Any]]]] = {}
    for row in json.loads((RESULTS / "growth.json").read_text())["rows"]:
        scale, _, rest = row["name"].partition(", ")
        size, _, figure = rest.partition(": ")
        found.setdefault((scale, figure), []).append((size, row))
    lines = ["| | at the smallest size | times as much |", "|---|---|---|"]
    for (scale, figure), sizes in found.items():
        first = sizes[0][1]
        ratios = "; ".join(f"{_ratio(row)} at {size}" for size, row in sizes)
        lines.append(f"| {scale}: {figure} | {first['beside']:,.0f} {first['unit']} {first['of']} | {ratios} |")
    return "\n".join(lines)


def rows_table(bench: str) -> str:
    """Each row with its median, and the comparison and the target if it has them."""
    lines = ["| | median | beside | target |", "|---|---|---|---|"]
    for row in json.loads((RESULTS / f"{bench}.json").read_text())["rows"]:
        beside = f"{_number(row['beside'])} ({row['of']})" if "beside" in row else ""
        target = _number(row["mark"]) + (" of that" if row["marked"] == "ratio" else "") if "mark" in row else ""
        lines.append(f"| {_title(row)} | {_judged(_number(row['median']), row)} | {beside} | {target} |")
    return "\n".join(lines)


def runs_table() -> str:
    """When and on what each table was measured."""
    lines = ["| result | date | commit | Python | Linux | load before |", "|---" * 6 + "|"]
    for bench in (*VM, *COLUMNS, *SINGLE, "growth"):
        about = json.loads((RESULTS / f"{bench}.json").read_text())["about"]
        cells = (about["date"][:10], f"`{about['commit']}`", about["python"], about["kernel"].split("-")[0])
        lines.append(f"| `{bench}.json` | {' | '.join(cells)} | {about['load_before']:.1f} |")
    return "\n".join(lines)


def readme_tables() -> list[str]:
    vm = vm_tables() if VM else []
    return [runs_table(), *vm, *map(peers_table, COLUMNS), *map(rows_table, SINGLE), growth_table()]


def _number(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:g}"


def _title(row: dict[str, Any]) -> str:
    return f"{row['name']}, {row['unit']}"


def _judged(figure: str, row: dict[str, Any]) -> str:
    """A figure that misses its target is bold."""
    return figure if row.get("met", True) else f"**{figure}**"


def _ratio(row: dict[str, Any]) -> str:
    return _judged(f"{row['ratio']:.2f}", row)


def _cell(row: dict[str, Any]) -> str:
    return _judged(f"{row['median']:,g}", row) + (f" ({row['cpu_us']:,.0f})" if "cpu_us" in row else "")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--diff", nargs="?", const="HEAD", metavar="REVISION")
    parser.add_argument("--peers", action="store_true")
    options = parser.parse_args()
    if options.peers:
        print(*readme_tables(), sep="\n\n")
        return
    for bench in BENCHES:
        path = RESULTS / f"{bench}.json"
        if not path.exists():
            print(f"\n{path} is not there: run make bench")
        elif options.diff:
            show_difference(path, options.diff)
        else:
            show(path)


if __name__ == "__main__":
    main()
