"""Glocks, the cluster locks that protect the caches of a mount. `glock.py` decides, and `glocks.py` acts."""
