"""The metadata of the package: its version and the libraries that it needs."""

import ast
import importlib
import re
import sys
import tomllib
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import corral_build
import pytest
from packaging.version import Version

import corral
from corral.base.errors import ClusterError

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "src" / "corral"
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]


def run(nodes: Iterable[ast.AST]) -> Iterator[ast.AST]:
    """These nodes and all below them, without the parts of expressions and what only type checkers see."""
    for node in nodes:
        yield node
        if isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING":
            yield from run(node.orelse)
        elif not isinstance(node, ast.expr):
            yield from run(ast.iter_child_nodes(node))


def imported(paths: Iterable[Path]) -> set[str]:
    """The modules outside corral and the standard library that some of these files import when they run."""
    found: set[str] = set()
    for path in paths:
        for node in run([ast.parse(path.read_text())]):
            if isinstance(node, ast.Import):
                found.update(alias.name.partition(".")[0] for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                found.add(node.module.partition(".")[0])
    return found - sys.stdlib_module_names - {"corral"}


def named(requirements: Iterable[str]) -> set[str]:
    return {re.split(r"[^\w-]", requirement)[0].replace("-", "_") for requirement in requirements}


@pytest.mark.slow
def test_the_required_libraries_are_those_that_are_imported() -> None:
    extras = {extra: {SOURCE / "integrations" / f"{extra}.py"} for extra in ("fsspec", "tooz")}
    exporting = ("families", "health", "samples", "serving")
    extras["metrics"] = {SOURCE / "monitor" / "metrics" / f"{name}.py" for name in exporting}
    extras["libvirt"] = {SOURCE / "guests" / "adapters" / "hypervisor.py"}
    extras["otel"] = {SOURCE / "locks" / "tracing.py"}
    extras["web"] = {SOURCE / "monitor" / "web" / f"{name}.py" for name in ("access", "serving")}
    assert named(PROJECT["dependencies"]) == imported(set(SOURCE.rglob("*.py")).difference(*extras.values())) - {
        "compression"
    }
    for extra, paths in extras.items():
        # The packages opentelemetry-api and libvirt-python have the modules opentelemetry and libvirt.
        packages = named(PROJECT["optional-dependencies"][extra])
        found = imported(paths) - named(PROJECT["dependencies"])
        assert found == {name.removesuffix("_api").removesuffix("_python") for name in packages}


def test_the_import_rule_for_click_covers_every_package_but_cli() -> None:
    contracts = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["importlinter"]["contracts"]
    (rule,) = [contract for contract in contracts if contract.get("forbidden_modules") == ["click"]]
    modules = {path.relative_to(SOURCE).parts[0].removesuffix(".py") for path in SOURCE.rglob("*.py")}
    assert set(rule["source_modules"]) == {f"corral.{name}" for name in modules - {"cli", "__init__"}}


def test_a_wheel_is_compiled_with_versions_that_corral_accepts() -> None:
    accepted = {*PROJECT["dependencies"], *PROJECT["optional-dependencies"]["dev"]}
    assert accepted.issuperset(corral_build.COMPILER)


def test_package_project_and_changes_name_one_version() -> None:
    newest = re.search(r"^## ([\d.]+)", (ROOT / "CHANGELOG.md").read_text(), flags=re.M)
    assert newest is not None
    assert PROJECT["version"] == corral.__version__
    version, listed = Version(corral.__version__), Version(newest[1])
    # A development version may have no changes yet.
    assert listed == Version(version.base_version) or (version.is_devrelease and listed < version)


def _leaves_unless_none(statement: ast.AST) -> list[str]:
    """The attributes that are None behind this statement."""
    if not isinstance(statement, ast.If) or not isinstance(statement.body[-1], ast.Return | ast.Raise | ast.Continue):
        return []
    test = statement.test
    tests = test.values if isinstance(test, ast.BoolOp) and isinstance(test.op, ast.Or) else [test]
    texts = [ast.unparse(each) for each in tests]
    return [text.removesuffix(" is not None") for text in texts if re.fullmatch(r"\w+\.[\w.]+ is not None", text)]


@pytest.mark.slow
def test_compiled_code_reads_no_attribute_again_that_was_none_before_a_wait() -> None:
    """mypy believes that it still is None, and mypyc raises TypeError if it is not. Use a method that reads it."""
    found = []
    for path in corral_build.COMPILED:
        tree = ast.parse((SOURCE.parent / path).read_text())
        for function in (node for node in ast.walk(tree) if isinstance(node, ast.AsyncFunctionDef)):
            nodes: list[Any] = list(ast.walk(function))
            for statement, name in ((node, name) for node in nodes for name in _leaves_unless_none(node)):
                later = [node for node in nodes if getattr(node, "lineno", 0) > statement.end_lineno]
                wait = min((node.lineno for node in later if isinstance(node, ast.Await)), default=sys.maxsize)
                uses = [node for node in later if isinstance(node, ast.Attribute) and ast.unparse(node) == name]
                if not any(isinstance(use.ctx, ast.Store) for use in uses):
                    found += [f"{path}:{use.lineno}: {name}" for use in uses if use.lineno > wait]
    assert not found


@pytest.mark.slow
def test_compiled_code_does_not_use_the_current_exception_after_a_wait() -> None:
    """A compiled coroutine has no current exception of its own, so it may find that of its caller or of another task.
    mypyc raises that one for a bare `raise`, and at the end of each `finally` that waits. Raise the error by name."""
    found = []
    for path in corral_build.COMPILED:
        for node in ast.walk(ast.parse((SOURCE.parent / path).read_text())):
            if isinstance(node, ast.Try):
                last = (each for statement in node.finalbody for each in ast.walk(statement))
                found += [f"{path}:{each.lineno}" for each in last if isinstance(each, ast.Await)]
            elif isinstance(node, ast.AsyncWith):
                found.append(f"{path}:{node.lineno}")
            elif isinstance(node, ast.ExceptHandler):
                wait = min((each.lineno for each in ast.walk(node) if isinstance(each, ast.Await)), default=sys.maxsize)
                bare = (each for each in ast.walk(node) if isinstance(each, ast.Raise) and each.exc is None)
                found += [f"{path}:{each.lineno}" for each in bare if each.lineno > wait]
    assert not found


def test_no_class_is_laid_out_so_that_the_garbage_collector_crashes() -> None:
    """mypyc gives a class whose base is an error that is not compiled one place for two pointers."""
    for path in corral_build.COMPILED:
        module = importlib.import_module(path.removesuffix(".py").replace("/", "."))
        for found in vars(module).values():
            if isinstance(found, type) and found.__module__ == module.__name__:
                assert not issubclass(found, ClusterError), f"{found}: put it into a module that is not compiled"
                assert found.__weakrefoffset__ <= 0 or found.__weakrefoffset__ != found.__dictoffset__, found


def test_no_compiled_module_registers_an_object_for_forks() -> None:
    """That needs a weak reference, which the instances of compiled classes cannot have."""
    assert not [path for path in corral_build.COMPILED if "owned_by(" in (SOURCE.parent / path).read_text()]
