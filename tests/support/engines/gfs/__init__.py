"""Filesystems of several mounts in a model of their surroundings, with the checkers of their invariants."""
