"""Stand-ins for Proxmox VE: the parts of a host by which corral knows it, and in PVE/ the Perl modules below a
plugin."""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

PERL = Path(__file__).parent

# The real program keeps one file for all hosts. So does this one, if /etc/pve leads to a shared directory.
PVESM = r"""#!/bin/sh
set -e
case $1 in
add)
    [ -e /usr/share/perl5/PVE/Storage/Custom/CorralPlugin.pm ] || { echo "unknown type $2" >&2; exit 255; }
    mountpoint -q "$5" || { echo "$5 is not mounted" >&2; exit 255; }
    printf '%s: %s\n\tpath %s\n\tcontent %s\n\n' "$2" "$3" "$5" "$7" >> /etc/pve/storage.cfg ;;
remove) sed -i "/^[a-z]*: $2\$/,/^\$/d" /etc/pve/storage.cfg ;;
esac
"""

COROSYNC = """\
totem {{
  version: 2
  cluster_name: pve
  token: 30000
  crypto_cipher: none
  crypto_hash: none
}}
logging {{
  to_syslog: yes
}}
quorum {{
  provider: corosync_votequorum
}}
nodelist {{
{nodes}}}
"""


def corosync_conf(hosts: Mapping[str, Sequence[str]]) -> str:
    """`hosts` has the address on each link, by the name of the host."""
    nodes = ""
    for number, (name, addresses) in enumerate(hosts.items(), 1):
        rings = "".join(f"    ring{link}_addr: {address}\n" for link, address in enumerate(addresses))
        nodes += f"  node {{\n    name: {name}\n    nodeid: {number}\n    quorum_votes: 1\n{rings}  }}\n"
    return COROSYNC.format(nodes=nodes)


def disguise(hosts: Mapping[str, Sequence[str]]) -> str:
    """Returns the script that makes a machine look like a host of Proxmox VE."""
    return f"""
        mkdir -p /etc/pve /etc/corosync /usr/share/perl5/PVE/Storage
        printf %s {shlex.quote(corosync_conf(hosts))} > /etc/corosync/corosync.conf
        printf %s {shlex.quote(PVESM)} > /usr/sbin/pvesm
        chmod +x /usr/sbin/pvesm
    """
