"""The steps of snapshots.py and moves.py on one set of hosts, whose start takes as long as several steps.

python -m tests.integration.guest_stories DIRECTORY
"""

import shutil
import sys

from corral.localcluster.demo.ha.hosts import DISK_SIZE, until
from tests.integration import moves, protected, snapshots


def clear(hosts):
    """Removes all guests with their files, and the edits that the services have kept."""
    for guest in hosts.overview().guests:
        hosts.corral("guest", "stop", "--force", guest.name)
        hosts.corral("guest", "unprotect", guest.name)
    for node in hosts.machines:
        for uuid in hosts.virsh(node, "list", "--uuid").split():
            hosts.virsh(node, "destroy", uuid)
        for uuid in hosts.virsh(node, "list", "--all", "--uuid").split():
            hosts.virsh(node, "undefine", uuid)
    for path in (*hosts.datastore(1).parent.glob("mnt-*/[!.]*"), *hosts.directory.glob("host*/guests/edits/*")):
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    until("the space of the files", lambda: shutil.disk_usage(hosts.datastore(1)).free > DISK_SIZE * 0.8)


if __name__ == "__main__":
    protected.play(sys.argv[1], (*snapshots.STEPS, clear, *moves.STEPS))
