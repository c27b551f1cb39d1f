"""The choice of a tree for the hosts, and its refusals. tests/installed/test_tree.py has the real builds."""

import os
import platform
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import msgspec
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from corral.base.errors import ClusterError, ConfigurationError
from corral.deploy import trees
from corral.deploy.adapters.shell import Failed, Here
from corral.deploy.trees import Host, Manifest, Wishes, elf, inputs, interpreter, manifest, provision
from tests.support import pins

MACHINE = platform.machine()
USUAL = Manifest("1.0", "0" * 32, "3.15.1", MACHINE, "2.34", "9.0.0", (), is_compiled=True)
needs_gcc = pytest.mark.skipif(not shutil.which("gcc"), reason="needs gcc")


def host(name="alpha", glibc="2.36", libvirt="9.0.0", headers="", *, gcc=False, machine=MACHINE):
    return Host(Here(name), machine, glibc, libvirt, headers, gcc)


def unpacked(place, **changes):
    described = msgspec.structs.replace(USUAL, **changes)
    (place / manifest.LIBRARY).mkdir(parents=True, exist_ok=True)
    (place / "tree.json").write_bytes(msgspec.json.encode(described))
    return described


def packed(place, **changes):
    return manifest.pack(place, unpacked(place, **changes), place)


@pytest.mark.parametrize("kind", pins.requirements())
def test_the_lock_file_meets_pyproject(kind):
    """Run `make pins` if this fails."""
    versions = dict(each.split("==") for each in inputs.pinned(kind))
    for wanted in map(Requirement, pins.requirements()[kind]):
        if wanted.marker is None or wanted.marker.evaluate():
            assert versions[canonicalize_name(wanted.name)] in wanted.specifier


def test_this_machine_describes_itself():
    found = trees.look(Here())
    assert (found.machine, found.glibc) == (MACHINE, os.confstr("CS_GNU_LIBC_VERSION").split()[1])
    assert found.has_compiler == bool(shutil.which("gcc"))
    assert found.headers in ("", found.libvirt)  # The first comes from pkg-config, and the second from a file's name.


@pytest.mark.parametrize(
    ("other", "cause"),
    [
        (host(glibc="2.34"), ""),
        (host(glibc="2.4"), "it needs glibc 2.34, and alpha has 2.4"),
        (host(glibc=""), "it needs glibc 2.34, and alpha has another C library"),
        (host(machine="s390x"), f"it is for {MACHINE}, and alpha is s390x"),
    ],
)
def test_a_given_file_is_refused_for_a_host_on_which_it_cannot_run(tmp_path, other, cause):
    assert trees.obstacle(USUAL, other) == cause
    wishes = Wishes(file=packed(tmp_path))
    if cause:
        with pytest.raises(ConfigurationError, match=cause):
            trees.provide([other], wishes, tmp_path, pytest.fail)
    else:
        assert trees.provide([other, host()], wishes, tmp_path, pytest.fail) == [wishes.file] * 2


@pytest.mark.parametrize(
    ("binding", "libvirt", "cause"),
    [
        (None, "", ""),
        ("9.0.0", "", ""),
        ("9.0.0", "10.0.0", ""),
        (None, "9.0.0", "without the headers"),
        ("10.0.0", "9.10.0", "against libvirt 10.0.0, and alpha has 9.10.0"),
    ],
)
def test_a_host_whose_libvirt_has_no_binding_is_named(tmp_path, binding, libvirt, cause):
    told = []
    trees.provide([host(libvirt=libvirt)], Wishes(file=packed(tmp_path, libvirt=binding)), tmp_path, told.append)
    assert [cause in line and "libvirt-dev" in line for line in told] == [True] * bool(cause)


def test_a_given_file_takes_no_other_wishes_and_no_hosts_of_two_kinds(tmp_path):
    file = packed(tmp_path, packages=("one",))
    assert trees.provide([host()], Wishes(None, ("one",), file), tmp_path, pytest.fail) == [file]
    for wishes in (Wishes(None, ("two",), file), Wishes(Path(sys.executable), (), file)):
        with pytest.raises(ConfigurationError, match="is finished"):
            trees.provide([host()], wishes, tmp_path, pytest.fail)
    with pytest.raises(ConfigurationError, match="beta is s390x; name only the hosts of one kind"):
        trees.provide([host(), host("beta", machine="s390x")], Wishes(), tmp_path, pytest.fail)


