"""Corral and its libraries as wheels, which a machine without internet and package index can install.

Machines like this one get what runs here: each installed package becomes a wheel again, without a network. For another
version of Python, another processor or an older C library, `pip download` fetches the libraries on this machine, with
its settings, such as the mirror of a company. builds.py compiles corral itself.
"""

import base64
import hashlib
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from collections.abc import Iterable, Mapping, Sequence
from importlib import metadata
from importlib.util import find_spec
from pathlib import Path
from typing import Final, NamedTuple, final

import corral
from corral.base.errors import ClusterError

EXTRAS: Final = ("metrics", "web")
# A build needs these files of a checkout beside the package. corral_build.py copies them into this folder of a wheel.
RECIPE: Final = "deploy/recipe"
RECIPE_FILES: Final = ("pyproject.toml", "setup.py", "corral_build.py", "MANIFEST.in", "README.md", "LICENSE")
DOWNLOAD_SECONDS: Final = 600
# pip writes these when it installs a wheel.
WRITTEN: Final = ("RECORD", "INSTALLER", "REQUESTED", "direct_url.json")


class Platform(NamedTuple):
    python: tuple[int, int]
    machine: str
    libc: str  # its version, such as 2.36

    def takes_from(self, other: "Platform") -> bool:
        """Returns whether compiled packages of the other platform run on this platform."""
        same = (self.python, self.machine) == (other.python, other.machine)
        return same and numbers(self.libc) >= numbers(other.libc)

    def age(self) -> tuple[list[int], "Platform"]:
        """Returns a key that sorts platforms with an older C library first."""
        return numbers(self.libc), self


def numbers(version: str) -> list[int]:
    return [int(part) for part in re.findall(r"\d+", version)]


def here() -> Platform:
    return Platform(sys.version_info[:2], platform.machine(), platform.libc_ver()[1])


def libraries(target: Platform) -> list[str]:
    """Returns the requirements of corral on a host."""
    pattern = r"([^;]+)(?:; extra == .(\w+).|; python_version < .3\.(\d+).)?"
    found = [match for text in metadata.requires("corral") or () if (match := re.fullmatch(pattern, text))]
    found = [each for each in found if not each[3] or target.python < (3, int(each[3]))]
    # pip judges the conditions of a library by the Python that downloads it, and only earlier ones need this name.
    return [*(each[1] for each in found if each[2] in (None, *EXTRAS)), "typing-extensions"]


def collect(target: Platform, wanted: Sequence[str], directory: Path, *, all_of_them: bool = False) -> None:
    """Writes the wheels of these requirements, and of all that they need, for a platform. A package that is not
    installed here is left out, unless `all_of_them` is set. Raises ClusterError."""
    found = _installed(wanted) if target.takes_from(here()) else None
    if found is None or (all_of_them and not set(map(_name, wanted)) <= set(found)):
        _download(target, wanted, directory)
    else:
        for distribution in found.values():
            Wheel(distribution).write(directory)


def bundle(files: Mapping[str, Path], archive: Path) -> None:
    """Writes an archive that has these files under these names."""
    with tarfile.open(archive, "w", dereference=True) as tar:
        for name, path in files.items():
            tar.add(path, name)


def sources() -> dict[str, Path]:
    """Returns the files of the running corral by their names in a checkout, without compiled modules."""
    package = Path(corral.__file__).parent
    recipe = package / RECIPE if (package / RECIPE).exists() else package.parents[1]
    paths = (path for path in sorted(package.rglob("*")) if path.is_file() and path.suffix not in (".pyc", ".so"))
    found = {f"src/corral/{path.relative_to(package)}": path for path in paths if path.parent != recipe}
    return found | {name: recipe / name for name in RECIPE_FILES if (recipe / name).exists()}


def _name(requirement: str) -> str:
    return re.sub(r"[-_.]+", "-", re.split(r"[^\w.-]", requirement)[0]).lower()


def _installed(wanted: Sequence[str]) -> dict[str, metadata.Distribution] | None:
    """Returns these packages and all that they need, as installed here. It returns None if one was not installed from a
    wheel, as the packages of a Linux distribution."""
    found: dict[str, metadata.Distribution] = {}
    requirements = list(wanted)
    while requirements:
        if (name := _name(requirements.pop())) in found:
            continue
        try:
            distribution = metadata.distribution(name)
        except metadata.PackageNotFoundError:
            continue  # It is optional, or only other platforms need it.
        if distribution.files is None or distribution.read_text("WHEEL") is None:
            return None
        found[name] = distribution
        requirements += [text for text in distribution.requires or () if not re.search(r";.*\bextra\b", text)]
    return found


