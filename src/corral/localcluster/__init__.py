"""A whole cluster on one machine, for `corral up` and `corral demo`."""
