"""The installation of a cluster of several machines: certificates, archives, systemd units and `corral init --ssh`."""
