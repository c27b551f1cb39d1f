"""A machine with corral in its usual places, which becomes a node or stops being one. Each step may be repeated."""

import base64
import shlex
import shutil
import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final, final

import msgspec

from corral.api.transport import uses_ip
from corral.base.errors import ClusterError, PeerError
from corral.base.hostmounts import split_options
from corral.base.ids import NodeId
from corral.base.troubles import refuse
from corral.base.world import StoreDamaged
from corral.config.schema import ClusterConfig, NodeConfig, parse
from corral.config.text import dumps
from corral.corrald.fstab import NO_MOUNT
from corral.deploy import agents, archives, firewall
from corral.deploy.adapters import platforms, probe
from corral.deploy.adapters.shell import Failed, Shell, last_line
from corral.deploy.facts import Facts, Identity, mount_problems
from corral.deploy.firststate import first_states, highest_round
from corral.deploy.reach import checks, scripts
from corral.deploy.reach.hosts import Failures
from corral.deploy.shares import Share
from corral.deploy.steps.requests import Follow, Leave, Place, Step
from corral.deploy.trees.manifest import decode_manifest
from corral.deploy.waiting import Tell
from corral.mount.options import MountOptions
from corral.real.atomic import write_file
from corral.real.installation import MANIFEST

PROBE_SECONDS: Final = 120.0
USAGE_ERROR: Final = 2  # the exit status of a corral that does not know a step
MARK: Final = "corral-configuration"  # A login shell may print other lines before this one.
STEP_SECONDS: Final = 900.0  # An unmount may have much to write.


