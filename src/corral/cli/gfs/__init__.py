"""The commands for filesystems and their disks. `commands.py` has the group `corral gfs`."""
