#!/bin/sh
# Init of the guest. The host's files are its root, read only. Environment, from the kernel's command line: SHARED, a directory
# on the host for results; PYTHON and SOURCE, which run corral's program.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin PYTHONPATH=$SOURCE PYTHONDONTWRITEBYTECODE=1
mount -t proc none /proc
mount -t sysfs none /sys
mount -t hostfs none /mnt -o "$SHARED"
mount -t tmpfs none /run
modules=/usr/lib/uml/modules/$(uname -r)/kernel
for module in lib/crc-ccitt net/ipv6/ipv6 net/llc/llc net/802/stp net/bridge/bridge drivers/net/veth \
    net/ipv4/udp_tunnel net/ipv6/ip6_udp_tunnel net/tipc/tipc; do
    insmod "$modules/$module.ko"
done
ip link add bridge type bridge && ip link set bridge up || echo "no bridge" > /mnt/outcome
for node in 1 2 3; do
    ip netns add node$node
    ip link add port$node type veth peer name eth0 netns node$node
    ip link set port$node master bridge up
    ip -n node$node link set eth0 up
    ip netns exec node$node tipc node set identity node$node
    ip netns exec node$node tipc bearer enable media eth device eth0
    CORRAL_CLUSTER=trial CORRAL_NODE=$node CORRAL_NODES="1=alpha 2=beta 3=gamma" \
        ip netns exec node$node "$PYTHON" -m corral.corrald.memberships.tipc < /dev/console > /mnt/$node 2> /mnt/$node.log &
    eval "program$node=$!"
done

until_reports() { # a node, its newest members; ends the guest when that takes longer than a minute
    tries=300
    until tail -n 1 "/mnt/$1" | grep -qF "\"members\": [$2]"; do
        tries=$((tries - 1))
        [ $tries -gt 0 ] || { echo "node $1 does not report the members $2" > /mnt/outcome; poweroff -f; }
        sleep 0.2
    done
}

for node in 1 2 3; do until_reports $node "1, 2, 3"; done
kill -9 $program3
until_reports 1 "1, 2"
ip -n node2 link set eth0 down
until_reports 1 "1"
until_reports 2 "2"
echo done > /mnt/outcome
poweroff -f
