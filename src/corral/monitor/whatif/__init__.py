"""Predicts the effects of faults on a cluster, for `corral cman what-if` (docs/operate/votes.md)."""
