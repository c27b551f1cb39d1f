"""The directory of `corral init` on the operator's machine. It follows the cluster through each change of the nodes.

DIRECTORY/cluster.toml    the newest configuration that a command has seen
DIRECTORY/machines.json   how `corral init --ssh` and `corral node add` have reached the machines
DIRECTORY/pki/            the certificate authority
"""

import os
from pathlib import Path
from typing import NamedTuple

import msgspec

from corral.base.errors import ClusterError, ConfigurationError
from corral.base.text import shell_word
from corral.config.schema import ClusterConfig, load
from corral.config.text import dumps, is_edited
from corral.real.atomic import write_file


class Access(msgspec.Struct, frozen=True, omit_defaults=True):
    """The content of machines.json. `destinations` has the destination for ssh of each node, by its name."""

    prefix: str = ""
    ssh_config: str = ""
    destinations: dict[str, str] = {}


class InitDirectory(NamedTuple):
    root: Path

    @property
    def pki(self) -> Path:
        return self.root / "pki"

    @property
    def exists(self) -> bool:
        return os.path.isfile(self.root / "cluster.toml") and os.path.isdir(self.pki)

    @property
    def has_authority(self) -> bool:
        """Returns whether this is more than the /etc/corral of a node."""
        return self.exists and os.path.isfile(self.pki / "ca.key")

    def config(self) -> ClusterConfig:
        return load(self.root / "cluster.toml")

    def require_cluster(self, config: ClusterConfig) -> None:
        if config.uuid != self.config().uuid:
            raise ClusterError(f"{self.root} belongs to another cluster than the node that has answered")

    def follow(self, config: ClusterConfig) -> None:
        """Stores a newer configuration. Raises ClusterError if it belongs to another cluster, or if the file has an
        edit that would be lost."""
        self.require_cluster(config)
        known = self.config()
        if is_edited(known):
            word = shell_word(str(self.root))
            raise ClusterError(
                f"{self.root / 'cluster.toml'} was edited; apply the edit with `corral config apply --dir {word}`, or "
                f"discard it with `corral config reset --dir {word}`"
            )
        if config.version > known.version:
            self._store(known, config)

    def reset(self, config: ClusterConfig) -> str:
        """Stores the configuration in any case. Returns the path of a copy of the former file if that was edited."""
        known, copy = self.config(), self.root / "cluster.toml.old"
        if edited := is_edited(known):
            write_file(copy, (self.root / "cluster.toml").read_bytes(), 0o600)
        self._store(known, config)
        return str(copy) if edited else ""

    def _store(self, known: ClusterConfig, config: ClusterConfig) -> None:
        """Writes the configuration, and deletes the archives and keys of the nodes that were removed."""
        for entry in known.nodes:
            if entry.id not in config.node_ids:
                for path in (self.root / f"{Path(entry.name).name}.tar.gz", *self.pki.glob(f"node-{entry.id}.*")):
                    path.unlink(missing_ok=True)
        write_file(self.root / "cluster.toml", dumps(config).encode(), 0o600)

    def access(self) -> Access:
        path = self.root / "machines.json"
        try:
            return msgspec.json.decode(path.read_bytes(), type=Access)
        except FileNotFoundError:
            return Access()
        except msgspec.DecodeError as error:
            raise ConfigurationError(f"{path} cannot be read ({error}); correct or remove it") from None

    def remember(self, more: Access) -> None:
        """Adds destinations. The first prefix stays, because it is that of most machines."""
        known = self.access()
        merged = Access(
            known.prefix or more.prefix, more.ssh_config or known.ssh_config, known.destinations | more.destinations
        )
        if merged != known:
            write_file(self.root / "machines.json", msgspec.json.format(msgspec.json.encode(merged)) + b"\n", 0o600)
