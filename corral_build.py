"""Builds corral: setuptools, with the engines compiled into the wheel by mypyc.

A wheel carries the .py files and, where a C compiler is, the compiled modules beside them, which Python prefers.
Without one, or with CORRAL_PURE=1, it is a wheel of pure Python: the same code, slower. An editable install compiles
only the small module in C: the Python that is edited is what runs, and developing needs no compiler.

These are the hooks of pyproject.toml's `build-backend` (PEP 517); what they add to setuptools' own is what a compiled
wheel needs while it is built. `setup.py` asks here for the modules.
"""

import itertools
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any

from setuptools import Extension, build_meta
from setuptools.build_meta import (  # noqa: F401  (hooks passed on as they are)
    build_editable,
    build_sdist,
    build_wheel,
    get_requires_for_build_editable,
    get_requires_for_build_sdist,
    prepare_metadata_for_build_editable,
    prepare_metadata_for_build_wheel,
)
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

# What runs for each lock, for each request of a mount, and for each message between nodes. Three kinds of modules stay
# as they are: messages, because msgspec is C already, and mypyc drops the arguments of such classes; what runs seldom;
# and classes for which tests pass in others, because compiled code takes no stand-in. mypyc makes a list of each
# generator expression, so none in these modules may be endless. It also checks each type that mypy has narrowed, so a
# function must not read an attribute again after a call that may have changed it to or from None. After an `await`,
# the current exception may be that of another task, so a handler raises its error by name, and no `finally` may wait.
COMPILED = (
    "corral/base/engine.py",
    "corral/base/hitters.py",
    "corral/base/latency.py",
    "corral/comm/actions.py",
    "corral/comm/dialer.py",
    "corral/comm/engine.py",
    "corral/comm/gate.py",
    "corral/comm/seal.py",
    "corral/comm/session.py",
    "corral/comm/shared.py",
    "corral/dlm/deadlocks.py",
    "corral/dlm/engine.py",
    "corral/dlm/events.py",
    "corral/dlm/extent.py",
    "corral/dlm/extentindex.py",
    "corral/dlm/master.py",
    "corral/dlm/modes.py",
    "corral/dlm/operations.py",
    "corral/dlm/orphans.py",
    "corral/dlm/queries.py",
    "corral/dlm/recovery.py",
    "corral/dlm/requests.py",
    "corral/dlm/resource.py",
    "corral/dlm/solo.py",
    "corral/dlm/space.py",
    "corral/dlm/tables.py",
    "corral/dlm/usage.py",
    "corral/dlm/waits.py",
    "corral/driver.py",
    "corral/fuse/coherence/applied.py",
    "corral/fuse/device.py",
    "corral/fuse/direct/control.py",
    "corral/fuse/direct/loop.py",
    "corral/fuse/direct/table.py",
    "corral/fuse/direct/upkeep.py",
    "corral/fuse/heldreplies.py",
    "corral/fuse/intake.py",
    "corral/fuse/restart/ledger.py",
    "corral/fuse/operations.py",
    "corral/fuse/protocol.py",
    "corral/fuse/direct/pump.py",
    "corral/fuse/replies.py",
    "corral/fuse/requests.py",
    "corral/fuse/session.py",
    "corral/fuse/restart/stakes.py",
    "corral/fuse/statistics.py",
    "corral/fuse/window.py",
    "corral/fuse/xattrs.py",
    "corral/gfs/space/allocation.py",
    "corral/gfs/space/aside.py",
    "corral/gfs/locking/changes.py",
    "corral/gfs/durability.py",
    "corral/gfs/space/commits.py",
    "corral/gfs/space/creation.py",
    "corral/gfs/cache/closedtrees.py",
    "corral/gfs/cache/data.py",
    "corral/gfs/demotion.py",
    "corral/gfs/disk/device.py",
    "corral/gfs/disk/directory.py",
    "corral/gfs/disk/dirents.py",
    "corral/gfs/disk/extent.py",
    "corral/gfs/disk/extentmap.py",
    "corral/gfs/disk/extentnode.py",
    "corral/gfs/disk/family.py",
    "corral/gfs/disk/format.py",
    "corral/gfs/cache/inode.py",
    "corral/gfs/disk/meta.py",
    "corral/gfs/cache/quota.py",
    "corral/gfs/disk/rgrp.py",
    "corral/gfs/disk/xattrs.py",
    "corral/gfs/space/families.py",
    "corral/gfs/space/fullgroups.py",
    "corral/gfs/cache/grants.py",
    "corral/gfs/cache/groups.py",
    "corral/gfs/ops/glimpses.py",
    "corral/locks/handles.py",
    "corral/gfs/cache/handovers.py",
    "corral/gfs/cache/inodetable.py",
    "corral/gfs/journal/journal.py",
    "corral/gfs/journal/known.py",
    "corral/gfs/journal/logblocks.py",
    "corral/gfs/journal/ordered.py",
    "corral/gfs/journal/ring.py",
    "corral/gfs/journal/sector.py",
    "corral/gfs/journal/undo.py",
    "corral/gfs/cache/kernel/caches.py",
    "corral/gfs/cache/kernel/filled.py",
    "corral/gfs/cache/kernel/keptnames.py",
    "corral/gfs/ops/kernel/lingering.py",
    "corral/gfs/ops/kernel/lockedreads.py",
    "corral/gfs/cache/kernel/outdated.py",
    "corral/gfs/ops/kernel/retries.py",
    "corral/gfs/ops/kernel/sizedreads.py",
    "corral/gfs/cache/kernel/sweep.py",
    "corral/gfs/cache/kernel/view.py",
    "corral/gfs/locking/glock.py",
    "corral/gfs/locking/glocks.py",
    "corral/gfs/filelocks/asking.py",
    "corral/gfs/filelocks/filelocks.py",
    "corral/gfs/filelocks/locktable.py",
    "corral/gfs/filelocks/marks.py",
    "corral/gfs/filelocks/mirror.py",
    "corral/gfs/locking/ranges.py",
    "corral/gfs/filelocks/recordlocks.py",
    "corral/gfs/cache/values.py",
    "corral/gfs/space/noblocks.py",
    "corral/gfs/ops/clones.py",
    "corral/gfs/ops/content.py",
    "corral/gfs/ops/copies.py",
    "corral/gfs/ops/differences.py",
    "corral/gfs/ops/direct.py",
    "corral/gfs/ops/holes.py",
    "corral/gfs/cache/kernel/readpages.py",
    "corral/gfs/ops/files.py",
    "corral/gfs/ops/freeing.py",
    "corral/gfs/ops/handles.py",
    "corral/gfs/ops/listing.py",
    "corral/gfs/ops/names.py",
    "corral/gfs/ops/parking.py",
    "corral/gfs/ops/prefetch.py",
    "corral/gfs/ops/reading.py",
    "corral/gfs/ops/references.py",
    "corral/gfs/ops/releases.py",
    "corral/gfs/ops/renames.py",
    "corral/gfs/ops/reserve.py",
    "corral/gfs/ops/sharing.py",
    "corral/gfs/ops/thin.py",
    "corral/gfs/ops/xattrs.py",
    "corral/gfs/locking/yielding.py",
    "corral/gfs/space/placement.py",
    "corral/gfs/ops/protection.py",
    "corral/port/switch.py",
    "corral/client/ports/outbox.py",
    "corral/gfs/space/quota/admission.py",
    "corral/gfs/space/quota/table.py",
    "corral/gfs/space/quota/tickets.py",
    "corral/gfs/cache/dirtylimit.py",
    "corral/gfs/tools/fsck/blocks.py",
    "corral/gfs/tools/fsck/claims.py",
    "corral/gfs/tools/fsck/names.py",
    "corral/gfs/tools/fsck/parts.py",
    "corral/gfs/tools/fsck/survey.py",
    "corral/gfs/tools/fsck/walk.py",
    "corral/gfs/space/totals.py",
    "corral/gfs/locking/ioqueue.py",
    "corral/gfs/volume.py",
    "corral/group/change.py",
    "corral/group/decisions.py",
    "corral/group/delivery.py",
    "corral/group/engine.py",
    "corral/group/events.py",
    "corral/group/order.py",
    "corral/group/senders.py",
    "corral/group/sequencer.py",
    "corral/group/table.py",
    "corral/ipc/end.py",
    "corral/ipc/page.py",
    "corral/locks/arguments.py",
    "corral/locks/local.py",
    "corral/locks/owners.py",
    "corral/locks/space.py",
    "corral/node/groups/caller.py",
    "corral/node/groups/service.py",
    "corral/participant/comm.py",
    "corral/participant/lockspace.py",
    "corral/participant/participant.py",
    "corral/real/disk/aio.py",
    "corral/real/disk/device.py",
    "corral/real/polling.py",
    "corral/real/net/stream.py",
    "corral/real/net/tls.py",
    "corral/real/turn.py",
    "corral/real/workers.py",
    "corral/wire/codec.py",
)

