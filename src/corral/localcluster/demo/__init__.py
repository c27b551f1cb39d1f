"""Shows the main use of corral, from the start of a cluster to its clean shutdown, and checks every promise (`corral
demo`)."""
