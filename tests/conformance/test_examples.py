"""The package in examples/, as pip installs it: its imports, the suites, and a cluster with its providers."""

import ast
import asyncio
import base64
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from contextlib import asynccontextmanager, contextmanager
from fnmatch import fnmatchcase
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module, metadata
from pathlib import Path
from types import SimpleNamespace

import pytest

import corral
from corral import recipes
from corral.base.ids import NodeIncarnation
from corral.ipc.joining import NUMBER_BYTES
from corral.localcluster.cluster import LocalCluster
from corral.localcluster.layout import Layout
from corral.testing import dlm, fence, presence, transport
from tests.conformance.rigs import each

ROOT = Path(__file__).parents[2]
SOURCES = sorted((ROOT / "examples" / "corral_examples").glob("*.py"))
PAGE = (ROOT / "docs/python/providers.md").read_text()
PASSWORD = "hunter2-of-the-bmc"


def can_build_here() -> bool:
    versions = [each.version for each in metadata.distributions(name="setuptools")]
    return bool(versions) and int(versions[0].partition(".")[0]) >= 77


@pytest.fixture(scope="module")
def target(tmp_path_factory):
    """The directory into which pip has installed the package. It builds a copy, because it leaves files behind."""
    place = tmp_path_factory.mktemp("examples")
    shutil.copytree(ROOT / "examples", place / "source")
    options = ["--quiet", "--no-deps", *["--no-build-isolation"] * can_build_here(), "--target", place / "site"]
    subprocess.run([sys.executable, "-m", "pip", "install", *options, place / "source"], check=True, timeout=240)
    return place / "site"


@pytest.fixture
def example(target, monkeypatch):
    """Installs the package for this process and its children, and returns a function that imports a module of it."""
    monkeypatch.syspath_prepend(target)
    monkeypatch.setenv("PYTHONPATH", str(target), prepend=os.pathsep)
    return lambda name: import_module(f"corral_examples.{name}")


# --- public names, and the guide -------------------------------------------------------------------------------------


def private_names(source: str) -> list[str]:
    section = PAGE.partition("## Public names")[2].partition("\n## ")[0]
    cells = re.findall(r"^\| (`corral.*?) \|", section, re.MULTILINE)
    public = [name for cell in cells for name in re.findall(r"`(.*?)`", cell)]
    found = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            found += [(alias.name, "") for alias in node.names]
        elif isinstance(node, ast.ImportFrom) and not node.level:
            found += [(node.module, alias.name) for alias in node.names]
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id == "corral":
            found.append(("corral", node.attr))

    def is_public(module: str, name: str) -> bool:
        if module == "corral" and name:
            return name in corral.__all__ or f"corral.{name}" in public
        in_module = any(fnmatchcase(each, pattern) for pattern in public for each in (module, f"{module}.{name}"))
        return in_module and not name.startswith("_")

    return [
        f"{module}.{name}" for module, name in found if module.split(".")[0] == "corral" and not is_public(module, name)
    ]


@pytest.mark.parametrize("path", SOURCES, ids=lambda path: path.name)
def test_an_example_imports_only_public_names(path):
    assert not private_names(path.read_text())


def test_a_private_name_is_found():
    source = "import corral.node.node\nfrom corral import real\nfrom corral.config.fence import _use\ncorral.cluster"
    assert len(private_names(source)) == 4


def test_the_code_in_the_guide_is_that_of_the_examples():
    quotes = re.findall(r"^```(?:python|toml)\n# (examples/\S+)\n(.*?)^```$", PAGE, re.MULTILINE | re.DOTALL)
    assert len(quotes) >= 4
    for path, code in quotes:
        assert code in (ROOT / path).read_text(), f"docs/python/providers.md differs from {path}"


# --- the suites ------------------------------------------------------------------------------------------------------


@each(dlm.CHECKS, lacks={dlm.CRASH, dlm.RANGES, dlm.QUERIES})
def test_the_lock_manager(check, example):
    manager = example("locks").TableLocks()

    @asynccontextmanager
    async def maker(_node):
        yield manager

    check.run(maker, lacks={dlm.QUERIES})


def test_the_recipes_work_on_the_lock_manager(example):
    async def count(space):
        async with recipes.Counter(space, "c", transient=True) as counter:
            barrier = recipes.DoubleBarrier(space, "b", 3)
            async with barrier:
                await barrier.enter(timeout=20)
                added = await counter.add(1, timeout=20)
                await barrier.leave(timeout=20)
            return added

    async def run():
        space = await example("locks").TableLocks().lockspace("recipes", value_size=256)
        assert sorted(await asyncio.gather(*(count(space) for _ in range(3)))) == [1, 2, 3]
        with pytest.raises(recipes.ContentLost):
            async with recipes.Counter(space, "alone") as counter:
                await counter.add(timeout=20)
        async with recipes.Election(space, "e", "me").lead() as leadership:
            assert await recipes.Election(space, "e").leader(timeout=20) == (leadership.token, b"me")
        await space.close()

    asyncio.run(run())


