"""The first commands of the README, as an ordinary user types them in a new clone."""

import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.support.builds import ROOT
from tests.support.forms import sized

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.fuse, pytest.mark.timeout(1800)]

USER = 65534
AS_USER = ("setpriv", f"--reuid={USER}", f"--regid={USER}", "--clear-groups")
CONTAINED = ("unshare", "--pid", "--kill-child", "--mount-proc")  # No process and no mount outlasts the test.
# A machine without udev lacks the usual mode of this device.
OPEN_FUSE = (
    'mount -t tmpfs none "$0" && mknod -m 666 "$0/fuse" c 10 229 && mount --bind "$0/fuse" /dev/fuse && exec "$@"'
)
# These tests take the place of `make test`, which another step of continuous integration runs.
MOUNT_TESTS = ".venv/bin/pytest -m 'not slow' tests/integration/mounts tests/integration/files"


def test_the_example_the_demo_and_the_tests_of_mounts_need_no_root() -> None:
    script = (ROOT / "README.md").read_text().split("```")[1]
    assert "\nmake demo " in script
    assert "\nmake test " in script
    with tempfile.TemporaryDirectory(prefix="corral-user-", dir="/var/tmp") as home:
        script = script.replace("\nmake test ", f"\n{MOUNT_TESTS} ").replace("/tmp/try", f"{home}/try")
        subprocess.run(["git", "clone", "--quiet", "--no-hardlinks", ROOT, f"{home}/corral"], check=True)
        subprocess.run(["chown", "-R", f"{USER}:{USER}", home], check=True)
        Path(home, "dev").mkdir()
        kept = {name: value for name, value in os.environ.items() if re.match(r"(?i)PIP_|\w+_proxy$", name)}
        kept |= sized({"PIP_COMPILE": "0"}, {})  # Only the modules that the commands import get bytecode.
        done = subprocess.run(
            [*CONTAINED, "sh", "-c", OPEN_FUSE, f"{home}/dev", *AS_USER, "bash", "-ec", f"{script}\nexit"],
            cwd=f"{home}/corral",
            env=kept | {"HOME": home, "PATH": f"{Path(sys.base_prefix).resolve()}/bin:/usr/bin:/bin"},
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )  # fmt: skip
    assert done.returncode == 0, done.stdout[-10000:]
    assert "\nhello\n" in done.stdout
    assert "every check passed" in done.stdout
    assert "without FUSE" not in done.stdout
    assert set(re.findall(r"^SKIPPED \S+ \S+ (.*)", done.stdout, re.MULTILINE)) <= {"needs root"}