def test_each_damage_of_a_file_is_found(tmp_path):
    (tmp_path / "bin").mkdir()
    (tmp_path / "bin/python3").write_bytes(os.urandom(100_000))
    content = (file := packed(tmp_path)).read_bytes()
    assert trees.manifest_of(file) == USUAL
    flipped = content[:90_000] + bytes([content[90_000] ^ 1]) + content[90_001:]
    for damaged in (b"", b"text", content[:50], content[:-1], flipped):
        file.write_bytes(damaged)
        with pytest.raises(ConfigurationError, match="is damaged"):
            trees.manifest_of(file)
        with pytest.raises(ConfigurationError, match="is damaged"):
            trees.provide([host()], Wishes(file=file), tmp_path, pytest.fail)
    assert trees.manifest_of(file, is_checked=True) == USUAL
    with tarfile.open(file, "w:gz") as archive:
        archive.add(tmp_path / "bin", "bin")
    with pytest.raises(ConfigurationError, match="is not a tree"):
        trees.manifest_of(file)


def test_a_file_has_the_former_path_of_the_hook_and_nothing_else_of_a_former_python(tmp_path):
    for place in (f"{manifest.LIBRARY}/{manifest.HOOK}", "lib/python3.11/old.py", "bin/python3.11"):
        (path := tmp_path / "tree" / place).parent.mkdir(parents=True, exist_ok=True)
        path.write_text(place)
    shutil.unpack_archive(packed(tmp_path / "tree"), copy := tmp_path / "copy", filter="data")
    assert (copy / "lib/python3.11" / manifest.HOOK).read_text() == f"{manifest.LIBRARY}/{manifest.HOOK}"
    assert not [*copy.glob("bin/*"), *copy.rglob("old.py")]


class Bench:
    """Runs the search, with a build that only notes its machine. A tree needs the C library of its builder."""

    def __init__(self, directory, patch):
        self.directory, self.here, self.builds, self.broken = directory, host("this machine"), [], set()
        patch.delenv("CORRAL_PURE", raising=False)
        patch.setenv("XDG_CACHE_HOME", str(directory / "cache"))
        patch.setattr(provision, "look", lambda _: self.here)
        patch.setattr(provision, "compiled", bool)
        patch.setattr(provision.Search, "_build", lambda *arguments: self._build(*arguments))
        patch.setattr(inputs, "sources", dict)
        python = type("Python", (), {"machine": MACHINE, "glibc": "2.17", "digest": str})
        patch.setattr(interpreter, "Interpreter", lambda *_: python)

    def _build(self, _, builder, wanted, *rest):
        self.builds.append(builder.shell.name)
        if builder.shell.name in self.broken:
            raise Failed(f"{builder.shell.name}: no room")
        described = msgspec.structs.asdict(wanted) | {"glibc": builder.glibc}
        return packed(self.directory / f"build{len(self.builds)}", **described)

    def provide(self, *hosts):
        self.told, self.builds = [], []
        return trees.manifest_of(trees.provide(hosts, Wishes(), self.directory, self.told.append)[0])


@pytest.fixture
def bench(tmp_path, monkeypatch):
    return Bench(tmp_path, monkeypatch)


def test_this_machine_builds_once(bench):
    bench.here = host("this machine", headers="9.0.0", gcc=True)
    for builds in (["this machine"], []):
        made = bench.provide(host(headers="9.0.0", gcc=True))
        assert (made.is_compiled, made.libvirt, bench.builds, bench.told) == (True, "9.0.0", builds, [])


@pytest.mark.parametrize(
    "here",
    [
        host("this machine"),
        host("this machine", gcc=True),
        host("this machine", headers="11.3.0", gcc=True),
        host("this machine", headers="9.0.0", gcc=True, machine="s390x"),
    ],
)
def test_the_host_with_the_oldest_libvirt_builds_if_this_machine_would_give_less(bench, here):
    bench.here = here
    made = bench.provide(host("new", libvirt="10.0.0", headers="10.0.0", gcc=True), host(headers="9.0.0", gcc=True))
    assert (made.is_compiled, made.libvirt, bench.builds, bench.told) == (True, "9.0.0", ["alpha"], [])


def test_a_host_builds_if_the_tree_of_this_machine_needs_a_newer_glibc(bench):
    bench.here = host("this machine", "2.41", gcc=True)
    for builds in (["this machine", "old"], []):
        made = bench.provide(host(libvirt="", gcc=True), host("old", "2.34", "", gcc=True))
        assert (made.glibc, bench.builds) == ("2.34", builds)


