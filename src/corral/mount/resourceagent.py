"""The OCF resource agent `ocf:corral:mount`, with which Pacemaker mounts a filesystem of corral on its nodes.

`corral install-mount-helper` writes it where resource agents are installed. It needs the helper of mount(8).
"""

from pathlib import Path
from typing import Final

DIRECTORY: Final = Path("/usr/lib/ocf/resource.d")
PLACE: Final = "corral/mount"

# Exit statuses of the OCF: 0 success or running, 1 error, 2 parameters that are wrong on this node,
# 3 unknown action, 6 parameters that are wrong on every node, 7 not running.
SCRIPT: Final = """\
#!/bin/sh
# Mounts a filesystem of corral. Parameters: device, directory, options, unit.
device=$OCF_RESKEY_device directory=$OCF_RESKEY_directory options=$OCF_RESKEY_options unit=${OCF_RESKEY_unit-corrald}

is_mounted() { findmnt --noheadings --types fuse.corral,fuseblk.corral --mountpoint "$directory" > /dev/null; }

# Without -c, umount(8) examines the directory first, and would wait with a mount that waits for its next process.
unmount() { umount -c "$@" "$(realpath --canonicalize-missing "$directory")"; }

monitor() {
    is_mounted || return 7
    # The kernel answers a plain stat from its cache, also when the process of the mount has ended; statfs reaches it.
    # Without a reply in time (124), the mount waits: for a fence, or for its next process while corrald restarts.
    # A recovery by Pacemaker cannot help, and would end the programs.
    # A signal may not end a stat that waits in the mount, so the timeout is for a shell that waits for it.
    timeout 10 sh -c 'stat --file-system "$1" & wait $!' sh "$directory" > /dev/null 2>&1
    case $? in 0 | 124) return 0 ;; esac
    echo "$directory is mounted, but does not answer" >&2
    return 1
}

start() {
    monitor && return 0
    is_mounted && umount -l "$directory"  # a mount whose process has ended
    if [ -n "$unit" ]; then systemctl start "$unit" || return 1; fi
    export CORRAL_MOUNT_CALLERS=$$  # nothing is mounted after this script was killed
    export CORRAL_MOUNT_AUTOMATIC=1  # after a repair, an operator mounts first
    # Pacemaker decides where a failed mount starts again, so corrald must not.
    mkdir -p "$directory" && mount -t corral -o "noautoremount${options:+,$options}" "$device" "$directory" || return 1
}

stop() {
    for signal in TERM KILL; do
        is_mounted || return 0
        unmount && return 0
        is_mounted || return 0  # it also fails after the unmount, if data could not be written
        # fuser waits too while the mount waits. The programs of such a mount get errors instead of a signal.
        timeout 20 sh -c 'fuser --kill "-$1" --ismountpoint --mount "$2" & wait $!' sh "$signal" "$directory"
        [ $? != 124 ] || unmount -f
        sleep 3
    done
    unmount || ! is_mounted
}

validate() {
    case $directory in /*) ;; *) echo "directory: $directory is not an absolute path" >&2; return 6 ;; esac
    case $device in /*) ;; *) echo "device: $device is not an absolute path" >&2; return 6 ;; esac
    [ -e "$device" ] || { echo "device: $device does not exist" >&2; return 2; }
}

metadata() {
    cat <<END
<?xml version="1.0"?>
<!DOCTYPE resource-agent SYSTEM "ra-api-1.dtd">
<resource-agent name="mount" version="1.0">
<version>1.0</version>
<longdesc lang="en">Mounts a filesystem of corral on this node, and starts corrald before it. Clone this resource to
mount the filesystem on all nodes.</longdesc>
<shortdesc lang="en">Mounts a filesystem of corral</shortdesc>
<parameters>
<parameter name="device" required="1" unique="0">
<longdesc lang="en">The shared block device or image.</longdesc>
<shortdesc lang="en">device</shortdesc>
<content type="string"/>
</parameter>
<parameter name="directory" required="1" unique="1">
<longdesc lang="en">The mountpoint. It is created if it is missing.</longdesc>
<shortdesc lang="en">mountpoint</shortdesc>
<content type="string"/>
</parameter>
<parameter name="options" required="0" unique="0">
<longdesc lang="en">Options of mount(8), such as ro or noexec.</longdesc>
<shortdesc lang="en">mount options</shortdesc>
<content type="string"/>
</parameter>
<parameter name="unit" required="0" unique="0">
<longdesc lang="en">The systemd unit of corrald, which is started first. Empty: not started here.</longdesc>
<shortdesc lang="en">unit of corrald</shortdesc>
<content type="string" default="corrald"/>
</parameter>
</parameters>
<actions>
<action name="start" timeout="600s"/>
<action name="stop" timeout="120s"/>
<action name="monitor" depth="0" timeout="20s" interval="20s"/>
<action name="validate-all" timeout="20s"/>
<action name="meta-data" timeout="5s"/>
</actions>
</resource-agent>
END
}

case $1 in
    meta-data) metadata ;;
    validate-all) validate ;;
    monitor) monitor ;;
    start) validate && start ;;
    stop) stop ;;
    *) echo "usage: $0 start|stop|monitor|validate-all|meta-data" >&2; exit 3 ;;
esac
"""
