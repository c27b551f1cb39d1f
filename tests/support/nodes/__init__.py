"""Whole nodes in the simulated world, with their workloads and checkers."""
