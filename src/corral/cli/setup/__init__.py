"""The commands that create and upgrade clusters, on real machines or on this one."""
