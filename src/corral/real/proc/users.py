"""Names the user of this process, for the records of what an operator has done."""

import getpass
import os


def user_name() -> str:
    """Returns the name of the user who runs this program, or who has called sudo."""
    try:
        return os.environ.get("SUDO_USER") or getpass.getuser()
    except (KeyError, OSError):
        return f"user {os.getuid()}"
