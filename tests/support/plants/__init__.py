"""Planted bugs, each with the invariant whose checker must catch it."""
