"""Installs corral on hosts that have none. Such a host has no steps yet, so this is done by the shell."""

import shlex
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from corral.deploy import trees
from corral.deploy.adapters import packages
from corral.deploy.adapters.shell import Shell
from corral.deploy.adapters.switch.installations import COMPLETE, PARTS
from corral.deploy.reach.login import on_each

INSTALL_SECONDS: Final = 900.0

# It offers the man pages and the completions of a tree. A host works without them, so an error ends nothing.
LINK_PAGES: Final = r"""
for each in man bash-completion zsh fish; do
    shared=/usr/local/share/$each
    [ ! -d $shared ] || find $shared/ -xtype l -lname "$prefix/*" -delete || true
    if [ -e "$prefix/tree.json" ] && [ -d "$prefix/share/$each" ]; then
        mkdir -p $shared && cp --recursive --symbolic-link --force "$prefix/share/$each/." $shared/ || true
    fi
done
"""

# The installation is complete when it has its directory bin. The script replaces only the parts of an installation
# that does not work, so it refuses a prefix such as /usr/local.
INSTALL: Final = f"""\
set -e
umask 022
mkdir -p "$prefix" /usr/local/bin
cd "$prefix"
exec 8<.
flock 8
! bin/corral --version >/dev/null 2>&1 || exit 0
for part in {" ".join(PARTS)}; do
    if [ -e $part ] && [ ! -e tree.json ] && [ ! -e pyvenv.cfg ]; then
        echo "$prefix/$part belongs to no installation of corral; name a new directory with --prefix" >&2
        exit 1
    fi
done
rm -rf .new
set -- $(df -Pk . | tail -n 1)
[ "$4" -ge $needed ] || {{ echo "$6 has only $(($4 / 1024)) MiB free; make room for $((needed / 1024))" >&2; exit 1; }}
trap 'rm -rf .new' EXIT
mkdir .new
tar -C .new --no-same-owner -xzf -
.new/bin/python3 -I -m {COMPLETE}
ln -sf "$prefix/bin/corral" /usr/local/bin/corral
sync --file-system .
rm -rf bin
mv .new/tree.json .
for part in {" ".join(PARTS[1:])}; do
    rm -rf $part
    [ ! -e .new/$part ] || mv .new/$part .
    sync .
done{LINK_PAGES}"""


def corral_script(prefix: str) -> str:
    """Returns the script that installs the tree in its standard input."""
    return f"prefix={shlex.quote(prefix)} needed={packages.NEEDED}\n{INSTALL}"


def install_corral(shells: Sequence[Shell], prefix: str, wishes: trees.Wishes, tell: Callable[[str], None]) -> None:
    """Installs corral in the directory `prefix` of all hosts at the same time. Raises ClusterError with the errors of
    all hosts, after the others have finished."""
    with tempfile.TemporaryDirectory(prefix="corral-trees-") as scratch:
        files = trees.provide(on_each(shells, trees.look), wishes, Path(scratch), tell)
        version = trees.manifest_of(files[0], is_checked=True).version
        tell(f"{', '.join(shell.name for shell in shells)}: install corral {version} in {prefix}")
        on_each(
            list(zip(shells, files, strict=True)),
            lambda pair: pair[0].run(corral_script(prefix), given=pair[1], seconds=INSTALL_SECONDS),
        )
