"""Serves a `corral.api.gfs.Filesystem` to the Linux kernel over /dev/fuse (docs/design/fuse.md).

mount.py        `mount()`: one mounted and served filesystem
mounting.py     the system calls: mount(2) or fusermount3, dead mounts, unmounting, aborting
control.py      the kernel's control files of a connection
mounttable.py   the kernel's table of mounts
users.py        the processes that keep a mount busy
servername.py   the name of a process that serves a mount
journals.py     requests more journals from the process of a mount

session.py      the loop: read requests, run their handlers, reply
negotiation.py  the reply to INIT: protocol version and flags
requests.py     the record of a request that waits
statistics.py   the counts of requests, and the most used files
window.py       bounds the reads and writes that wait
interrupts.py   the requests that end when their caller receives a signal
heldreplies.py  the replies that wait until this node may act
operations.py   from an opcode to a call of the `Filesystem`, and to the payload of the reply
protocol.py     the kernel's requests: numbers, layouts, the decoder
replies.py      the bytes of replies and notifications
device.py       the descriptor and the buffers
notify.py       notifications that drop the kernel's caches, in threads of their own
applied.py      the replies to SETATTR and LINK that the kernel has applied
barrier.py      waits for the kernel's lock of a file, by a system call
probe.py        tests which barriers wait on this kernel
sizes.py        makes the kernel learn the size of a file

ledger.py       the shared memory that outlives the process of a mount
stakes.py       records there what a crash would lose, and for whom
backlog.py      the requests that wait for the next process
standin.py      serves the connection while a mount has no process after a failure
victims.py      finds the open files and processes that may have lost data or a lock
barred.py       decides which requests fail after a failure
losses.py       the files and sessions whose next sync reports a loss
detours.py      the paths that name other files after a loss
processes.py    the tree of processes
kernelusers.py  the loop devices and the NFS server that use a mount
waiting.py      the state that a guardian shows

Import from these modules. This one imports none of them, so that a guardian does not load the session.
"""
