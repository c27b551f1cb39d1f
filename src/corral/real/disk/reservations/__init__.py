"""Persistent reservations on the SCSI and NVMe disks of this machine (`base/reservations.py`).

inventory.py  finds the units and their paths
units.py      gives each path a thread
commands.py   the commands for one open path
scsi.py       their form for SCSI
nvme.py       their form for NVMe
device.py     the system calls, which tests replace
trial.py      proves that a unit can fence
users.py      detects whether this machine uses a unit
"""

from corral.real.disk.reservations.units import RealUnit, RealUnits

__all__ = ["RealUnit", "RealUnits"]
