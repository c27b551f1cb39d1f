"""The files of `corral up`, and the creation of a new local cluster.

DIR/cluster.toml   the configuration        DIR/nodeI/corrald.sock  DIR/nodeI/mnt  DIR/nodeI/log  DIR/nodeI/pid
DIR/pki/           certificates             DIR/nodeI/state/        the state of node I
DIR/disk.img       the shared disk         DIR/underlay/           another cluster below it (underlay.py)
DIR/nodeI/mnt-NAME the mount point of a datastore
DIR/removed/       the directories of removed nodes
DIR/lockproto      the name of the mounts' lock manager, if one was chosen
"""

import os
import pwd
import random
import re
import shutil
import socket
import uuid
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from corral.base.errors import AccessDenied, ClusterError, ConfigurationError
from corral.base.ids import NodeId
from corral.base.text import shell_word
from corral.base.time import Seconds, from_seconds
from corral.config.datastores import DatastoreConfig
from corral.config.fence import FenceConfig, process_fencing
from corral.config.schema import (
    DETECT_MAX,
    DETECT_MIN,
    DISK_TIMEOUT_MAX,
    NODES_MAX,
    TCP,
    ClusterConfig,
    CmanTable,
    CommTable,
    NodeConfig,
    load,
    require_installed,
)
from corral.localcluster.underlay import KINDS, Underlay
from corral.mount import processes
from corral.real.installation import local_nodes_in
from corral.real.paths import exists
from corral.real.proc import procfs
from corral.real.proc.process import machine_id
lazy from corral.config.edits import assigned
lazy from corral.config.text import write
lazy from corral.deploy import authority
lazy from corral.deploy.agents import check_here
lazy from corral.deploy.changing import check_proposal
lazy from corral.deploy.firststate import first_states

# Below Linux's ephemeral ports, so that the kernel does not give one to another program.
PORTS: Final = range(20000, 30000)


class NodeFiles(NamedTuple):
    """The files of one node of a local cluster. Those of the mount of a datastore have a `suffix` with its name."""

    root: Path
    suffix: str = ""

    @property
    def socket(self) -> Path:
        return self.root / "corrald.sock"

    @property
    def state(self) -> Path:
        return self.root / "state"

    @property
    def participants(self) -> Path:
        return self.state / "participants"

    @property
    def log(self) -> Path:
        return self.root / "log"

    @property
    def pid(self) -> Path:
        return self.root / "pid"

    @property
    def new(self) -> Path:
        """This file exists until `corral node add` has completed the node."""
        return self.root / "new"

    @property
    def is_new(self) -> bool:
        return self.new.exists() or not self.root.exists()

    @property
    def mount(self) -> Path:
        return self.root / f"mnt{self.suffix}"

    @property
    def notes(self) -> Path:
        return self.state / "notes.json"

    @property
    def mount_pid(self) -> Path:
        return self.root / f"mount{self.suffix}.pid"

    @property
    def mount_log(self) -> Path:
        return self.root / f"mount{self.suffix}.log"


class Layout(NamedTuple):
    """The files of a local cluster. With `datastore`, its disk and its mounts are those of that datastore."""

    root: Path
    datastore: DatastoreConfig | None = None

    @property
    def config(self) -> Path:
        return self.root / "cluster.toml"

    @property
    def pki(self) -> Path:
        return self.root / "pki"

    @property
    def disk(self) -> Path:
        return self.root / "disk.img" if self.datastore is None else Path(self.datastore.device)

    @property
    def underlay(self) -> Path:
        return self.root / "underlay"

    @property
    def lockproto(self) -> Path:
        return self.root / "lockproto"

    def node(self, node: NodeId) -> NodeFiles:
        return NodeFiles(self.root / f"node{node}", "" if self.datastore is None else f"-{self.datastore.name}")

    @property
    def removed(self) -> Path:
        return self.root / "removed"

    def node_directories(self) -> list[NodeId]:
        """Returns the nodes that have a directory, whether the configuration has them or not."""
        return [each.node for each in local_nodes_in(self.root)]

    def load(self) -> ClusterConfig:
        if not exists(self.config):
            self.refuse_orphans()
            raise ClusterError(
                f"there is no cluster in {self.root}; `corral up --dir {shell_word(str(self.root))}` creates one"
            )
        owner = self.config.stat().st_uid
        if os.geteuid() not in (0, owner):
            # The caller could neither signal nor query its processes, and silence would look like success.
            raise AccessDenied(
                f"the cluster in {self.root} belongs to {_name(owner)}; run this command as that user or as root"
            )
        for node in self.node_directories() if os.geteuid() != 0 else ():
            corrald = processes.read_pid_file(self.node(node).pid)
            if corrald is not None and procfs.status_of(corrald.pid).get("Uid", [""])[0] == "0":
                raise AccessDenied(
                    f"root has started node {node} of the cluster in {self.root}; run this command as root"
                )
        return load(self.config, for_node=False)

    def refuse_orphans(self) -> None:
        """Raises ClusterError if the files of a running cluster were removed. The pid files are gone too, so it knows
        the daemons by their logs."""
        log = re.compile(rf"{re.escape(str(self.root.resolve()))}/node\d+/log \(deleted\)")
        if left := [str(pid) for pid in procfs.pids() if log.fullmatch(procfs.error_output_of(pid))]:
            raise ClusterError(
                f"the files of the cluster in {self.root} were removed while it ran, and its processes remain; end "
                f"them with: kill {' '.join(left)}"
            )


