"""The tree that hosts get: its file, its programs in any place, its libraries, and a build on a host."""

import json
import os
import re
import shutil
import sys
import tarfile
from importlib.util import MAGIC_NUMBER, cache_from_source
from pathlib import Path

import pytest

from corral.deploy import trees
from corral.deploy.adapters.shell import Here
from corral.deploy.trees import elf, inputs, interpreter, provision
from corral.deploy.trees.manifest import LIBRARY
from tests.support import builds
from tests.support.emptydebian import SECONDS, Machine, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(SECONDS), pytest.mark.xdist_group("tree")]

NEWER_DEBIAN = "trixie"
MAPPED = "print(*{line.split()[-1] for line in open('/proc/self/maps')})"


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a tree that was renamed after its first use."""
    first = tmp_path_factory.mktemp("tree")
    run("tar", "-C", first, "-xzf", builds.tree())
    run(first / "bin/corral", "--version")
    return first.rename(first.with_name(f"the renamed {first.name}"))


def python(tree: Path, code: str) -> str:
    return run("env", "-i", tree / "bin/python3", "-c", code)


def test_its_members_belong_to_root() -> None:
    with tarfile.open(builds.tree()) as archive:
        members = archive.getmembers()
    assert {each.name.split("/")[0] for each in members} - {"pure-python"} == {"bin", "lib", "share", "tree.json"}
    assert {(each.uid, each.gid, each.mode) for each in members} == {(0, 0, 0o644), (0, 0, 0o755)}


def test_each_module_has_valid_bytecode(tree: Path) -> None:
    sources = list((tree / LIBRARY).rglob("*.py"))
    assert len(sources) > 2000
    for source in sources:
        numbers = (0, int(source.stat().st_mtime), source.stat().st_size)
        head = MAGIC_NUMBER + b"".join(each.to_bytes(4, "little") for each in numbers)
        assert Path(cache_from_source(source)).read_bytes().startswith(head), source


def test_it_has_the_pinned_libraries_and_all_that_they_need(tree: Path) -> None:
    (pip,) = tree.glob(f"{LIBRARY}/ensurepip/*/pip-*.whl")
    run(tree / "bin/python3", "-I", pip / "pip", "check")
    listed = run(tree / "bin/python3", "-I", pip / "pip", "list", "--format=freeze").lower().replace("_", "-")
    assert {*inputs.pinned(inputs.LIBRARIES)} == {*re.findall(r"(?m)^(?!corral|libvirt)\S+", listed)}


def test_its_binaries_need_only_the_base_system_and_have_no_name_of_a_library_of_the_host(tree: Path) -> None:
    paths = [each for each in tree.rglob("*") if each.is_file() and not each.is_symlink() and elf.is_elf(each)]
    own = {each.name for each in paths}
    assert not {*filter(interpreter.HOST_FIRST.fullmatch, own)}
    shown = run("readelf", "--wide", "--dynamic", "--sections", *(it for it in paths if "host-dynload" not in it.parts))
    foreign = {*re.findall(r"Shared library: \[(.*)\]", shown)} - own
    others = {name for name in foreign if not (interpreter.SYSTEM.fullmatch(name) or name.startswith("libvirt"))}
    assert others == {"libstdc++.so.6"}  # apt and dnf need it too, and both packages of corral require it.
    assert all("$ORIGIN" in each for each in re.findall(r"Library r\w*path: (.*)", shown))
    assert ".debug_info" not in shown
    versions = re.findall(r"Name: GLIBC_2\.(\d+)", run("readelf", "--version-info", *paths))
    assert trees.manifest_in(tree).glibc == f"2.{max(map(int, versions))}"


def test_libvirt_gets_the_openssl_of_the_host(tree: Path) -> None:
    if trees.manifest_in(tree).libvirt is None:
        pytest.skip("needs the headers of libvirt")
    alone = {each for each in python(tree, f"import libvirt; {MAPPED}").split() if "/libcrypto" in each}
    assert alone <= {*python(tree, f"import ssl, libvirt; libvirt.open('test:///default'); {MAPPED}").split()}
    assert alone


def test_it_takes_nothing_from_the_python_that_it_was_made_of_or_from_the_user(tree: Path, tmp_path: Path) -> None:
    (home := tmp_path / ".local" / LIBRARY / "site-packages").mkdir(parents=True)
    (home / "click.py").write_text("raise SystemExit(1)")
    run("env", f"HOME={tmp_path}", tree / "bin/corral", "--version")
    code = "import ssl, sqlite3, sys, zoneinfo; print(sys.path, zoneinfo.TZPATH, ssl.get_default_verify_paths()); "
    assert os.path.realpath(sys.base_prefix) not in python(tree, code + MAPPED)
    run(tree / "bin/python3", "-IS", "-c", "import ctypes, ssl, zlib")  # Some programs of corral start in this way.


def test_a_daemon_has_its_name_through_any_link(tree: Path, tmp_path: Path) -> None:
    (tmp_path / "absolute").symlink_to(tree / "bin/corrald")
    (tmp_path / "relative").symlink_to(os.path.relpath(tree / "bin/corrald", tmp_path))
    (tmp_path / "chain").symlink_to(tmp_path / "absolute")
    words = "*(open(f'/proc/self/{name}').read().replace(chr(0), '|') for name in ('comm', 'cmdline')), sys.prefix"
    (tmp_path / "sitecustomize.py").write_text(f"import atexit, sys\natexit.register(lambda: print({words}))")
    for program in (tree / "bin/corrald", "absolute", "./absolute", "./relative", "./chain"):
        shown = run("env", "-i", "-C", tmp_path, f"PYTHONPATH={tmp_path}", "PATH=:", program, "--help")
        assert shown.endswith(f"\ncorrald\n {tree}/bin/python3|{tree}/bin/corrald|--help| {tree}\n"), program


def test_each_page_that_a_message_names_is_there(tree: Path) -> None:
    texts = (each.read_text() for each in (tree / LIBRARY / "site-packages/corral").rglob("*.py"))
    pages = {page for text in texts for page in re.findall(r"\bdocs/[\w/-]+\.md", text)}
    assert len(pages) > 50
    assert [page for page in pages if not (tree / inputs.MANUAL / page).is_file()] == []


def test_a_running_tree_gives_itself_to_the_hosts(tree: Path, tmp_path: Path) -> None:
    variables = f"XDG_CACHE_HOME={tmp_path}", "PIP_NO_INDEX=1"
    file = run("env", *variables, tree / "bin/python3", "-Im", "corral.deploy.trees", tmp_path).strip()
    assert trees.manifest_of(Path(file)) == trees.manifest_in(tree)
    code = "import json; from corral.deploy.trees.inputs import *; print(json.dumps(digest(sources(), Path())))"
    assert json.loads(python(tree, code)) == inputs.digest(inputs.sources(), Path())  # So it can build other trees.


@pytest.mark.root
@pytest.mark.fuse
@pytest.mark.skipif(not shutil.which("mmdebstrap"), reason="needs mmdebstrap")
def test_the_demo_runs_on_a_newer_debian_without_python(tmp_path: Path) -> None:
    packages = "--include=fuse3,libssl3t64,libstdc++6,mount"
    archive = builds.debian_root("newer", "--variant=essential", packages, NEWER_DEBIAN)
    run("tar", "--numeric-owner", "-C", tmp_path, "-xf", archive)
    machine = Machine(tmp_path)
    assert machine.run("find /usr -name '*python*' -type f -executable -o -name 'libvirt*'") == ""
    (tmp_path / "opt/corral").mkdir()
    run("tar", "-C", tmp_path / "opt/corral", "-xzf", builds.tree())
    shown = machine.run("ln -s /opt/corral/bin/corral /usr/bin; corral --version; corral demo --quick")
    assert re.match(r"corral .*, Python 3\.15\.\d+, OpenSSL 3\.5\.\d+\n", shown)
    assert "every check passed" in shown
    assert "without FUSE" not in shown
    machine.run("rm /usr/lib/*/libssl.so.3 /usr/lib/*/libzstd.so.1")
    shown = machine.run("corral up --nodes 1 --dir c; corral health --dir c || true; corral down --dir c")
    assert "\n[library] corral uses its bundled OpenSSL " in shown


@pytest.mark.xdist_group("build")
@pytest.mark.rare
def test_a_host_builds_a_tree_with_a_provider_from_the_python_of_a_tree(
    tree: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The operator's machine has another processor. The host has no headers of libvirt, which saves time."""
    here = trees.look(Here("alpha"))._replace(libvirt="", headers="")
    monkeypatch.setattr(provision, "look", lambda shell: here._replace(shell=shell, machine="other"))
    monkeypatch.setattr(provision, "ON_HOST", str(tmp_path / "on the host"))
    monkeypatch.setattr(provision, "PROGRESS_SECONDS", 1)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    monkeypatch.setenv("CORRAL_PURE", "1")
    examples = shutil.copytree(builds.ROOT / "examples", tmp_path / "examples")
    wishes, told = trees.Wishes(tree / "bin/python3", (str(examples),)), []
    (file,) = trees.provide([here], wishes, tmp_path, told.append)
    assert told[0].startswith("alpha: build corral")
    assert any(line.startswith("alpha: add the manual") for line in told)
    assert sorted(os.listdir(provision.ON_HOST)) == ["build.log", "lock"]
    (new := tmp_path / "new").mkdir()
    run("tar", "-C", new, "-xzf", file)
    assert "corral-examples" in run(new / "bin/corral", "providers").replace("_", "-")
    assert trees.manifest_in(new).packages == wishes.packages
    assert (new / "pure-python").exists()
    assert trees.provide([here], wishes, tmp_path, pytest.fail)[0].is_relative_to(tmp_path / "corral/trees")
