"""The files of a new cluster of several machines: one archive for each node.

DIRECTORY/cluster.toml   the configuration, the same for all nodes
DIRECTORY/pki/           the certificate authority; with ca.key, anyone can create members
DIRECTORY/NAME.tar.gz    the files of node NAME, with their paths below /: configuration, its certificate, its first
                         state, and what systemd needs to run corrald
"""

import io
import os
import shutil
import tarfile
import tempfile
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

from corral.base.errors import ClusterError
from corral.base.firstround import first_round
from corral.base.ids import NodeId
from corral.config.schema import ClusterConfig, NodeConfig
from corral.config.text import dumps
from corral.deploy.adapters import units as unit
from corral.deploy.authority import create_authority, create_node
from corral.deploy.firststate import first_states
from corral.real.atomic import write_file
from corral.real.paths import exists

CONFIG: Final = "etc/corral/cluster.toml"
CERTIFICATES: Final = "etc/corral/pki"
STATE: Final = "var/lib/corral"


def make(directory: Path, config: ClusterConfig, prefix: str) -> None:
    """Creates all files, or none. Raises ClusterError when the directory is not empty."""
    if exists(directory) and any(directory.iterdir()):
        raise ClusterError(f"{directory} is not empty; name a new directory for a new cluster")
    directory.parent.mkdir(parents=True, exist_ok=True)
    new = Path(tempfile.mkdtemp(prefix=f".{directory.name}-", dir=directory.parent))
    try:
        (new / "cluster.toml").write_text(dumps(config))
        (new / "cluster.toml").chmod(0o600)  # parameters of fence devices are secrets
        create_authority(new / "pki", config.name)
        roots = {entry.id: new / f"root-{entry.id}" for entry in config.nodes}
        for root in roots.values():
            (root / STATE).parent.mkdir(parents=True)
        first_states(config, lambda node: roots[node] / STATE, first_round(int(time.time())))
        for entry in config.nodes:
            create_node(new / "pki", entry.id)
            for_systemd = unit.installed(prefix, entry.id, config.recover_ns, config.cman.provider)
            _furnish(roots[entry.id], config, credentials_of(new / "pki", entry.id), for_systemd)
            _pack(roots[entry.id], archive_of(new, entry), (STATE, *for_systemd))
            shutil.rmtree(roots[entry.id])
        os.replace(new, directory)
    except BaseException:
        shutil.rmtree(new, ignore_errors=True)
        raise


def archive_of(directory: Path, entry: NodeConfig) -> Path:
    return directory / f"{entry.name}.tar.gz"


def credentials_of(pki: Path, node: NodeId) -> dict[str, bytes]:
    """Returns the files with which a node proves its membership, by name."""
    return {name: (pki / name).read_bytes() for name in ("ca.crt", f"node-{node}.crt", f"node-{node}.key")}


def pack_node(
    archive: Path, config: ClusterConfig, node: NodeId, credentials: Mapping[str, bytes], prefix: str
) -> None:
    """Writes the archive of a node that gets its state from the other nodes."""
    for_systemd = unit.installed(prefix, node, config.recover_ns, config.cman.provider)
    with tempfile.TemporaryDirectory(prefix=".node-", dir=archive.parent) as root:
        _furnish(Path(root), config, credentials, for_systemd)
        _pack(Path(root), archive, for_systemd)


def _furnish(root: Path, config: ClusterConfig, credentials: Mapping[str, bytes], texts: dict[str, str]) -> None:
    """Adds the remaining files of a node to its archive's directory."""
    (root / CONFIG).parent.mkdir(parents=True, mode=0o700)
    (root / CONFIG).touch(mode=0o600)
    (root / CONFIG).write_text(dumps(config))
    (root / CERTIFICATES).mkdir(mode=0o700)
    for name, content in credentials.items():
        (root / CERTIFICATES / name).touch(mode=0o600 if name.endswith(".key") else 0o644)
        (root / CERTIFICATES / name).write_bytes(content)
    for name, text in texts.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def _pack(root: Path, archive: Path, files: Iterable[str]) -> None:
    """Packs `files`, and only directories that belong to corral, so unpacking changes no others."""

    def of_root(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = "root"
        member.mode = (0o700 if member.isdir() else 0o600) if _is_private(member.name) else 0o644
        return member

    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w:gz") as tar:
        for name in (str(Path(CONFIG).parent), *files):
            tar.add(root / name, name, filter=of_root)
    write_file(archive, packed.getvalue(), 0o600)


def _is_private(name: str) -> bool:
    """Returns False for certificates and for the files of systemd."""
    return name.startswith((str(Path(CONFIG).parent), STATE)) and not name.endswith(".crt")
