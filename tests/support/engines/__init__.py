"""Engines of several nodes in a model of their surroundings, with the checkers of their invariants."""
