"""corral beside GFS2 and OCFS2, on three Linux kernels in user mode with one LUN and one switch.

__main__.py       the options, and the order of a run
rows.py           the jobs that are compared, and mounts.py the mounts and the recovery
filesystems.py    how each filesystem is made and mounted
stage.py          how a row is measured
pace.py           the choice and the check of the pace
rig.py            the kernels and the fabric; boot.sh starts a node, and clock.c slows its clock
agent.py          calls of functions in a node, such as those of jobs.py
trace.py          the requests in series, from the record of fabric.c and target.c
tables.py         the figures and the leads
"""