@final
class Machine:
    """Implements `Host`. `prefix` is the directory in which corral is installed there."""

    def __init__(self, shell: Shell, prefix: str) -> None:
        self.name: Final = shell.name
        self._shell = shell
        self._prefix = prefix

    def identify(self) -> Identity:
        return checks.decode(self.name, self._probe("identify"), Identity)

    def examine(self, share: Share | None = None, programs: Sequence[str] = ()) -> Facts:
        place = ("", "") if share is None else (share.device, share.mountpoint)
        return checks.decode(self.name, self._probe("examine", self._prefix, *place, *programs), Facts)

    def _probe(self, *arguments: str) -> str:
        script = f"exec {shlex.join([self._shell.python, '-IS', '-', *arguments])}"
        return self._shell.run(script, given=Path(probe.__file__), seconds=PROBE_SECONDS)

    def _run(self, script: str, given: Path | None = None) -> str:
        return self._shell.run(f"set -e\n{script}", given=given, seconds=STEP_SECONDS)

    # -- a new node

    def problems(
        self,
        config: ClusterConfig,
        node: NodeId,
        shares: Sequence[Share],
        members: Collection[NodeId],
    ) -> Iterator[str]:
        """Yields the reasons why this machine cannot be that node of `config`, and changes nothing."""
        programs = () if config.node(node).witness else agents.programs(config.fence)  # A witness fences no node.
        facts = self.examine(programs=programs)
        yield from checks.machine_problems(self.name, facts, config.uuid, self._prefix, "", "")
        if facts.cluster == config.uuid:
            for other in sorted(set(facts.nodes) & set(config.node_ids) - {node}):
                yield f"{self.name}: it is node {other} of this cluster already; name another machine"
        for mounted in shares:
            # A member may report another name of the device than the one by which each host mounts a datastore.
            datastore = config.datastore(mounted.filesystem)
            share = mounted if datastore is None else msgspec.structs.replace(mounted, device=datastore.device)
            table = f"{config.name}:{share.filesystem}"
            yield from checks.share_problems(self.name, self.examine(share), table, share.device, share.mountpoint)
        if shares:  # The machine also gets the lines of the datastores that no member has mounted.
            problems = [*platforms.host_problems(facts.platform, config.datastores)]
            for each in config.datastores:
                if all(share.filesystem != each.name for share in shares):
                    problems += mount_problems(self.examine(Share(each.name, "", each.mountpoint)), "", each.mountpoint)
            yield from (f"{self.name}: {problem}" for problem in problems)
        if uses_ip(config.comm.provider):  # corrald reports the faults of other transports.
            yield from self._network_problems(config, node, members, facts)

    def _network_problems(
        self, config: ClusterConfig, node: NodeId, members: Collection[NodeId], facts: Facts
    ) -> Iterator[str]:
        if not facts.running:
            for link, problem in firewall.taken_addresses(self._shell, config.node(node)).items():
                yield f"{problem}; choose another {'--link' if link else '--address'}"
        yield from firewall.closed_at_members(self._shell, config, node, members)

    def closed_ports(self, config: ClusterConfig, member: NodeId, node: NodeId, new: Shell) -> list[str]:
        """Returns the reasons why this member cannot call a new node on the machine `new`, where no corrald runs."""
        return firewall.closed_at_new_node(self._shell, config, member, node, new)

    def added_packages(self) -> tuple[str, ...]:
        """Returns the packages that `--with` has added to the tree on this machine."""
        file = shlex.quote(f"{self._prefix}/{MANIFEST}")
        text = last_line(self._run(f"printf '\\n:'; [ ! -e {file} ] || tr -d '\\n' < {file}"))[1:]
        return decode_manifest(text.encode(), f"{self.name}: {file}").packages if text else ()

    def has_files(self, config: ClusterConfig, node: NodeId) -> bool:
        """Returns whether corrald has run here as that node."""
        facts = self.identify()
        return facts.belongs_to(config.uuid) and node in facts.nodes

    def furnish(self, config: ClusterConfig, node: NodeId, credentials: Mapping[str, bytes]) -> None:
        """Gives the machine its configuration, its certificate and its units. It gets no first state. The files of a
        removed node of this cluster are set aside first."""
        facts = self.identify()
        if facts.cluster == config.uuid and facts.nodes and not set(facts.nodes) & set(config.node_ids):
            self.stop()
            self.set_aside()
        with tempfile.TemporaryDirectory(prefix="corral-node-") as directory:
            archive = Path(directory, "node.tar.gz")
            archives.pack_node(archive, config, node, credentials, self._prefix)
            self.unpack(archive)

    def unpack(self, archive: Path) -> None:
        self._run(scripts.UNPACK, archive)

    def start(self, node: NodeId) -> None:
        facts = self.identify()
        if not facts.running:
            self._run(scripts.start_script(self._prefix, node, facts))

    def mount_nothing(self) -> None:
        """Keeps corrald from mounting the datastores."""
        self._run(f"touch {NO_MOUNT}")

    def mount(self, config: ClusterConfig, shares: Sequence[Share], tell: Tell) -> None:
        """Mounts the datastores and the other filesystems, now and at each start of corrald. One that fails keeps no
        other from being mounted."""
        failures = Failures()
        for share in shares:
            tell(f"{self.name}: mount {share.mountpoint}, now and at each start of corrald")
        if config.datastores:
            self._run(f"rm -f {NO_MOUNT}")
            with failures.collecting():
                for line in self.perform(Follow(is_new=True)).lines:
                    tell(f"{self.name}: {line}")
        usual = str(MountOptions()).split(",")
        for share in (each for each in shares if config.datastore(each.filesystem) is None):
            options = [option for option in split_options(share.options) if option not in usual]
            with failures.collecting():
                self._run(scripts.mount_script(share.device, share.mountpoint, self.examine(share), options))
        refuse(failures.lines)

    # -- a node

    def perform[T](self, step: Step[T]) -> T:
        try:
            output = self._corral(shlex.join(["node-step", msgspec.json.encode(step).decode()]))
        except Failed as error:
            if error.status != USAGE_ERROR:
                raise
            raise ClusterError("its corral does not know this step; run `corral upgrade` first") from None
        answer: T = checks.decode(self.name, output, step.answer)
        return answer

    def _corral(self, arguments: str) -> str:
        return self._run(f"PATH={shlex.quote(self._prefix)}/bin:$PATH\ncorral {arguments}")

    def status(self) -> str:
        """Returns the text of `corral status`."""
        return self._corral("status || true")

    def is_running(self) -> bool:
        return self.identify().running

    def stop(self) -> None:
        self.perform(Leave())
        self._run(scripts.DISABLE)

    def set_aside(self) -> str:
        self._run(scripts.SET_ASIDE)
        return "/etc/corral.old and /var/lib/corral.old"

    # -- a survivor of a lost majority

    def configuration(self) -> ClusterConfig:
        """Returns the content of its cluster.toml. Raises ConfigurationError if that is missing or invalid."""
        output = self._run(f"echo {MARK}; [ ! -e {probe.CONFIG} ] || cat {probe.CONFIG}")
        return parse(output.partition(f"{MARK}\n")[2], f"{probe.CONFIG} of {self.name}", for_node=False)

    def reaches(self, entries: Sequence[NodeConfig]) -> list[NodeConfig]:
        """Returns those nodes whose corrald accepts a connection from this machine."""
        return firewall.accepting(self._shell, entries)

    def highest_round(self, tell: Tell) -> int:
        """Returns the highest round that this node has stored. A damaged state does not prevent a takeover."""
        rounds = [0]
        for line in self._run(f"echo {MARK}\n{scripts.ROUNDS}").partition(f"{MARK}\n")[2].splitlines():
            path, _, content = line.partition(" ")
            try:
                rounds.append(highest_round(base64.b64decode(content), path))
            except (StoreDamaged, PeerError) as error:
                tell(f"{self.name}: the tokens of locks follow the clock and the other survivors, because {error}")
        return max(rounds)

    def restart_as_new(self, config: ClusterConfig, node: NodeId, round: int) -> None:
        """Gives a stopped node the configuration and the first state of a new cluster, whose rounds begin above
        `round`. It keeps its certificate."""
        with tempfile.TemporaryDirectory(prefix="corral-node-") as directory:
            first_states(config, lambda each: Path(directory, str(each)), round)
            write_file(Path(directory, str(node), "cluster.toml"), dumps(config).encode(), 0o600)
            self._run(scripts.TAKE_OVER, Path(shutil.make_archive(f"{directory}/new", "tar", f"{directory}/{node}")))


@final
class Unmanaged:
    """Implements `Host` for a corrald on this machine whose files are not in the usual places. They are left alone."""

    def __init__(self, socket: str) -> None:
        self._socket = socket

    def perform[T](self, step: Step[T]) -> T:
        return step.run(Place(self._socket))

    def is_running(self) -> bool:
        return True

    def stop(self) -> None:
        self.perform(Leave())

    def start(self, node: NodeId) -> None:
        """Does nothing, because this corrald has answered the command."""

    def set_aside(self) -> str:
        return ""
