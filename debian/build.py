"""`make deb`: builds the Debian package of the working tree, for the release of Debian on this machine.

    python debian/build.py DIRECTORY [--wheel]      DIRECTORY receives the package, and the wheel from which it is made

dpkg-buildpackage writes into the tree and beside it, so it gets a copy.
"""

import platform
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[1]
CHANGELOG = """\
corral ({version}) {release}; urgency=medium

  * corral {upstream}. The file changelog.gz has the changes.

 -- {maintainer}  {date}
"""


def git(*arguments: str) -> str:
    done = subprocess.run(["git", "-C", str(ROOT), *arguments], stdout=subprocess.PIPE, text=True, check=True)
    return done.stdout.strip()


def changelog() -> str:
    """A package from a later commit has a higher version, and so has one for a later release of Debian. A development
    version comes before its release, which Debian writes with a tilde."""
    upstream = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
    system = platform.freedesktop_os_release()
    day = git("log", "-1", "--format=%cd", "--date=format-local:%Y%m%d.%H%M%S")
    control = (ROOT / "debian/control").read_text()
    return CHANGELOG.format(
        version=f"{upstream.replace('.dev', '~dev')}-{day}+{system['ID']}{system.get('VERSION_ID', '')}",
        release=system.get("VERSION_CODENAME", "unstable"),
        upstream=upstream,
        maintainer=control.partition("Maintainer: ")[2].partition("\n")[0],
        date=git("log", "-1", "--format=%cD"),
    )


def build(directory: Path) -> Path:
    tree = directory / "corral"
    for name in git("ls-files", "--cached", "--others", "--exclude-standard").splitlines():
        if (ROOT / name).exists():
            (tree / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, tree / name, follow_symlinks=False)
    (tree / "debian/changelog").write_text(changelog())
    subprocess.run(["dpkg-buildpackage", "--build=binary", "--no-sign"], cwd=tree, check=True)
    (package,) = directory.glob("corral_*.deb")
    return package


def main(directory: Path, *, with_wheel: bool) -> None:
    if shutil.which("dpkg-buildpackage") is None:
        sys.exit("dpkg-buildpackage is missing. Install it and what the package needs: sudo apt-get build-dep .")
    with tempfile.TemporaryDirectory(prefix="corral-deb-") as workplace:
        try:
            package = build(Path(workplace))
        except subprocess.CalledProcessError as error:
            sys.exit(f"{error.cmd[0]} ended with {error.returncode}. Missing packages? Try: sudo apt-get build-dep .")
        directory.mkdir(exist_ok=True)
        shutil.move(package, directory / package.name)
        if with_wheel:
            (wheel,) = Path(workplace).glob("corral/debian/wheel/*.whl")
            shutil.move(wheel, directory / wheel.name)
    print(f"install it with: sudo apt install {(directory / package.name).resolve()}")


if __name__ == "__main__":
    main(Path(sys.argv[1]), with_wheel="--wheel" in sys.argv[2:])
