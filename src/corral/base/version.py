"""The version of this package; pyproject.toml has the same number."""

from typing import Final

VERSION: Final = "0.3.0.dev0"
