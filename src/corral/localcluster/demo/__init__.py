"""`corral demo`: the main use of corral, from the start of a cluster to its clean shutdown, with a check of every
promise."""
