"""Snapshots of protected guests and of directories, made of clones (docs/internals/design/guests/snapshots.md).

A *subject* is the guest or the directory of which snapshots are made. SNAP-1 to SNAP-5 are invariants
(docs/internals/invariants.md). These are the modules:

    pure          manifest     the description of a snapshot
                  retention    the choice of the snapshots that a rule keeps
                  identity     the XML of a second guest that is made from a snapshot
    the files     subject      the snapshots of one subject on the datastores, and their lock
                  owners       the owner and the permissions of a file
                  draft        a snapshot while it is being made
                  restoring    the replacement of files by those of a snapshot
    directories   directories  makes and restores the snapshots of a directory
    guests        guestfiles   the files of a guest, and their places after a restore
                  pause        freezes and pauses a guest, and always undoes that
                  guests       makes, restores and schedules the snapshots of guests, in the service of their host
"""
