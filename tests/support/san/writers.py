"""A writer on each node for each mounted LUN. It starts again with each boot, and reports to a file of the host."""

import shlex
import shutil
import time
from collections.abc import Iterable, Sequence
from typing import Final

from tests.support.san import records
from tests.support.san.guest.writer import SIZES
from tests.support.san.records import Attempt
from tests.support.san.rig import PATIENCE, Rig, RigError, on_each, wait_for

UNIT: Final = """\
[Service]
ExecStart=/usr/bin/python3 -I -S /etc/rig/writer.py {directory} {node} /rig/{node}/writer{lun}.log {pause}
[Install]
WantedBy=multi-user.target
"""


def mountpoint(lun: int) -> str:
    return f"/srv/lun{lun}"


class Writers:
    def __init__(self, rig: Rig, luns: Sequence[int], pause: float) -> None:
        self.pause = pause
        self.rig = rig
        self.luns = luns
        self.nodes = rig.shape.node_numbers
        self._units = " ".join(f"writer{lun}.service" for lun in luns)
        self._attempts: dict[tuple[int, int], list[Attempt]] = {(n, lun): [] for n in self.nodes for lun in luns}
        self._read = dict.fromkeys(self._attempts, 0)

    def start(self) -> None:
        for lun in self.luns:
            directories = " ".join(f"n{node}" for node in self.nodes)
            self.rig.run(1, f"cd {mountpoint(lun)}; mkdir {directories}; touch common; sync common . {directories}")
        on_each(self.nodes, self._start)

    def _start(self, node: int) -> None:
        script = ""
        for lun in self.luns:
            unit = UNIT.format(directory=mountpoint(lun), node=node, lun=lun, pause=self.pause)
            script += f"echo {shlex.quote(unit)} > /etc/systemd/system/writer{lun}.service\n"
            script += f"touch /rig/{node}/writer{lun}.log\n"
        self.rig.run(node, f"{script}systemctl enable --now --no-reload {self._units}; sync --file-system /etc")

    def stop(self, *nodes: int) -> None:
        on_each(nodes or self.nodes, lambda node: self.rig.run(node, f"systemctl stop {self._units}"))

    def resume(self, *nodes: int) -> None:
        on_each(nodes or self.nodes, lambda node: self.rig.run(node, f"systemctl start {self._units}"))

    def attempts(self, lun: int, nodes: Iterable[int] = (), since: float = 0) -> list[Attempt]:
        """The attempts that have ended since that time."""
        found = []
        for node in nodes or self.nodes:
            with (self.rig.directory / f"{node}/writer{lun}.log").open("rb") as report:
                report.seek(self._read[node, lun])
                lines = [line for line in report if line.endswith(b"\n")]
            self._read[node, lun] += sum(map(len, lines))
            self._attempts[node, lun] += (Attempt.parse(line.decode()) for line in lines)
            found += (attempt for attempt in self._attempts[node, lun] if attempt.ended >= since)
        return found

    def working(self, since: float, luns: Iterable[int] = ()) -> set[int]:
        """The nodes that have begun and completed records of both kinds since then, on these LUNs or on all."""

        def works(node: int, lun: int) -> bool:
            done = records.acknowledged(self.attempts(lun, [node], since))
            return {attempt.kind for attempt in done if attempt.began > since} == set(SIZES)

        return {node for node in self.nodes if all(works(node, lun) for lun in luns or self.luns)}

    def wait_working(self, nodes: Iterable[int] = (), luns: Iterable[int] = (), seconds: float = PATIENCE) -> None:
        now, wanted = time.time(), set(nodes or self.nodes)
        try:
            wait_for("writers", lambda: wanted <= self.working(now, luns), seconds)
        except RigError:
            stuck = sorted(wanted - self.working(now, luns))
            raise AssertionError(f"the writers of the nodes {stuck} did not go on in {seconds:g} s") from None

    def check(self, reader: int, since: float = 0) -> int:
        """Reads the common log, and the files written since then, through a node. Returns the number of records."""
        count = 0
        for lun in self.luns:
            done = records.acknowledged(self.attempts(lun))
            done = [attempt for attempt in done if attempt.kind == "common" or attempt.ended >= since]
            copy = self.rig.directory / "copy"
            copy.mkdir()
            (copy / "names").write_text("\n".join(sorted({attempt.file for attempt in done})))
            try:
                self.rig.run(reader, f"cd {mountpoint(lun)}; xargs cp --parents -t /rig/copy < /rig/copy/names", 1800)
                records.check_kept(done, lambda file, copy=copy: (copy / file).read_bytes())
            finally:
                shutil.rmtree(copy)
            records.check_order(done)
            count += len(done)
        return count

    def noticed(self, began: float, ended: float) -> list[dict]:
        """The longest pause in seconds and the errors of each writer in that time."""
        found = []
        for node, lun in self._attempts:
            attempts = [each for each in self.attempts(lun, [node], began) if each.ended < ended]
            pauses = {
                kind: round(records.longest_pause([each for each in attempts if each.kind == kind], began, ended), 1)
                for kind in SIZES
            }
            errors = list(dict.fromkeys(each.error for each in attempts if each.error))
            found.append({"node": node, "lun": lun, **pauses, "errors": errors})
        return found
