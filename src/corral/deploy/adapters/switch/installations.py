"""Lists and copies the files of an installation, which is a tree or a virtual environment."""

from __future__ import annotations

import os
import re
import shutil
from pathlib import Path

from corral.deploy.adapters.switch.system import Refused, exists, read, run

MARKS = ("tree.json", "pyvenv.cfg")  # An installation is a tree or a virtual environment.
PARTS = (*MARKS, "pure-python", "include", "share", "lib64", "lib", "bin")  # Other files in the prefix stay.
COMPLETE = "corral.deploy.newtree"  # A tree has this program.


def is_installation(prefix: Path) -> bool:
    return any(exists(prefix / name) for name in MARKS)


def link_or_copy(sources: list[Path], target: Path) -> None:
    """Makes the directory `target` with these files. Links need no space, and no installer writes into a file."""
    for option in ("--link", "--reflink=auto"):
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir()
        try:
            run("cp", "--archive", option, *sources, target)
            return
        except Refused:
            if option != "--link":
                raise


def parts_of(prefix: Path, *more: str) -> list[Path]:
    return [prefix / name for name in (*PARTS, *more) if os.path.lexists(prefix / name)]


def files_of(kept: Path) -> set[str]:
    """Returns the paths that belonged to the package of a kept installation."""
    return set(read(kept / "files").decode().splitlines())


def paths_in(place: Path, beginning: str) -> list[Path]:
    return [each for each in place.iterdir() if each.name.startswith(beginning)] if exists(place) else []


def libraries_in(prefix: Path) -> list[Path]:
    """Returns the directories of Python's libraries. That of the interpreter of the installation comes first.

    The link to the interpreter of a virtual environment may be relative, so it leads nowhere in a copy."""
    named = re.search(r"(?m)^version\w* = (3\.\d+)", read(prefix / "pyvenv.cfg").decode(errors="replace"))
    own = f"python{named[1]}" if named else os.path.basename(os.path.realpath(prefix / "bin/python3"))
    found = [each for each in paths_in(prefix / "lib", "python3.") if not os.path.islink(each)]
    return sorted(found, key=lambda each: (each.name == own, len(each.name), each.name), reverse=True)


def keep_paths(old: Path, new: Path) -> None:
    """Adds the paths to the installation `new` that the running processes of `old` still use. These processes start the
    new version with their own name for the interpreter. If the version of Python changes, they also import further
    modules from their own library, and libvirt runs the hook there."""
    for each in paths_in(old / "bin", "python"):
        if not os.path.lexists(alias := new / "bin" / each.name) and "-" not in each.name:
            alias.symlink_to("python3")
    if os.path.islink(old / "lib64") and not os.path.lexists(new / "lib64"):
        (new / "lib64").symlink_to("lib")
    for each in libraries_in(new)[1:]:
        if exists(each / "site-packages/corral/__init__.py"):  # An earlier switch has kept it.
            shutil.rmtree(each)
    for each in libraries_in(old)[:1]:
        if (target := new / "lib" / each.name) not in libraries_in(new)[:1]:
            shutil.copytree(each, target, copy_function=add_file, ignore_dangling_symlinks=True, dirs_exist_ok=True)


def add_file(source: str, target: str) -> None:
    if not os.path.lexists(target):
        try:
            os.link(os.path.realpath(source), target)
        except OSError:
            shutil.copy2(source, target)
