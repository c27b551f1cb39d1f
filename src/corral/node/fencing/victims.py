"""Finds the processes of a victim, for the fence agents that end processes instead of a machine."""

from corral.base.ids import NodeIncarnation
from corral.base.world import ProcessId
from corral.node.parts import NodeParts


def processes_of(node: NodeParts, victim: NodeIncarnation) -> list[ProcessId] | None:
    """The known processes of a victim; None if nothing is known about it. Incarnation 0 stands for all known
    incarnations of that node that have ended.

    A corrald that was left out of the view continues in the same process as a newer incarnation. A node that has
    met the newer incarnation knows that the older one has ended, and leaves the process alone.
    """
    view = node.core.view
    here = set(view.members) if view is not None else set()
    incarnations = [
        identity
        for identity in node.recovery.state.identities
        if identity.node.node == victim.node
        and (identity.node == victim if victim.incarnation else identity.node not in here)
    ]
    mine = node.me.incarnation, node.world.process.me
    newest, its_process = (mine if victim.node == node.me.node else node.comm.life_of(victim.node)) or (0, None)
    found = [
        process
        for identity in incarnations
        for process in identity.processes
        if process != its_process or identity.node.incarnation >= newest
    ]
    return found if incarnations else None