# The direct threads are the only module in C. A mount works without them. They are optional, because they also need the
# headers of Linux 4.14 or newer.
IN_C = Extension("corral.fuse.direct._threads", ["src/corral/fuse/direct/_threads.c"], optional=True)

# mypyc checks types before it compiles. The compiled modules import msgspec alone; no other library is needed for that.
COMPILER = ["mypy>=2.5", "msgspec>=0.23"]
# mypy follows the imports into the rest of corral, whose libraries a build environment lacks. It is also less strict
# than `make types`, because a newer mypy may find more, which is no reason to build nothing.
MYPY_OPTIONS = ["--config-file=", "--ignore-missing-imports", "--follow-imports=silent"]
# With -fno-plt, a call into Python needs no stub. The analyses for -Wall would take a third of the time for the
# generated code. Distributions set -Werror=format-security, which needs -Wformat.
C_OPTIONS = ["-fno-plt", "-Wno-all", "-Wformat"]
JOINED_BYTES_MAX = 3 << 20  # The memory of the C compiler grows with its file, and the largest module is about so long.
STUB_BYTES_MAX = 64 << 10  # Each compiled module has a short file that only loads the common library.

# A wheel carries these files, so that an installed corral can compile itself for other machines.
RECIPE = ("pyproject.toml", "setup.py", "corral_build.py", "MANIFEST.in", "README.md", "LICENSE")


