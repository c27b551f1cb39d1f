"""corral for the nodes, as an archive of /opt/corral.

`corral init --ssh` leaves such an installation alone. In a guest pip would need a minute, and Python would need many
seconds to compile the sources, so the host does both. The libraries are those of the Python that runs the rig.
"""

import compileall
import py_compile
import shutil
import sys
import tarfile
import tempfile
import venv
import zipfile
from importlib import metadata
from pathlib import Path
from typing import Final

import msgspec

import corral
from tests.support import builds

PREFIX: Final = "/opt/corral"
PROGRAM: Final = "#!{prefix}/bin/python\nimport sys\nfrom {module} import {function}\nsys.exit({function}())\n"
# The machine has only the programs of libvirt, without its units and its user. Migrations log in with ssh.
LIBVIRT: Final = """
useradd --system --user-group libvirt-qemu
printf '%s\\n' 'user = "root"' 'group = "root"' 'stdio_handler = "file"' 'security_driver = "none"' \\
    'cgroup_controllers = []' 'namespaces = []' 'max_core = 0' > /etc/libvirt/qemu.conf
echo 'auth_unix_rw = "none"' > /etc/libvirt/libvirtd.conf
printf '%s\\n' '[Unit]' After=dbus.service '[Service]' Type=notify ExecStart=libvirtd KillMode=process \\
    'ExecReload=kill -HUP $MAINPID' > /etc/systemd/system/libvirtd.service
printf '%s\\n' 'IdentityFile /rig/operator-key' 'UserKnownHostsFile /rig/known-hosts' > /etc/ssh/ssh_config.d/rig.conf
systemctl add-wants multi-user.target libvirtd
systemctl start libvirtd
"""


def pack(source: Path | None, archive: Path) -> None:
    """Writes the archive. `source`: a wheel or a checkout; otherwise it is the corral that runs here."""
    with tempfile.TemporaryDirectory(dir=archive.parent) as name:
        prefix = Path(name)
        prefix.chmod(0o755)
        venv.create(prefix, symlinks=True)
        packages = prefix / f"lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
        (packages / "libraries.pth").write_text(f"{Path(msgspec.__file__).parents[1]}\n")
        if source is not None and source.suffix == ".whl":
            with zipfile.ZipFile(source) as wheel:
                wheel.extractall(packages)
        else:
            package = Path(corral.__file__).parent if source is None else source / "src/corral"
            shutil.copytree(package, packages / "corral")
        if not (packages / "corral/real/syscalls.py").exists():
            builds.supply_system_calls(packages)
        compileall.compile_dir(packages, quiet=2, invalidation_mode=py_compile.PycInvalidationMode.TIMESTAMP)
        if not any(packages.glob("corral/dlm/*.so")):
            (prefix / "pure-python").touch()  # Health does not warn of the choice.
        owners = map(metadata.distribution, ("corral", "pip"))  # `corral upgrade` needs pip.
        for entry in (entry for each in owners for entry in each.entry_points.select(group="console_scripts")):
            program = prefix / "bin" / entry.name
            program.write_text(PROGRAM.format(prefix=PREFIX, module=entry.module, function=entry.attr))
            program.chmod(0o755)
        with tarfile.open(archive, "w") as tar:
            tar.add(prefix, PREFIX)