@each(transport.CHECKS, lacks={transport.CUTS})
@pytest.mark.usefixtures("example")
def test_the_transport(check):
    check.run(lambda node: transport.installed("unix", f"host{node}", {"network": os.getpid()}))


@each(presence.CHECKS)
def test_the_membership(check, example, tmp_path_factory):
    provider = example("membership").Directory

    @asynccontextmanager
    async def maker(node):
        path = tmp_path_factory.mktemp("members") / "directory"
        path.mkdir()

        def change(nodes, _quorate):
            for other in {1, 2, 3} - {node}:
                (path / str(other)).touch()
                os.utime(path / str(other), None if other in nodes else (0, 0))

        change({1, 2, 3}, True)
        made = provider(SimpleNamespace(node_ids=(1, 2, 3)), node, print, provider.Settings(str(path), 60))
        yield presence.Source(
            made, change, lambda: path.rename(f"{path}-away"), lambda: os.rename(f"{path}-away", path)
        )

    check.run(maker)


@contextmanager
def bmc(is_on, switch):
    """Serves /NODE as a Redfish system on loopback, and gives its URL."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.answer(lambda node: {"PowerState": "On" if is_on(node) else "Off"})

        def do_POST(self):
            reset = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["ResetType"]
            self.answer(lambda node: switch(node, {"On": True, "ForceOff": False}[reset]))

        def answer(self, act):
            if base64.b64decode(self.headers["Authorization"].split()[1]).decode() != f"admin:{PASSWORD}":
                self.send_error(401)
                return
            body = json.dumps(act(int(self.path.split("/")[1]))).encode()
            self.send_response(200)
            self.end_headers()
            self.wfile.write(body)

        def log_message(self, *_):
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.handle_error = lambda *_: None  # A cancelled agent breaks its connection.
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


@each(fence.CHECKS, lacks={fence.RESTARTS, fence.DEFECTS})
@pytest.mark.usefixtures("example")
def test_the_fence_agent(check):
    power = dict.fromkeys((1, 2, 3), True)

    @asynccontextmanager
    async def maker(node):
        def parameters(victim):
            return {"system": f"{url}/{victim}", "user": "admin", "password": PASSWORD}

        async with fence.package("redfish", parameters) as agent:
            yield fence.Fencer(agent, NodeIncarnation(node, 1), lambda: power[node])

    with bmc(power.get, power.__setitem__) as url:
        check.run(maker)


# --- a cluster -------------------------------------------------------------------------------------------------------


def command(*words) -> str:
    argv = [sys.executable, "-m", "corral.cli.main", *map(str, words)]
    done = subprocess.run(argv, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.slow
@pytest.mark.usefixtures("example")
def test_a_cluster_runs_with_all_providers_and_fences_a_node(tmp_path):
    layout = Layout(tmp_path / "c")
    (tmp_path / "members").mkdir()

    def cluster():
        return LocalCluster(layout, layout.load(), lambda _: None)

    async def a_lock_passes_on_after_the_fence():
        async with corral.connect(layout.node(1).socket) as one, corral.connect(layout.node(3).socket) as three:
            here, there = await one.lockspace("s"), await three.lockspace("s")
            token = {"number": bytes(NUMBER_BYTES), "digest": bytes(32), "name": "new", "seconds": 1, "details": b""}
            with pytest.raises(corral.ClusterError, match="add the node with `corral node add`"):
                await one.ask("join.invite", **token)
            await there.lock("r")
            with pytest.raises(corral.WouldBlock):
                await here.lock("r", wait=False)
            cluster().pause(3)
            await here.lock("r", timeout=60)
            assert cluster().corrald(3) is None

    with bmc(lambda node: cluster().corrald(node) is not None, lambda node, _: cluster().kill(node)) as url:
        lines = [
            "[fence]",
            f'devices = [{{name = "b", agent = "redfish", parameters = {{user = "admin", password = "{PASSWORD}"}}}}]',
            *(
                f'nodes.{n}.methods = [{{name = "m", devices = [{{device = "b", parameters.system = "{url}/{n}"}}]}}]'
                for n in (1, 2, 3)
            ),
        ]
        (tmp_path / "fence.toml").write_text("\n".join(lines))
        try:
            command(
                *("up", "--dir", layout.root, "--detect", 1, "--fence", tmp_path / "fence.toml"),
                *("--over", "directory", "--set", f"cman.settings.path={tmp_path / 'members'}"),
                *("--transport", "unix", "--set", f"comm.settings.network={os.getpid()}"),
            )
            assert f"@corral-{os.getpid()}/" in Path("/proc/net/unix").read_text()
            socket = ("--socket", layout.node(1).socket)
            assert "powered" in command(*socket, "fence", "check")
            command(*socket, "config", "set", "cman.settings.silence=3")
            assert command(*socket, "config", "show", "cman.settings") == 'path = "***"\nsilence = 3\n'
            asyncio.run(a_lock_passes_on_after_the_fence())
            (fact,) = [
                each for each in json.loads(command(*socket, "fence", "status", "--json"))["history"] if each["at"]
            ]
            assert (fact["node"], fact["how"], fact["proof"]) == (3, "agent", "powered")
        finally:
            if layout.config.exists():
                cluster().abandon()
