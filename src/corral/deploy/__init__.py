"""The installation of a cluster of several machines: archives, systemd units and `corral init --ssh`."""
