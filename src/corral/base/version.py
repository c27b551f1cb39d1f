"""The version of this package; pyproject.toml has the same number."""

from typing import Final

VERSION: Final = "0.6.0.dev0"


def compiled() -> bool:
    """Whether the engines of this installation are compiled, as in a wheel, or pure Python, which behaves the same but
    is slower."""
    from importlib.util import find_spec

    spec = find_spec("corral.dlm.resource")
    return spec is not None and spec.origin is not None and not spec.origin.endswith(".py")
