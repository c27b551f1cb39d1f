"""The facts about mount options that both corrald and the process of a mount need."""

import re
from typing import Final

NO_RETURN: Final = "noautoremount"  # With this mount option, a mount stays dead after a failure.


def split_options(text: str) -> tuple[str, ...]:
    """Splits mount options at the commas outside of double quotes."""
    return tuple(re.findall(r'(?:"[^"]*"|[^,])+', text))
