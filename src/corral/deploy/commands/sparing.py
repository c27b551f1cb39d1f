"""Refuses the commands for datastores and nodes that would strand protected guests, also while their services are down.

Each function raises ClusterError with the next step. Some return warnings for the operator.
"""

from corral.base.errors import ClusterError
from corral.base.ids import NodeId
from corral.base.text import quoted
from corral.base.words import count
from corral.guests import ACTIVE, LOST_LUN, doubt_about
from corral.monitor.guestlist import last_unprotected
from corral.monitor.guests import guests_in, named, unreported_in, without_service
from corral.monitor.snapshot import Snapshot
from corral.monitor.status import mounts_in


def _records_on(snapshot: Snapshot, name: str) -> str:
    """Returns a sentence if the datastore has records of protected guests, or ""."""
    seen, summary = guests_in(snapshot), unreported_in(snapshot)
    text = f"the datastore {name} has the records of the protected guests"
    if summary is not None and summary.datastore == name:
        return f"{text} ({count(summary.guests, 'guest')}), and no service corral-guests reports them"
    return text if seen.guests and any(each.host.records == name for each in seen.hosts.values()) else ""


def before_stop(snapshot: Snapshot, name: str, *, force: bool) -> list[str]:
    if not (records := _records_on(snapshot, name)):
        return []
    effect = "no protected guest can start or restart while it is stopped, whichever datastore has its disks"
    if not force:
        raise ClusterError(
            f"{records}; {effect}. Move the records with `corral datastore drain {name} --records-only`, which needs "
            "corral-guests and a second datastore, or accept that with --force"
        )
    return [f"warning: {records}; {effect}"]


def before_removal(snapshot: Snapshot, name: str, *, works: bool, force: bool) -> list[str]:
    """`works` is set if a host can use the datastore. `force` overrides the refusals for which no drain is possible."""
    seen, summary, warnings = guests_in(snapshot), unreported_in(snapshot), []
    drain, doubt = f"move them with `corral datastore drain {name}`", doubt_about(seen, name)
    if records := _records_on(snapshot, name):
        if works and (summary is None or summary.datastore != name):
            lost = f". If its LUN is lost, its mounts must fail first ({LOST_LUN})" * force
            raise ClusterError(f"{records}; {drain}{lost}")
        if not force:
            raise ClusterError(
                f"{records}; start those services and {drain}, or use --force for a lost LUN ({LOST_LUN})"
            )
        warnings.append(f"warning: {records}. These guests lose their protection, and need the steps in {LOST_LUN}")
    elif summary is not None:
        doubt = (
            f"a protected guest may still need the datastore {name}, because no service corral-guests reports the "
            f"records on {summary.datastore}; see `corral health`"
        )
    if doubt and not records:
        if works and (seen.guests or summary) and not force:  # Otherwise the cluster may have no protected guests.
            raise ClusterError(doubt)
        warnings.append(f"warning: {doubt}")
    if works and (users := [each.name for each in seen.guests if name in each.datastores]):
        raise ClusterError(f"the protected guests {named(users)} have files on the datastore {name}; {drain}")
    if any(each.host.records == name for each in seen.hosts.values()):
        warnings.append(
            "the service of protected guests uses this datastore; afterwards give it another one with `corral "
            f"datastore drain {name} --lost --to DATASTORE`, or disable it on each host"
        )
    return warnings


def before_giving_up(snapshot: Snapshot, name: str, *, is_configured: bool) -> None:
    """Refuses `datastore drain --lost` while the cluster still has the datastore `name`, or expects the records of
    the guests on any datastore. Otherwise valid records could be given up (MOVE-4)."""
    summary = unreported_in(snapshot)
    if summary is not None and summary.datastore != name:
        raise ClusterError(
            f"the records of the protected guests are on the datastore {summary.datastore}; start corral-guests on a "
            "host that has used them there"
        )
    mounts = (each for state in snapshot.known.values() for each in mounts_in(state) or ())
    if is_configured or summary is not None or any(each.filesystem == name for each in mounts):
        raise ClusterError(
            f"the cluster still has the datastore {name}. If it works, drain it without --lost. If its LUN is lost, "
            f"first run `corral datastore remove {name} --force` ({LOST_LUN})"
        )


def before_retirement(snapshot: Snapshot, node: NodeId, label: str) -> list[str]:
    """Returns warnings about the guests that a node leaves behind when it is removed."""
    unprotected, warnings = last_unprotected(snapshot, node), []
    if unprotected.states:
        more = f" and {unprotected.omitted} more" if unprotected.omitted else ""
        warnings.append(
            f"warning: only the libvirt of node {label} has the definitions of these unprotected guests: "
            f"{', '.join(map(quoted, unprotected.states))}{more}. Their disks stay on the datastores; define them on "
            "another host (docs/operate/replace-node.md)"
        )
    if confined := [each.name for each in guests_in(snapshot).guests if each.hosts == (node,)]:
        warnings.append(
            f"warning: {named(confined)} may run only on node {label}; name other hosts with "
            "`corral guest protect --hosts`"
        )
    return warnings


def before_standby(snapshot: Snapshot, node: NodeId, label: str) -> None:
    """Refuses the standby of a node that may run protected guests, and has no service that could migrate them."""
    seen, summary = guests_in(snapshot), unreported_in(snapshot)
    guests = [each.name for each in seen.guests if each.node == node and each.state in ACTIVE]
    if (guests or summary) and node in without_service(snapshot, seen, summary):
        raise ClusterError(
            f"{named(guests) or 'protected guests'} cannot migrate from node {label}, because its service "
            "corral-guests does not run. Start it there, or use --force, which may leave them off"
        )
