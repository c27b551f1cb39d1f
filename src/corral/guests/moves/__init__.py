"""Moves the files of protected guests to another datastore (docs/internals/design/guests/moves.md).

MOVE-1 to MOVE-4 are invariants (docs/internals/invariants.md). These are the modules:

    intent    the stages of a move in the record of its guest; it is pure code
    files     chooses, copies and removes the files
    mirrors   the block jobs with which QEMU copies the disks of a running guest
    guests    takes the steps in their order, in the service of the guest's host, and ends an interrupted move
    unknown   finds out whether a drain or a removal of a datastore can see all guests
"""
