"""Real clusters, processes, networks and kernels."""
