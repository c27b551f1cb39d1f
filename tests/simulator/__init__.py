"""The simulated World: whole clusters in virtual time, with every choice drawn from one seed
(docs/internals/design/engines.md).

Start with `simulation.Simulation`: machines, processes on them, disks, a network, and the run of a test's body.
`harness` runs seeds, repeats them and keeps the seeds that failed; `faults` draws plans of faults; `power` is a fence
agent.

    simulation -- scheduler (loop)      virtual time; one asyncio loop per process, one total order of steps
               |- machines (machine)    power, clock, boot id; processes (process, programs) with a World each (world)
               |- network, links        connections, datagrams, partitions; Unix sockets (local)
               |- disks (disk)          shared devices with volatile caches; state directories (store)
               `- trace                 all events of the run, and one number that represents them
    kernel, syscalls                    the kernel's FUSE client over an `api.gfs.Filesystem`, and its system calls
    paths, openfiles                    the work of these calls on names, and on the content of files

A run is deterministic for these reasons: no code iterates over a set or decides by hash() or id(), every part has its
own random stream from the seed, and cyclic garbage is collected at fixed steps. Tests compare the trace between runs
and between hash seeds.
"""