def _name(user: int) -> str:
    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:
        return f"user {user}"


def free_port(taken: set[int]) -> int:
    """A loopback port that is free for TCP and UDP now. No other process gets the same port from here until this
    process ends, when the nodes that it starts listen: it cannot bind the name that stands for the port."""
    for _ in range(200):
        port = random.SystemRandom().choice(PORTS)
        if port in taken:
            continue
        claim = socket.socket(socket.AF_UNIX)
        try:
            claim.bind(f"\0corral-port-{port}")
            with (
                socket.socket(socket.AF_INET, socket.SOCK_STREAM) as tcp,
                socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp,
            ):
                tcp.bind(("127.0.0.1", port))
                udp.bind(("127.0.0.1", port))
        except OSError:
            claim.close()
            continue
        claim.detach()  # it stays open until this process ends
        taken.add(port)
        return port
    raise ClusterError(f"no free port on 127.0.0.1 between {PORTS.start} and {PORTS.stop}; end programs that use them")


def make(
    layout: Layout,
    nodes: int,
    *,
    name: str = "local",
    detect: Seconds = 0.5,
    over: str = "native",
    disk_timeout: Seconds | None = None,
    transport: str = TCP,
    fence: FenceConfig | None = None,
    assignments: Sequence[tuple[str, str]] = (),
) -> ClusterConfig:
    """A new local cluster: configuration, certificates, first state. `over`: the provider of its membership.
    `assignments` are keys and values as in `corral config set`. Raises ConfigurationError or ClusterError."""
    if over in KINDS and (missing := Underlay.missing(over)):
        raise ClusterError(missing)
    if not 1 <= nodes <= NODES_MAX:
        raise ConfigurationError(f"a cluster has 1 to {NODES_MAX} nodes, not {nodes}")
    if not DETECT_MIN <= detect <= DETECT_MAX:  # true for NaN as well
        raise ConfigurationError(f"detect is {DETECT_MIN:g} to {DETECT_MAX:g} seconds, not {detect:g}")
    if disk_timeout is not None and not 10 * detect <= disk_timeout <= DISK_TIMEOUT_MAX:
        raise ConfigurationError(
            f"disk_timeout is {10 * detect:g} to {DISK_TIMEOUT_MAX:g} seconds, not {disk_timeout:g}"
        )

    def configure() -> ClusterConfig:
        ids = range(1, nodes + 1)
        taken: set[int] = set()
        config = ClusterConfig(
            name,
            str(uuid.uuid4()),
            from_seconds(detect),
            from_seconds(5 * detect),
            tuple(NodeConfig(node, f"127.0.0.1:{free_port(taken)}", f"node{node}") for node in ids),
            fence or process_fencing(ids, machine=machine_id()),
            CmanTable(over, two_node=nodes == 2),
            disk_timeout_ns=None if disk_timeout is None else from_seconds(disk_timeout),
            comm=CommTable(transport),
        )
        config = assigned(config, assignments)
        require_installed(config)
        check_proposal(None, config)
        list(check_here(config.fence))  # It refuses a misspelt agent. Health reports one that is missing.
        return config

    try:
        layout.root.mkdir(mode=0o755, parents=True, exist_ok=True)
        with processes.alone(layout.root):
            if layout.config.exists():
                return layout.load()  # another command created the cluster first
            if any(layout.root.iterdir()):
                layout.refuse_orphans()
                raise ClusterError(f"{layout.root} is not empty and has no cluster; name an empty or new directory")
            return _fill(layout, configure())
    except OSError as error:
        raise ClusterError(f"no cluster can be created in {layout.root}: {error.strerror or error}") from None


def _fill(layout: Layout, config: ClusterConfig) -> ClusterConfig:
    """Creates all files of a new cluster, or none, because half a cluster would prevent the next attempt."""
    entries = config.nodes
    temporary = layout.config.with_suffix(".new")
    try:
        authority.create_authority(layout.pki, config.name)
        for entry in entries:
            authority.create_node(layout.pki, entry.id)
            layout.node(entry.id).root.mkdir(0o755)
        first_states(config, lambda node: layout.node(node).state)
        if config.cman.provider in KINDS:
            program = Underlay.of(layout.underlay, config).make()
            config = msgspec.structs.replace(config, cman=msgspec.structs.replace(config.cman, program=program))
        # This file is written last: a directory with cluster.toml has a complete cluster.
        temporary.touch(0o600)  # The file may have passwords.
        write(config, temporary)
        os.replace(temporary, layout.config)
    except BaseException:
        temporary.unlink(missing_ok=True)
        for part in (layout.pki, layout.underlay, *(layout.node(entry.id).root for entry in entries)):
            shutil.rmtree(part, ignore_errors=True)
        raise
    return config
