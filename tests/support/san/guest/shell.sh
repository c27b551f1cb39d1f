#!/bin/bash
# Runs the commands of the rig. A connection brings one script, and gets its exit status in one line, then its output.
. /etc/rig/settings
[ "$1" != listen ] || exec socat "TCP-LISTEN:$SHELL_PORT,bind=$CONTROL_ADDRESS,fork,reuseaddr" "EXEC:$0,nofork"

export PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin HOME=/root LANG=C.UTF-8
read -r -d '' script
# The output goes to a file, so that a program in the background does not keep the connection open.
# Each script has its own session, because a failed mount bars an ancestor in the session of a writer that has ended.
setsid --wait bash -c "$script" < /dev/null > /run/output.$$ 2>&1
echo $?
cat /run/output.$$
exec rm /run/output.$$
