"""The health of a node whose corrald does not answer. Its facts come from files, and from the guardians of mounts."""

from corral.base.errors import AccessDenied, NoAnswer
from corral.config.names import NodeNames
from corral.ipc.condition import Installation
from corral.monitor import findings
from corral.monitor.health import CLUSTER, check_mount, verdict_from
from corral.monitor.ownmounts import waiting_for
from corral.monitor.steps import Site
from corral.monitor.verdict import CheckCode, Verdict
from corral.real import endnote
from corral.real.installation import has_filesystem, local_node_of


def unreachable(socket: str, error: str | Exception, local_cluster: str = "") -> Verdict:
    """The verdict when no snapshot could be taken. `local_cluster`: the directory of `corral up`; by default that of
    the socket, if it has one."""
    site = _silent_site(socket, local_cluster)
    errors = (error, error.__cause__) if isinstance(error, Exception) else ()
    denied = any(isinstance(each, AccessDenied | PermissionError) for each in errors)
    silent = any(isinstance(each, NoAnswer) for each in errors)
    finding = findings.CorraldUnreachable(socket, str(error), denied, silent, "" if denied else endnote.read(socket))
    waiting = [each for node, mount in waiting_for(socket, local_cluster) for each in check_mount(node, mount)]
    return verdict_from([(CheckCode.CORRALD_UNREACHABLE, CLUSTER, finding), *waiting], site)


def waiting_lines(socket: str) -> list[str]:
    """Returns the cause and the next step of each mount that waits for a corrald which does not answer."""
    failed = [each for node, mount in waiting_for(socket) for each in check_mount(node, mount)]
    checks = verdict_from(failed, _silent_site(socket, "")).checks
    return [line for check in checks for line in (check.cause, f"what to do: {check.next_step}")]


def _silent_site(socket: str, local_cluster: str) -> Site:
    if not local_cluster and (node := local_node_of(socket)):
        local_cluster = str(node.cluster)
    return Site(
        NodeNames(()), CLUSTER, {CLUSTER: Installation(socket=socket)}, local_cluster,
        local_filesystem=bool(local_cluster) and has_filesystem(local_cluster), answers=False,
    )  # fmt: skip
