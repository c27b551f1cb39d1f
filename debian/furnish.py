"""Adds to the Debian package what corral itself can describe: man pages, completion, unit, mount helpers, agent.

python debian/furnish.py ROOT      ROOT is the directory of the package's files
"""

import sys
from pathlib import Path

import manpages
from click.shell_completion import get_completion_class

from corral.cli.main import main as corral
from corral.corrald.main import parser
from corral.deploy import units as unit
from corral.mount import helpers, resourceagent

DEBIAN = Path(__file__).parent
COMPLETIONS = {
    "bash": "usr/share/bash-completion/completions/corral",
    "zsh": "usr/share/zsh/vendor-completions/_corral",
    "fish": "usr/share/fish/vendor_completions.d/corral.fish",
}


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def furnish(root: Path) -> None:
    # debhelper knows the directories of these, which depend on the release of Debian.
    write(DEBIAN / "corral.corrald.service", unit.packaged())
    write(DEBIAN / "corral.corral-metrics.service", unit.metrics())
    write(DEBIAN / "corral.corral-web.service", unit.web())
    write(DEBIAN / "corral.corral-scrub.service", unit.scrub())
    write(DEBIAN / "corral.corral-scrub.timer", unit.SCRUB_TIMER_TEXT)
    write(DEBIAN / "corral.sysusers", unit.GROUP_TEXT)
    for shell, place in COMPLETIONS.items():
        completion = get_completion_class(shell)
        assert completion is not None
        write(root / place, completion(corral, {}, "corral", "_CORRAL_COMPLETE").source())
    for name, text in helpers.helpers(f"{unit.PACKAGE}/bin/corral").items():
        write(root / "usr/sbin" / name, text, 0o755)
    write(root / "usr/lib/ocf/resource.d" / resourceagent.PLACE, resourceagent.SCRIPT, 0o755)
    pages = manpages.of_commands(corral, "corral") | {"corrald.8": manpages.of_parser(parser())}
    for name, text in pages.items():
        write(root / "usr/share/man" / f"man{name[-1]}" / name, text)
    for name in helpers.ACTIONS:
        command = "corral-gfs-umount" if name.startswith("umount") else "corral-gfs-mount"
        write(root / "usr/share/man/man8" / f"{name}.8", f".so man1/{command}.1\n")


if __name__ == "__main__":
    furnish(Path(sys.argv[1]))