def get_requires_for_build_wheel(config_settings: Any = None) -> list[str]:
    required: list[str] = build_meta.get_requires_for_build_wheel(config_settings)
    return required + (COMPILER if may_compile() else [])


def extensions(arguments: list[str]) -> list[Extension]:
    """Returns the modules that `setup.py` compiles for these arguments."""
    if "editable_wheel" in arguments:
        for earlier in Path(IN_C.sources[0]).parent.glob("_*.so"):
            earlier.unlink()  # It would stay in use if this build made none.
        return [IN_C] if may_compile() else []
    return [*compiled("src"), IN_C] if "bdist_wheel" in arguments and may_compile() else []


def manual(arguments: list[str]) -> list[tuple[str, list[str]]]:
    """Returns the pages that a wheel installs below its prefix, because the messages of corral name them."""
    pages = [path for path in sorted(Path("docs").rglob("*")) if path.suffix in (".md", ".png", ".svg")]
    pages += Path().glob("CHANGELOG.md")
    return [(str("share/doc/corral" / path.parent), [str(path)]) for path in pages if "bdist_wheel" in arguments]


class BuildModules(build_py):
    """Adds the files of RECIPE to the package."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            place = Path(self.build_lib, "corral/deploy/recipe")
            place.mkdir(parents=True)
            for name in RECIPE:
                shutil.copyfile(name, place / name)


class BuildExtensions(build_ext):
    """Compiles several modules, and several C files of one module, at the same time."""

    def build_extensions(self) -> None:
        self.parallel = min(os.cpu_count() or 1, 8)  # A host with many processors has guests too.
        compile_all, done = self.compiler.compile, itertools.count(1)
        sizes = {source: os.path.getsize(source) for each in self.extensions for source in each.sources}
        large = [source for source, size in sizes.items() if size > STUB_BYTES_MAX]

        def compile_one(source: str, options: dict[str, Any]) -> list[str]:
            files: list[str] = compile_all([source], **options)
            if source in large:  # `corral init` shows such lines to the operator.
                sys.stderr.write(f"progress: compile corral, {next(done)} of {len(large)} files of C\n")
            return files

        def compile_each(sources: list[str], **options: Any) -> list[str]:
            with ThreadPool(self.parallel) as pool:
                built = pool.map(lambda source: compile_one(source, options), sources, chunksize=1)
            return [file for files in built for file in files]

        self.compiler.compile = compile_each
        super().build_extensions()


def compiled(source: str, *more: str) -> list[Extension]:
    """The compiled modules below the directory `source`, and `more` files."""
    from mypyc.build import include_dir, mypycify

    files = [f"{source}/{module}" for module in COMPILED]
    # A higher level makes larger code, which is slower where a request finds it outside the processor's caches.
    level = "0" if "-O0" in os.environ.get("CFLAGS", "").split() else "1"  # Debian's option `noopt` sets that flag.
    found: list[Extension] = mypycify([*MYPY_OPTIONS, *files, *more], opt_level=level, debug_level="0", multi_file=True)
    _throw_one_argument(Path("build/misc_ops.c"))
    # pip installs mypyc at a new path for each build. With that path in it, ccache would recognize no source.
    headers = shutil.copytree(include_dir(), "build/runtime", dirs_exist_ok=True, copy_function=shutil.copyfile)
    for extension in found:
        extension.include_dirs = [headers if each == include_dir() else each for each in extension.include_dirs]
        extension.sources = _joined(extension.sources)
        extension.extra_compile_args = [*extension.extra_compile_args, *C_OPTIONS]
    return found


def _throw_one_argument(runtime: Path) -> None:
    """Makes a copy of mypyc's runtime call `throw(value)` in place of `throw(type, value, traceback)`, of which Python
    warns since 3.12. In a program that treats warnings as errors, that warning would replace each cancellation. The
    tests of the wheel are such a program."""
    runtime.write_bytes(runtime.read_bytes().replace(b"(_m, type, value, traceback, NULL)", b"(_m, value, NULL)"))


def _joined(sources: list[str]) -> list[str]:
    """Joins the C files that mypyc has generated into fewer ones, and returns the new list of sources. Each of them
    includes the declarations of all modules, and to read those takes longer than to compile a small module."""
    generated = [each for each in sources if Path(each).name.startswith("__native_")]
    texts: list[bytes] = []
    for text in (Path(each).read_bytes() for each in generated):
        if texts and len(texts[-1]) + len(text) <= JOINED_BYTES_MAX:
            texts[-1] += b"\n" + text
        else:
            texts.append(text)
    joined = [f"build/joined{number}.c" for number in range(len(texts))]
    for path, text in zip(joined, texts, strict=True):
        Path(path).write_bytes(text)
    return [*joined, *(each for each in sources if each not in generated)]


def may_compile() -> bool:
    """Unless that is not wanted (CORRAL_PURE=1) or there is no C compiler that finds Python's headers."""
    if os.environ.get("CORRAL_PURE", "0") not in ("", "0"):
        return False
    command = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()
    with tempfile.TemporaryDirectory() as directory:
        program = Path(directory) / "probe.c"
        program.write_text("#include <Python.h>\n")
        include = f"-I{sysconfig.get_path('include')}"
        try:
            done = subprocess.run([*command, include, "-c", str(program), "-o", f"{program}.o"], capture_output=True)
        except OSError:
            return _pure(f"{command[0]} is not there")
    return done.returncode == 0 or _pure(f"{command[0]} does not find Python.h")


def _pure(reason: str) -> bool:
    sys.stderr.write(f"corral is built in pure Python: {reason}\n")
    return False
