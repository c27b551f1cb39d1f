#!/bin/sh
# Init of the guest. The host's files are its root, read only. Environment, from the kernel's command line: SHARED, a directory
# on the host for results; PYTHON and SOURCE, which run corral; PARTS, the names of the functions below.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin PYTHONPATH=$SOURCE PYTHONDONTWRITEBYTECODE=1 PYTHONUNBUFFERED=1 TMPDIR=/run
mount -t proc none /proc
mount -t sysfs none /sys
mount -t hostfs none /mnt -o "$SHARED"
mount -t tmpfs none /run
modules=/usr/lib/uml/modules/$(uname -r)/kernel
for module in lib/crc-ccitt net/ipv6/ipv6 net/llc/llc net/802/stp net/bridge/bridge drivers/net/veth fs/fuse/fuse \
    net/sched/sch_ingress net/sched/cls_u32 net/sched/act_pedit net/ipv4/udp_tunnel net/ipv6/ip6_udp_tunnel net/tipc/tipc; do
    insmod "$modules/$module.ko"
done
ip link set lo up
ip link add bridge type bridge && ip link set bridge up
for node in 1 2 3; do
    ip netns add node$node
    ip link add port$node type veth peer name eth0 netns node$node
    # TIPC bypasses the bearer between namespaces of one kernel. It recognizes them by word 13 of its discovery messages.
    tc qdisc add dev port$node ingress
    tc filter add dev port$node ingress protocol 0x88ca u32 match u32 0x1a000000 0x1e000000 at 0 \
        action pedit munge offset 52 u32 set 0
    ip link set port$node master bridge up
    ip -n node$node address add 192.0.2.$node/24 dev eth0
    ip -n node$node link set lo up
    ip -n node$node link set eth0 up
    ip netns exec node$node tipc node set identity node$node
    ip netns exec node$node tipc bearer enable media eth device eth0
done

sockets() { "$PYTHON" -m tests.tipc.sockets; }

cluster() { "$PYTHON" -m tests.tipc.cluster /run/cluster || { cp -r /run/cluster /mnt/cluster-files; false; }; }

demo() { # On a busy host, the guest stands still for longer than the demo's own `detect`.
    "$PYTHON" -c 'from corral.cli.main import main; main()' demo --quick --transport tipc --set detect=4 --set recover=20 \
        --keep-logs /mnt/demo-files
}

until_reports() { # a node, its newest members; fails when that takes longer than a minute
    tries=300
    until tail -n 1 "/run/$1" | grep -qF "\"members\": [$2]"; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "node $1 does not report the members $2"; cat "/run/$1"; return 1; }
        sleep 0.2
    done
}

membership() {
    for node in 1 2 3; do
        CORRAL_CLUSTER=trial CORRAL_NODE=$node CORRAL_NODES="1=alpha 2=beta 3=gamma" \
            ip netns exec node$node "$PYTHON" -m corral.corrald.memberships.tipc < /dev/console > /run/$node &
    done
    for node in 1 2 3; do until_reports $node "1, 2, 3" || return; done
    kill -9 $!
    until_reports 1 "1, 2" || return
    ip -n node2 link set eth0 down
    until_reports 1 "1" && until_reports 2 "2" && echo "three nodes report each other, a killed program and a cut link"
}

for part in $(echo "$PARTS" | tr , ' '); do
    begun=$(date +%s)
    $part > "/mnt/$part" 2>&1 && touch "/mnt/$part.passed"
    echo "$(($(date +%s) - begun)) s" >> "/mnt/$part"
done
sync
poweroff -f
