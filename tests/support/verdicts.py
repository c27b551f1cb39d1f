"""Snapshots of a healthy cluster of three machines, in which a test changes one fact."""

from msgspec.structs import replace

from corral.ipc.answers import ConfiguredNode, FenceSetup, FenceTable, FencingState, MembershipState, NodeState
from corral.ipc.condition import Installation, MountCondition, MountState, NodeCondition
from corral.monitor.snapshot import Snapshot

NAMES = {1: "alpha", 2: "beta", 3: "gamma"}
NOW = 1_800_000_000
YEAR = 365 * 24 * 3600
INSTALLATION = Installation(
    socket="/run/corral/corrald.sock",
    certificates="/etc/corral/pki",
    certificate_ends=NOW + YEAR,
    authority_ends=NOW + YEAR,
)
MOUNT = MountCondition(
    state=MountState.MOUNTED,
    mountpoint="/srv/data",
    device="/dev/sdb",
    filesystem="data",
    pid=70,
    size_bytes=1000 << 20,
    free_bytes=500 << 20,
)
CONDITION = NodeCondition(now=NOW, installation=INSTALLATION, mounts=(MOUNT,), config_digests={"[cman]": "00"})


def state_of(node, members=(1, 2, 3), view=None, fencing=None, condition=None, **fields):
    """`view`, `fencing` and `condition` are the fields of these parts that differ from those of a healthy node."""
    setup = FenceSetup(True, [], [FenceTable(member, "same") for member in members])
    nodes = [
        ConfiguredNode(id=each, name=name, address=f"{name}:7400", member=each in members, link=link)
        for each, name in NAMES.items()
        for link in ["up" if each in members else "down"]
    ]
    membership = MembershipState(
        cluster="home", node=node, incarnation=1, members=list(members), quorate=True, active=True, epoch=1,
        coordinator=1, lease=True, waits_for="", fence_setup=setup, nodes=nodes,
    )  # fmt: skip
    quiet = FencingState(round=1, done=True, waits_for="", fence_setup=setup, victims=[], history=[])
    state = NodeState(
        version="1",
        membership=replace(membership, **(view or {})),
        fencing=replace(quiet, **(fencing or {})),
        participants=[],
        condition=replace(CONDITION, **(condition or {})),
    )
    return replace(state, **fields)


def with_votes(snapshot, votes=None, **nodes):
    """Gives every answer these `votes`. A keyword is the name of a node, with the fields that differ for it."""

    def changed(state):
        entries = [replace(each, **{"votes": 1, **nodes.get(each.name, {})}) for each in state.membership.nodes]
        return replace(state, membership=replace(state.membership, nodes=entries, votes=votes))

    return replace(snapshot, nodes=snapshot.nodes | {node: changed(state) for node, state in snapshot.known.items()})


def snapshot_of(changed=None, members=(1, 2, 3)):
    """As node 1 takes it. `changed` has the states of the nodes that are not healthy."""
    return Snapshot(1, {node: state_of(node, members) for node in NAMES} | (changed or {}))
