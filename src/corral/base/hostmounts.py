"""The mount option that both corrald and the process of a mount read."""

from typing import Final

NO_RETURN: Final = "noautoremount"  # With this mount option, a mount stays dead after a failure.
