"""Restarts the guests of libvirt when their host fails (docs/internals/design/guests.md).

This is an application of corral. It imports only the module `corral`, and keeps its state in files on a datastore.

Each protected guest has a *record* there. A *runner* is an entry of that record for a host on which QEMU may be running
the guest. The *home* of a guest is the host on which it ran last, and its *starter* is the host that is about to start
it. A *testimony* is the report of a host about the guests that its libvirt runs, and about how the others have ended.
A *halted* guest has a QEMU that got SIGSTOP. A *copy* is a guest as the libvirt of one host has it. A
*sighting* lists the images that were in use on one host at some time.

    pure         records     the record of a guest, and the announcement of a host
                 rules       the changes of one record: a start is admitted, a guest runs, a guest has ended
                 engine      the choice of the guests that start, and of their order
                 placement   the choice of a host
                 definition  the disks, files, devices and snapshots of a guest
                 status      the status of a host, from which health, `explain` and the dashboard are made
    the outside  store       the records on the datastore
                 images      the disk images
                 ledger      the local notes about guests that run here
                 hypervisor  libvirt
                 qemu        the processes of QEMU
                 tpm         the lock of swtpm
                 peers       the services of the other hosts
                 threads     the threads for calls that may hang
    the service  service     carries out the decisions of the engine
                 local       observes this host
                 recorder    keeps the definitions up to date
                 checks      judges whether this host could start, receive and send each guest
                 admission   answers the hook
                 migration   moves guests away
                 requests    carries out the commands of operators
    programs     main        starts the keeper and the service
                 keeper      halts the guests of an isolated host, and feeds the watchdog
                 hook        asks the service before libvirt starts a guest
                 operations  sends the requests of `corral guest`
"""
