#!/bin/sh
# The fence agent of corral and of dlm_controld. It confirms a death that the rig has caused, and the time of the file
# `fenced` records its first call.
action=${2:-off}
[ $# -gt 0 ] || while IFS='=' read -r key value; do
    case $key in
        action) action=$value ;;
        node | nodename | plug | port) node=${value#n} ;;
    esac
done
case $action in
    metadata) echo '<resource-agent name="rig"><parameters/><actions><action name="off"/></actions></resource-agent>' ;;
    monitor) ;;
    *) [ -e "/mnt/rig/dead.$node" ] && : >> /mnt/rig/fenced ;;
esac
