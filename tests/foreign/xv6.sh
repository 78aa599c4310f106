#!/usr/bin/env bash
# Checks that the unmodified xv6-riscv kernel runs with three harts, alone and in a protected pair whose primary
# is killed while the guest writes to its disk.
# Usage: tests/foreign/xv6.sh POLLUX KERNEL FS.IMG
# POLLUX is the binary. KERNEL and FS.IMG come from xv6-riscv's `make kernel/kernel fs.img`. The version must be
# from August 2022 or later, whose disk driver uses virtio 1.
set -euo pipefail
[ $# = 3 ] || { sed -n '2,/^set/{/^#/p}' "$0"; exit 2; }
pollux=$1 kernel=$2 image=$3
work=$(mktemp -d)
trap 'kill -9 $(jobs -p) 2>/dev/null; wait 2>/dev/null; rm -rf "$work"' EXIT
export POLLUX_RUN_DIR=$work

# Waits until the log `$1` has a line with `$2`, starting at line `$3`.
await() {
    for _ in $(seq 1 600); do
        if tail -n "+${3:-1}" "$1" 2>/dev/null | grep -aq "$2"; then return; fi
        sleep 0.1
    done
    echo "FAILED: ${1##*/} never said '$2':"
    tail -n 20 "$1" "$1.err"
    exit 1
}

# Types `$2` into the guest whose log is `$1`, and waits for the output `$3` and the next prompt.
ask() {
    local from
    from=$(($(wc -l <"$1") + 1))
    printf '%s\n' "$2" >&3
    await "$1" "$3" "$from"
    await "$1" '^\$ $' "$from"
}

machine=(--bios "$kernel" --memory 128M --cpus 3 --net none)

cp "$image" "$work/alone.img"
mkfifo "$work/in"
"$pollux" run --name alone "${machine[@]}" --disk "$work/alone.img" <"$work/in" >"$work/alone" 2>"$work/alone.err" &
exec 3>"$work/in"
await "$work/alone" '^\$ $'
for hart in 1 2; do await "$work/alone" "hart $hart starting"; done
ask "$work/alone" "ls" "^README"
ask "$work/alone" "echo written > note; cat note | cat" "^written"
ask "$work/alone" "forktest" "fork test OK"
ask "$work/alone" "stressfs" "^read"
"$pollux" stop alone --force >/dev/null
exec 3>&-
wait %1
echo "alone: boots, forks, pipes, and writes to its disk"

cp "$image" "$work/primary.img"
"$pollux" cluster store init "$work/store" >/dev/null
# Writes the launch file that a daemon would write: launch SIDE SOCKET ROLE.
launch() {
    local spec host
    spec=$("$pollux" run --dry-run --json --name pair "${machine[@]}" --disk "$work/$1.img" --console stdio)
    host="\"socket\": \"$work/$2.sock\", \"store\": \"$work/store\", \"host-dir\": \"$work/host\""
    echo "{\"spec\": $spec, \"role\": $3, \"host\": {$host}}" >"$work/$1.json"
}
launch primary pair '{"primary": {"await-backup": false}}'
launch survivor survivor '{"backup": {"listen": "127.0.0.1:0"}}'
mkfifo "$work/survivor.in"
"$pollux" replica "$work/survivor.json" <"$work/survivor.in" >"$work/survivor" 2>"$work/survivor.err" &
exec 4>"$work/survivor.in"
await "$work/survivor.err" 'waiting.*127.0.0.1:[0-9]'
address=$(grep -ao '127.0.0.1:[0-9]*' "$work/survivor.err" | head -n 1)
"$pollux" replica "$work/primary.json" <"$work/in" >"$work/primary" 2>"$work/primary.err" &
primary=$!
exec 3>"$work/in"
await "$work/primary" '^\$ $'
# The request that a daemon would send.
python3 - "$work/pair.sock" "$address" <<'END'
import json, socket, sys
with socket.socket(socket.AF_UNIX) as replica:
    replica.connect(sys.argv[1])
    request = {"name": "pair", "request": {"add-backup": {"address": sys.argv[2]}}}
    replica.sendall(json.dumps({"replica": request}).encode() + b"\n")
    assert json.loads(replica.makefile().readline()) is None
END
await "$work/primary.err" 'a backup has joined'
ask "$work/primary" "echo kept > note; echo done" "^done"
printf 'stressfs\n' >&3
await "$work/primary" "^write 0"
{ kill -9 "$primary" && wait "$primary"; } 2>/dev/null || true
exec 3>&4
await "$work/survivor" '^\$ $'
ask "$work/survivor" "cat note" "^kept"
ask "$work/survivor" "stressfs" "^read"
"$pollux" stop survivor --force >/dev/null
exec 3>&- 4>&-
echo "protected: goes on after the death of its primary, with what it had written"
