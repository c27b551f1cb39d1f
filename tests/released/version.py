"""The releases, and one version of corral as users run it: its commands and Python programs."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, Final, NamedTuple
from unittest import mock

from tests.support import builds
from tests.support.forms import LONG
from tests.support.real import forked

ROOT: Final = Path(__file__).parents[2]
SECONDS: Final = 120


class Version(NamedTuple):
    """`sources`: the directory that holds the package; None is the corral that these tests import."""

    name: str
    sources: Path | None = None

    def python(self, *arguments: object, accept: tuple[int, ...] = (0,), **variables: object) -> str:
        """Runs Python with this version; returns what it printed."""
        process = self.start(*arguments, **variables)
        try:
            printed, complaints = process.communicate("", timeout=SECONDS)
        finally:
            process.kill()
        return self._checked(subprocess.CompletedProcess(arguments, process.returncode, printed, complaints), accept)

    def _checked(self, done: subprocess.CompletedProcess[str], accept: tuple[int, ...]) -> str:
        status, complaints = done.returncode, done.stderr
        assert status in accept, f"{self.name}: {done.args} ended with {status}:\n{complaints[-3000:]}"
        assert "Traceback" not in complaints, complaints[-3000:]
        return done.stdout

    def start(self, *arguments: object, **variables: object) -> subprocess.Popen[str]:
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        if self.sources is not None:
            environment["PYTHONPATH"] = str(self.sources)
        command = [sys.executable, *map(str, arguments)]
        pipe = subprocess.PIPE
        return subprocess.Popen(command, env=environment, stdin=pipe, stdout=pipe, stderr=pipe, text=True)

    def corral(self, *arguments: object, accept: tuple[int, ...] = (0,), **variables: object) -> str:
        if LONG or self.sources is not None:
            return self.python("-m", "corral.cli.main", *arguments, accept=accept, **variables)
        with mock.patch.dict(os.environ, {name: str(value) for name, value in variables.items()}):
            return self._checked(forked.run(*arguments, timeout=SECONDS), accept)

    def json(self, *arguments: object, accept: tuple[int, ...] = (0,), **variables: object) -> Any:
        return json.loads(self.corral(*arguments, "--json", accept=accept, **variables))


PRESENT: Final = Version("this version")


class Release(NamedTuple):
    """A released commit. Its folder has what was recorded of it."""

    commit: str

    @property
    def folder(self) -> Path:
        return Path(__file__).with_name(self.commit)

    def __str__(self) -> str:
        return self.commit

    def recorded(self, name: str) -> Any:
        return json.loads((self.folder / name).read_text())

    def programs(self) -> list[Path]:
        """Each takes the device of the filesystem as its argument. The docstring of one that needs it has DEVICE."""
        return sorted((self.folder / "programs").glob("*.py"))

    def version(self) -> Version:
        """Runs from the sources that all tests share."""
        return Version(self.commit, builds.release(self.commit))

    def checkout(self, directory: Path) -> Version:
        """Copies the sources with their bytecode. Otherwise each process of a new cluster would compile them."""
        shutil.copytree(builds.release(self.commit), directory / "src", dirs_exist_ok=True)
        return Version(self.commit, directory / "src")


FIRST: Final = Release("f6fd770")
V0_1: Final = Release("3bc3758")
V0_2: Final = Release("a85930e")
V0_3: Final = Release("2298fd2")
V0_4: Final = Release("161ab48")
V0_5: Final = Release("eb04dbc")
RELEASES: Final = (FIRST, V0_1, V0_2, V0_3, V0_4, V0_5)  # the oldest first
NEWEST: Final = RELEASES[-1]
BEFORE_0_2: Final = (FIRST, V0_1)  # These cannot grow, freeze, change their configuration, or keep a mount.
BEFORE_0_4: Final = (*BEFORE_0_2, V0_2, V0_3)  # These have no identity of a LUN, permanent statuses or snapshots.
BEFORE_0_5: Final = (*BEFORE_0_4, V0_4)  # These have no parked extents, series, markers of restores or ids of sites.
