"""Simple models that results are compared with, and the checkers of linearizability."""
