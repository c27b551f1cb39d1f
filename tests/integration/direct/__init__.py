"""A checker of the direct path with real processes (tests/README.md)."""