def _pip() -> list[str]:
    """Returns the command of pip. The Debian package of corral has none, and neither has an installation by uv."""
    if find_spec("pip") is not None:
        return [sys.executable, "-m", "pip"]
    if program := shutil.which("pip3") or shutil.which("pip"):
        return [program]
    raise ClusterError(
        "the nodes need libraries for their own system, and this machine has no pip to download them. Install it (apt "
        "install python3-pip), or install corral on the nodes first (docs/install/packages.md)"
    )


def _download(target: Platform, wanted: Sequence[str], directory: Path) -> None:
    major, minor = numbers(target.libc)[:2] if target.libc else (2, 17)
    platforms = [f"manylinux_{major}_{older}_{target.machine}" for older in range(minor, 4, -1)]
    python = ".".join(map(str, target.python))
    command = [
        *_pip(), "download", "--quiet", "--disable-pip-version-check", "--dest", str(directory),
        "--only-binary=:all:", "--python-version", python,
        *(f"--platform={name}" for name in (*platforms, f"manylinux2014_{target.machine}")), *wanted,
    ]  # fmt: skip
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=DOWNLOAD_SECONDS, check=False)
        error = "" if done.returncode == 0 else (done.stderr.strip().splitlines() or ["pip failed"])[-1]
    except (OSError, subprocess.TimeoutExpired) as failure:
        error = str(failure)
    if error:
        raise ClusterError(
            f"the libraries for Python {python} on {target.machine} cannot be downloaded: {error}. Set pip's index for "
            "this machine, or run this command on a machine with the same system as the nodes, or install corral on "
            "the nodes first (docs/install/packages.md)"
        )


@final
class Wheel:
    """The wheel from which a package was installed here. `pure`: without compiled modules, for every platform."""

    def __init__(self, distribution: metadata.Distribution, *, pure: bool = False) -> None:
        self._distribution = distribution
        self._description = distribution.read_text("WHEEL") or ""
        self._pure = pure
        if pure:
            self._description = re.sub(r"Tag: .*", "", self._description).strip() + "\nTag: py3-none-any\n"

    @property
    def name(self) -> str:
        """Returns the file name of the wheel with all its compatibility tags, because pip may accept only one."""
        tags = re.findall(r"^Tag: (\S+)-(\S+)-(\S+)", self._description, re.MULTILINE)
        tag = "-".join(".".join(sorted(set(part))) for part in zip(*tags, strict=True))
        project = re.sub(r"[-_.]+", "_", self._distribution.metadata["Name"])
        return f"{project}-{self._distribution.version}-{tag}.whl"

    def write(self, directory: Path) -> Path:
        """Returns the path of the new file."""
        record, information = [], ""
        # The usual level takes twice as long, and saves only a tenth of the size.
        with zipfile.ZipFile(directory / self.name, "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for name, content in self._files():
                digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).rstrip(b"=").decode()
                record.append(f"{name},sha256={digest},{len(content)}")
                archive.writestr(name, content)
                if re.fullmatch(r"[^/]+\.dist-info/METADATA", name):  # setuptools has those of other packages inside.
                    information = name.rpartition("/")[0]
            archive.writestr(f"{information}/RECORD", "\n".join([*record, f"{information}/RECORD,,", ""]))
        return directory / self.name

    def _files(self) -> Iterable[tuple[str, bytes]]:
        for file in self._distribution.files or ():
            name = str(file)
            # pip makes the programs in bin and the compiled files again. A .pth file belongs to an editable install.
            written = file.name in WRITTEN and file.parent.name.endswith(".dist-info")
            if name.startswith("..") or file.suffix in (".pyc", ".pth") or written or self._is_left_out(name):
                continue
            is_description = file.name == "WHEEL" and len(file.parts) == 2
            yield name, self._description.encode() if is_description else Path(str(file.locate())).read_bytes()
        if self._is_editable():
            for name, path in sources().items():
                yield (
                    f"corral/{RECIPE}/{name}" if name in RECIPE_FILES else name.removeprefix("src/"),
                    path.read_bytes(),
                )

    def _is_left_out(self, name: str) -> bool:
        return self._pure and name.endswith(".so")

    def _is_editable(self) -> bool:
        """Returns whether this is corral in a checkout, whose sources are not among the installed files."""
        files = map(str, self._distribution.files or ())
        return self._distribution.metadata["Name"] == "corral" and "corral/__init__.py" not in files
