"""The code of a release in the process of the tests, so that its nodes run in the simulator beside the present ones.

The released package gets another name, and its modules get an `__import__` that leads `corral` to that name.
"""

import builtins
import importlib
import importlib.util
import sys
from importlib.machinery import PathFinder, SourceFileLoader

from tests.support import builds

# The simulator makes, raises or compares the types of these modules, so both versions use the present ones.
SHARED = ("base.ids", "base.machine", "base.reservations", "base.world")


class Release:
    """Finds the modules of the release for Python's imports."""

    def __init__(self, commit):
        self._name = f"corral_{commit}"
        self._builtins = vars(builtins) | {"__import__": self._import}
        sys.meta_path.insert(0, self)
        sys.modules.update({f"{self._name}.{each}": importlib.import_module(f"corral.{each}") for each in SHARED})
        # The package's own `__init__` would install the former names of modules for the whole process.
        package = sys.modules[self._name] = type(sys)(self._name)
        package.__path__ = [str(builds.release(commit) / "corral")]

    def module(self, name):
        """`name` is the part after `corral.`."""
        return importlib.import_module(f"{self._name}.{name}")

    def copy_of(self, module):
        """Runs a module of the tests once more, with the release as its `corral`."""
        copy = importlib.util.module_from_spec(module.__spec__)
        copy.__builtins__ = self._builtins
        module.__spec__.loader.exec_module(copy)
        return copy

    def find_spec(self, name, path, _target=None):
        spec = PathFinder.find_spec(name, path) if name.startswith(f"{self._name}.") else None
        if spec is not None:
            spec.loader = _Loader(name, spec.origin, self._builtins)
        return spec

    def _import(self, name, *arguments, **options):
        if name.partition(".")[0] == "corral":
            name = self._name + name.removeprefix("corral")
        return builtins.__import__(name, *arguments, **options)


class _Loader(SourceFileLoader):
    def __init__(self, name, path, its_builtins):
        super().__init__(name, path)
        self._builtins = its_builtins

    def exec_module(self, module):
        module.__builtins__ = self._builtins
        super().exec_module(module)
