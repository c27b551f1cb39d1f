#!/bin/bash
# lastwords.sh FILE REPORT: a service that keeps FILE open, and still writes for some seconds after SIGTERM, as a guest
# does that shuts down. Its last file is closed and not synced. REPORT gets its errors, and "done" if it has had none.
exec 2>> "$2"
set -e
exec 3>> "$1"
trap 'stopping=yes' TERM
echo ready >&2
until [ "$stopping" ]; do sleep 0.5; done
for record in 1 2 3 4 5 6 7 8; do
    sleep 0.5
    echo $record >&3
    sync "$1"
done
echo closed > "$1.last"
echo done >&2
