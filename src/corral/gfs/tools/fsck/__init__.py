"""The check and the repair of a filesystem. They begin with `check.py`."""
