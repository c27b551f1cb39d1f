#!/bin/bash
# script.sh TOP HISTORY SEAT [PAUSE]: a shell script whose commands do the work, and which believes their exit statuses.
# It writes the same history as programs.py, and ends in the same way.
set -euo pipefail
export LC_ALL=C top=$1 history=$2
seat=$3 source=${history%.*}.source step=0

note() { printf '[%s, "%s", "%s", "%s", %s]\n' "$EPOCHREALTIME" "$1" "${2:-}" "${3:-}" "${4:-0}" >> "$history"; }

# This runs in a child of the process that has the lock. It has no open file between its commands.
count() {
    for _ in 1 2; do
        since=$EPOCHREALTIME
        found=$(cat "$top/counters/script")
        found=${found// /}
        note read counters/script "${found:-absent}" "$since"
        sleep 0.1
        note write counters/script $((found + 1))
        printf '%-63s\n' $((found + 1)) | dd of="$top/counters/script" conv=notrunc,fsync status=none
        note confirmed
        note counted counters/script $((found + 1))
    done
}
export -f note count

# `cp` has ended before another command makes its work durable.
copy() {
    local key=copies/$seat.$((RANDOM % 3)) value
    value=$(basename "$history" .jsonl).$step
    for _ in {1..64}; do printf '%-63s\n' "$value"; done > "$source"
    note write "$key" "$value"
    cp "$source" "$top/$key"
    if ((RANDOM % 2)); then sync "$top/$key" "$top/copies"; else sync "$top/.."; fi
    note confirmed
}

while [ ! -e "${history%.*}.stop" ]; do
    step=$((step + 1))
    flock --close "$top/script.lock" bash -euo pipefail -c count
    copy
    sleep "${4:-0.2}"
done