def test_a_tree_without_engines_and_binding_is_replaced_when_a_host_gets_a_compiler(bench):
    made = bench.provide(host())
    assert (made.is_compiled, made.libvirt) == (False, None)
    assert ["is pure Python" in bench.told[0], "cannot protect the guests of alpha" in bench.told[1]] == [True, True]
    made = bench.provide(host(headers="9.0.0", gcc=True))
    assert (made.is_compiled, made.libvirt, bench.builds) == (True, "9.0.0", ["alpha"])


def test_a_failed_build_gives_no_lesser_tree(bench):
    bench.broken = {"alpha", "beta"}
    with pytest.raises(ClusterError, match=r"^alpha: no room$"):
        bench.provide(host(gcc=True), host("beta", gcc=True))
    assert bench.builds == ["alpha"]


def test_a_host_builds_after_a_failure_on_this_machine(bench):
    bench.here, bench.broken = host("this machine", gcc=True), {"this machine"}
    assert bench.provide(host(libvirt="", gcc=True)).is_compiled
    assert (bench.builds, bench.told) == (["this machine", "alpha"], ["warning: this machine: no room"])


def test_the_running_tree_serves_unless_a_build_gives_more(bench, tmp_path, monkeypatch):
    running = unpacked(tmp_path / "running", libvirt=None)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / "running"))
    assert (bench.provide(host(libvirt="", gcc=True)), bench.builds) == (running, [])
    assert bench.provide(host(headers="9.0.0", gcc=True)).libvirt == "9.0.0"


def compile_library(file, *options, source="int f(void) { return 1; }"):
    file.parent.mkdir(parents=True, exist_ok=True)
    command = ["gcc", "-shared", "-fPIC", "-xc", "-", "-xnone", "-o", file, "-Wl,--no-as-needed", *options]
    subprocess.run(command, input=source, text=True, check=True)
    return file


@needs_gcc
def test_a_library_loses_the_directories_of_its_builder(tmp_path):
    source = 'const char *const paths[] = {"", "/opt/conda/ssl/cert.pem", "/x/opt/conda/"};'
    file = compile_library(tmp_path / "a.so", "-g", "-lm", "-Wl,-rpath,/opt/other/lib", source=source)
    binary = elf.Elf(file)
    assert (binary.machine, binary.has_debug_symbols, binary.needed[0]) == (MACHINE, True, "libm.so.6")
    binary.forget_directories()
    binary.rename({"libm.so.6": "ownm.so.6"})
    binary.move_paths("/opt/conda/", "/usr/")
    file.write_bytes(binary.content)
    shown = subprocess.check_output(["readelf", "--dynamic", "--string-dump=.rodata", file], text=True)
    assert all(each in shown for each in ("[ownm.so.6]", " /usr/ssl/cert.pem\n", "/x/opt/conda/", "(SYMTAB)"))
    assert "PATH" not in shown


@needs_gcc
def test_a_python_is_refused_with_the_name_of_one_that_fits(tmp_path):
    def refusal(program):
        with pytest.raises(ConfigurationError, match=f"uv python install cpython-3.15-linux-{MACHINE}-gnu") as raised:
            trees.provide([host(glibc="2.1")], Wishes(program), tmp_path, pytest.fail)
        return str(raised.value)

    program = (prefix := tmp_path / "python") / interpreter.PROGRAM
    assert "not an installation of Python 3.15" in refusal(program)
    assert "it belongs to the system" in refusal(Path("/usr/bin/python3.15"))
    library = compile_library(tmp_path / "libssl.so.3", "-Wl,-soname,libssl.so.3")
    compile_library(program, source="int puts(const char *); int f(void) { return puts(0); }")
    compile_library(prefix / manifest.LIBRARY / "lib-dynload/_ssl.so", library)
    (prefix / manifest.LIBRARY / "os.py").touch()
    assert "it needs libssl.so.3 of the system" in refusal(program)
    shutil.copy(library, prefix / "lib")
    assert "it lacks its headers or its pip" in refusal(program)
    for name in (f"{interpreter.INCLUDE}/Python.h", f"{manifest.LIBRARY}/ensurepip/_bundled/pip-26.whl"):
        (prefix / name).parent.mkdir(parents=True)
        (prefix / name).touch()
    assert "and alpha has 2.1" in refusal(program)
