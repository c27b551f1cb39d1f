"""Builds the modules in C for their tests."""

import importlib.util
import os
import shutil
import subprocess
import sysconfig
from pathlib import Path

import pytest

import corral

SOURCES = Path(__file__).parents[3] / "src/corral/fuse/direct"
SANITIZER = "CORRAL_TEST_SANITIZER"


def module_in_c(name, directory):
    """Returns the module of a compiled wheel. Elsewhere it compiles that module, and accepts no warning."""
    if corral.compiled():
        return importlib.import_module(f"corral.fuse.direct.{name}")
    headers = Path(sysconfig.get_path("include"))
    if shutil.which("cc") is None or not (headers / "Python.h").exists():
        pytest.skip("there is no C compiler, or no Python.h")
    options = ["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", f"-I{headers}"]
    if SANITIZER in os.environ:
        options += [f"-fsanitize={os.environ[SANITIZER]}", "-fno-sanitize-recover=all", "-g"]
    library = directory / f"{name}.so"
    locked_page = ["-Wl,--wrap=write", Path(__file__).with_name("locked_page.c")]
    subprocess.run(["cc", *options, *locked_page, SOURCES / f"{name}.c", "-o", library], check=True)
    return importlib.util.module_from_spec(importlib.util.spec_from_file_location(name, library))
