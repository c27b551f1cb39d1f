"""Copies of snapshots on another machine, to which only the changes travel (docs/internals/design/guests/replicas.md).

    target   a directory that receives snapshots, on this machine or behind ssh
    point    the copy of one snapshot in a target
    base     the last point of a subject that has arrived, from which the next one is cloned
    chunk    an aligned part of a file with 64 KiB, which has one hash

REPL-1 to REPL-10 are invariants (docs/internals/invariants.md). These are the modules:

    pure       messages    the messages between a sender and a receiver
               binding     the site of a datastore, to which a mount binds the id of its cluster
               expiry      the choice of the newest point, and of those that are too old
               screening   the parts of a guest's XML that would give it access to its host
               results     the orders and the results of transfers
    both ends  link        carries the messages
               content     reads, hashes and copies files
               sites       knows whether a replica belongs to another cluster, or to the original of a copied LUN
    sending    changes     finds the blocks that a receiver lacks
               sender      sends a snapshot, or compares a point with it
               templates   finds out whether a target has the files that a directory needs from outside
               job         the process of one scheduled transfer
    receiving  points      the points in a target
               incoming    a point while it arrives
               checks      reads the last point in slices, and compares it with its hashes
               space       keeps a reserve free, and removes abandoned transfers
               receiver    answers a sender
               recovery    makes a guest or a directory from a point
               adoption    gives the files of a point the places of those of a guest or a directory
               importing   stores a point as a snapshot, for a restore
    commands   operations  the work of `corral snapshot`, which other packages may import
"""
