"""`make rpm`: builds the RPM of the working tree, for the system on this machine.

    python3.11 rpm/build.py DIRECTORY [WHEEL]      DIRECTORY receives the package; a WHEEL saves the compilation

The package uses the Python in /usr/bin that has the minor version of the one which runs this program.
"""

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1].absolute()
PYTHON = f"/usr/bin/python{sys.version_info.major}.{sys.version_info.minor}"


def make_wheel(directory: Path) -> Path:
    subprocess.run([PYTHON, "-m", "venv", directory / "tools"], check=True)
    pip = [directory / "tools/bin/pip", "--quiet", "--disable-pip-version-check"]
    subprocess.run([*pip, "wheel", "--no-deps", "--wheel-dir", directory, ROOT], check=True)
    (wheel,) = directory.glob("corral-*.whl")
    return wheel


def build(directory: Path, wheel: Path) -> Path:
    """A package from a later commit has a higher release. A development version has a tilde, so it comes first."""
    date = ["git", "-C", ROOT, "log", "-1", "--format=%cd", "--date=format-local:%Y%m%d.%H%M%S"]
    macros = {
        "_topdir": directory,
        "upstream": wheel.name.split("-")[1].replace(".dev", "~dev"),
        "built": subprocess.check_output(date, text=True).strip(),
        "python": PYTHON,
        "wheel": wheel.absolute(),
        "tree": ROOT,
    }
    defined = [word for name, value in macros.items() for word in ("--define", f"{name} {value}")]
    spec = ROOT / "rpm/corral.spec"
    subprocess.run(["rpmbuild", "--quiet", "--dbpath", directory, *defined, "-bb", spec], check=True)
    (package,) = directory.glob("RPMS/*/corral-*.rpm")
    return package


def main(directory: Path, wheel: Path | None = None) -> None:
    if sys.version_info < (3, 11) or not (shutil.which("rpmbuild") and shutil.which(PYTHON)):
        sys.exit("Run `sudo dnf install rpm-build gcc python3.11-devel`, and then `make rpm PYTHON=python3.11`")
    with tempfile.TemporaryDirectory(prefix="corral-rpm-") as workplace:
        try:
            package = build(Path(workplace), wheel or make_wheel(Path(workplace)))
        except subprocess.CalledProcessError as error:
            sys.exit(f"{error.cmd[0]} has ended with {error.returncode}")
        directory.mkdir(parents=True, exist_ok=True)
        shutil.move(package, directory / package.name)
    print(f"install it with: sudo dnf install {(directory / package.name).resolve()}")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
