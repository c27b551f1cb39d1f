"""Whole nodes with a mounted filesystem in the simulated world, with their workloads and checkers."""
