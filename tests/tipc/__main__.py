"""python -m tests.tipc: see the package's docstring. Exit status 1 when a part fails."""

import argparse
import compileall
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path

from corral.mount import images
from tests.support.real.usermode import KERNEL, kernel

MODULES = Path("/usr/lib/uml/modules")
SECONDS = 540
HERE = Path(__file__).parent
ROOT = HERE.parents[1]
PARTS = ("sockets", "cluster", "demo", "membership")  # The last one leaves a link cut.


def missing() -> str:
    programs = {KERNEL: "user-mode-linux", "tipc": "iproute2", "insmod": "kmod", "ip": "iproute2"}
    packages = {package for program, package in programs.items() if shutil.which(program) is None}
    if packages:
        return f"these Debian packages are not installed: {' '.join(sorted(packages))}"
    return "" if any(MODULES.glob("*/kernel/net/tipc/tipc.ko")) else f"there is no tipc module under {MODULES}"


def command(shared: Path, parts: list[str]) -> list[str]:
    source = f"{ROOT / 'src'}:{ROOT}:{sysconfig.get_paths()['purelib']}"
    return [
        *(*kernel(1), "mem=1280M", "quiet", "noreboot", "root=/dev/root", "rootfstype=hostfs", "rootflags=/", "ro"),
        *(f"init={HERE / 'guest.sh'}", "con=null", "con0=null,fd:1", f"uml_dir={shared}", "umid=tipc"),
        *(f"SHARED={shared}", f"PYTHON={Path(sys.executable).resolve()}", f"SOURCE={source}"),
        f"ubda={shared / 'disk'}",
        f"PARTS={','.join(parts)}",
    ]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tipc")
    parser.add_argument("--only", action="append", choices=PARTS, help="run this part; the default is all")
    wanted = parser.parse_args().only or PARTS
    parts = [part for part in PARTS if part in wanted]
    if reason := missing():
        print(f"skipped: {reason}")
        return 0
    compileall.compile_dir(ROOT / "src", quiet=2)  # Otherwise each process of the guest would compile it.
    with tempfile.TemporaryDirectory(prefix="corral-tipc-") as name:
        shared = Path(name)
        images.mkfs(shared / "disk", 256 << 20, cluster="local", name="home", journals=2, tell=print)
        with (shared / "console").open("wb") as console:
            subprocess.run(
                ["timeout", str(SECONDS), *command(shared, parts)],
                stdin=subprocess.DEVNULL,
                stdout=console,
                stderr=console,
                env={**os.environ, "TMPDIR": "/dev/shm"},
                check=False,
            )
        reports = [shared / part for part in parts]
        failed = [report.name for report in reports if not report.with_suffix(".passed").exists()]
        for path in [*reports, *([*sorted(shared.rglob("*log")), shared / "console"] if failed else [])]:
            if path.exists():
                print(f"== {path.relative_to(shared)}", path.read_text(errors="replace"), sep="\n")
    print(f"failed: {', '.join(failed)}" if failed else f"passed: {', '.join(parts)}")
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
