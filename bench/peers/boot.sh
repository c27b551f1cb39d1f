# The end of process 1 of a node, whose root is that of this machine, read only. rig.py sets the variables.
set -e
mount -t proc none /proc
mount -t sysfs none /sys
mkdir -p /dev/shm /dev/pts
ln -s /proc/self/fd /dev/fd
ln -s . /dev/misc # libdlm looks there
for directory in /dev/shm /run /mnt /var/log /var/lib; do mount -t tmpfs none $directory; done
mkdir -p /run/lock/iscsi /run/uml/lib /mnt/rig /mnt/fs /mnt/etc/upper /mnt/etc/work
mount -t hostfs -o "$DIRECTORY" none /mnt/rig

ln -s /usr/lib/uml/modules /run/uml/lib/modules
export MODPROBE_OPTIONS="-d /run/uml"
modprobe -a overlay configfs fuse loop sd_mod iscsi_tcp
mount -t configfs none /sys/kernel/config
mount -t overlay -o lowerdir=/etc,upperdir=/mnt/etc/upper,workdir=/mnt/etc/work none /etc

hostname "n$NODE"
ip -batch "/mnt/rig/network.$NODE"
busybox syslogd -O "/mnt/rig/syslog.$NODE"

# target.c needs each transfer in one PDU, and answers no ping.
iscsistart -i "iqn.2026-01.test:n$NODE" -t iqn.2026-01.test:fabric -g 1 -a "$HOST" \
    -P node.session.iscsi.FirstBurstLength=4194304 -P 'node.conn[0].iscsi.MaxRecvDataSegmentLength=4194304' \
    -P 'node.conn[0].timeo.noop_out_interval=0' -P 'node.conn[0].timeo.noop_out_timeout=0' \
    -P node.session.cmds_max=256 -P node.session.queue_depth=128
until [ -e /sys/block/sda/queue/scheduler ]; do sleep 0.1; done
echo none > /sys/block/sda/queue/scheduler
echo 0 > /sys/block/sda/queue/rotational
echo 600 > /sys/block/sda/device/timeout
"$PYTHON" -m bench.peers.agent "$HOST" "$NODE" &
wait $! # The shell also reaps the orphans.
