"""corral as a backend of common libraries.

    fsspec.py     the fsspec protocol `corral://`: files for pandas, pyarrow, dask
    volumes.py    the opened filesystems and buffered files behind it
    tooz.py       the tooz driver `corral://`: locks, groups and leaders
    roster.py     the groups and members behind it, the same at every program

fsspec and tooz are needed only by the modules of their names; the extras `corral[fsspec]` and `corral[tooz]` install
them. `corosync.py`, `heartbeat.py` and `tipc.py` are former names of the programs in `corral.corrald.memberships`.
"""
