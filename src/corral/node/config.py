"""The former name of `corral.config.schema` and `corral.config.text`."""

from corral.config.schema import *  # noqa: F403
from corral.config.text import checked, dumps, write  # noqa: F401
