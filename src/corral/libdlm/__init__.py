"""The lock manager `lock_libdlm`: Linux's DLM below a filesystem (docs/internals/design/libdlm.md).

provider.py   the class that `-o lockproto=lock_libdlm` loads
space.py      holds grants back, and purges the locks of failed mounts
entries.py    the locks by which mounts show that the kernel still has their locks
locks.py      corral's requests as calls of Linux
device.py     the contract of these calls; a simulation has a model of it
library.py    the calls through libdlm, in a thread
"""
