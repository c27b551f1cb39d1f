"""Restarts the guests of libvirt when their host fails (docs/internals/design/guests.md).

This is an application of corral. It imports only the module `corral`, and keeps its state in files on a datastore.

Each host runs two processes. The *service* starts guests and keeps their state. The *keeper* halts the guests of a host
that has lost the cluster. The package uses these terms:

    record     the file on the datastore with the definition and the state of one protected guest
    runner     an entry in a record for a host on which QEMU may be running the guest
    home       the host on which a guest runs or ran last; only its libvirt has the guest's definition
    starter    the host that is about to start a guest
    obstacle   a sentence in a record that explains why the guest must not be restarted now
    copy       the definitions and snapshots of a guest in the libvirt of one host
    testimony  the report of a host about which guests run there, and how the others have ended
    sighting   the list of the images that were in use on one host at some time
    halted     suspended with SIGSTOP, so that the same QEMU process can continue later
    step       one round in which a service reads the records, asks libvirt, and stores the changes

GUEST-1 to GUEST-9 are invariants (docs/internals/invariants.md). These are the modules:

    pure         records     the record of a guest, and the announcement of a host
                 rules       the changes of one record: a start is admitted, a guest runs, a guest has ended
                 engine      the choice of the guests that start, and of their order
                 placement   the choice of a host
                 definition  the disks, files, devices and snapshots of a guest
                 status      the status of a host, from which health, `explain` and the dashboard are made
    the outside  store       the records on the datastore
                 images      the disk images
                 qcow2       the headers of qcow2 images
                 ledger      the local notes about guests that run here
                 durable     the replacement of small files
                 sparse      the data and the holes of a file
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
                 snapshots   makes, restores and schedules snapshots; it is a package with its own terms
                 moves       moves the files of guests to another datastore; it is a package too
                 chores      runs the work of these two packages in the background
                 replicas    sends snapshots to other machines, and receives them there; it is a package too
    programs     main        starts the keeper and the service
                 keeper      halts the guests of an isolated host, and feeds the watchdog
                 hook        asks the service before libvirt starts a guest
                 operations  sends the requests of `corral guest`
"""
