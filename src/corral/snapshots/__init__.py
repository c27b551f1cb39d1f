"""The files of snapshots and of their replicas (docs/internals/design/guests/snapshots.md).

A *subject* is the guest or the directory of which snapshots are made. This package needs neither libvirt nor a service,
and uses only the public API. `corral.guests` is built on its modules. Other packages use only the names below, and
`operations` and `replicas.operations`, which have the work of `corral snapshot`. SNAP-1 to SNAP-8 are invariants
(docs/internals/invariants.md).

    pure       `inventory` and `definition` describe a guest, and `editing` and `identity` change its XML;
               `manifest`, `retention` and `holdings` describe snapshots, and `restore_plan` a restore
    files      `subject` keeps snapshots, `draft` makes one, and `directories` does so for a directory;
               `names` finds a guest, and `space` counts what snapshots hold
    restores   `restore_procedure` has the order of the steps, and `directory_restore` runs it for a directory;
               `restoring` replaces the files, `aside` keeps the replaced ones, and `room` handles a lack of space;
               `restore_notes` records the phase, `restore_phases` has the next step, and `history` sends a guest back
    tools      `chains`, `durable`, `owners`, `paths`, `qcow2` and `sparse` handle single files
    replicas   sends snapshots to other machines, and receives them there; it has its own terms
"""

from corral.snapshots.holdings import Holding, holding_name, holding_on
from corral.snapshots.replicas.results import (
    OLD_RECEIVER,
    PARTIAL,
    UNKNOWN,
    Replica,
    Result,
    explained,
    fitted,
    results_in,
    sendable,
    status_name,
    surplus,
    updated,
)

__all__ = [
    "OLD_RECEIVER",
    "PARTIAL",
    "UNKNOWN",
    "Holding",
    "Replica",
    "Result",
    "explained",
    "fitted",
    "holding_name",
    "holding_on",
    "results_in",
    "sendable",
    "status_name",
    "surplus",
    "updated",
]  # fmt: skip
