#!/usr/bin/env bash
# Follows the guides on three hosts that share no kernel, clock or page cache: emulated VMs with the package of `cargo
# xtask package`, a firewall, and three CPU models. Takes a protected Redis through a reboot of each host, and through a
# power loss of one host and of all. Needs root, QEMU and redis-cli.
#
# $POLLUX_TEST_TIME_SCALE multiplies the failure timeout and this script's timeouts. After a failure, the hosts'
# consoles and disks are kept. The daemon's own timeouts are fixed, so the VMs need two cores that are otherwise idle.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/package/common.sh
. tests/package/vms.sh
scale=${POLLUX_TEST_TIME_SCALE:-20}
timeout_s=$((30 * scale))
# All three are AMD's. Only the first has FSGSBASE, ADX and SHA.
cpus=([1]=EPYC,check=off [2]=$cpu_v3 [3]=$cpu_v2)
address=10.78.0.50

cleanup() {
    local status=$? host
    set +e
    if [ $status != 0 ]; then
        for host in "${!qemus[@]}"; do
            echo "--- host$host"
            tail -n 30 "$work/$host.console"
            timeout_s=$((2 * scale)) on "$host" sh -c 'sync; pollux status redis; pollux events --until 0s | tail -n 30'
        done
    fi
    power_off "${!qemus[@]}"
    kill $(jobs -p) 2> /dev/null
    wait
    ip netns delete "$net-hub"
    if [ $status = 0 ]; then rm -rf "$work"; else echo "the consoles and disks are in $work"; fi
}
trap cleanup EXIT

step() { echo "--- $1 (at $SECONDS s)"; }

run_redis() {
    on 1 pollux run -d --name "$1" --rootfs "/root/${redis##*/}" --memory 256M --failure-timeout "$((300 * scale))ms" \
        "${@:2}" -- redis-server --protected-mode no --appendonly yes --appendfsync always --save ''
}

# Prints the number of the primary's host.
primary() { on 1 pollux ls --format '{{.Host}}' | sed 's/^host//'; }

# Increments a counter on one connection until that fails, and appends the replies to a file.
start_client() {
    : > "$work/replies"
    ip netns exec "$net-hub" bash -c 'exec 3<> "/dev/tcp/$0/6379"
        while printf "INCR n\r\n" >&3 && read -r reply <&3; do echo "${reply%?}"; sleep 0.2; done' \
        $address >> "$work/replies" &
    client=$!
}

# Prints the number of replies, and fails unless they count up from 1.
acknowledged() {
    awk '$0 != ":" NR { print "reply " NR " is " $0 > "/dev/stderr"; exit 1 } END { print NR }' "$work/replies"
}

# Waits for further replies on the connection.
check_connection() {
    local count wanted deadline=$((SECONDS + timeout_s))
    count=$(acknowledged)
    wanted=$((count + 3))
    while ((count < wanted)); do
        kill -0 "$client" 2> /dev/null || fail "the connection has ended after $count replies"
        ((SECONDS < deadline)) || fail "the connection hangs after $count replies"
        sleep 0.2
        count=$(acknowledged)
    done
    echo "the connection has had $count replies"
}

is_protected() { on 1 pollux ls --format '{{.Protection}}' | grep '^protected'; }

step "the hosts boot"
redis=$("$pollux" image build --native --packages redis-server --only /usr/bin/redis-server)
create_base_disk "$deb" "$redis"
create_hub
for host in 1 2 3; do
    create_host $host
    power_on $host
done
for host in 1 2 3; do on $host systemctl is-system-running --wait; done

step "install.md"
for host in 1 2 3; do on $host apt-get install --yes --quiet=2 "/root/${deb##*/}" > /dev/null; done

step "choose-a-store.md and set-up-a-cluster.md"
"$pollux" cluster store init "$work/witness"
ip netns exec "$net-hub" "$pollux" serve witness --listen 10.78.0.9:7879 --dir "$work/witness" \
    --trust "$work/witness-key" --token-file "$work/tokens" 2> "$work/witness.log" &
retry test -s "$work/tokens"
on 1 pollux cluster init --store "$(head -n 1 "$work/tokens")" --bridge br0
for host in 2 3; do on $host pollux cluster join "$(on 1 pollux cluster token)" --bridge br0; done
for host in 1 2 3; do retry on $host pollux doctor; done
on 1 pollux doctor

step "publish-a-service.md"
run_redis published -p 443:6379 -p 444:6379
for host in 1 2 3; do
    retry in_hub timeout "$scale" redis-cli -e -h 10.78.0.$host -p 443 ping
    if in_hub timeout 2 bash -c ": <> /dev/tcp/10.78.0.$host/444"; then fail "host$host has no firewall"; fi
done
on 1 pollux rm --force published
run_redis redis --ip $address/24 -v /data,size=100M -w /data
[ "$(primary)" = 1 ] || fail "redis has not started on the host with the most CPU features"
retry in_hub timeout "$scale" redis-cli -e -h $address ping
start_client
check_connection

# Nothing waits between the reboots: a host's shutdown must do that.
for host in 1 2 3; do
    step "host$host reboots"
    reboot_host $host
done
check_connection
retry is_protected

host=$(primary)
step "host$host, which has the primary, loses power"
power_off "$host"
check_connection
power_on "$host"
on "$host" true
retry is_protected
check_connection

step "all hosts lose power"
power_off 1 2 3
# The client reads the replies that are on their way.
sleep 1
kill "$client"
count=$(acknowledged)
for host in 1 2 3; do power_on $host; done
retry in_hub timeout "$scale" redis-cli -e -h $address get n
stored=$(in_hub timeout "$timeout_s" redis-cli -h $address get n)
echo "$count increments were acknowledged, and $stored are stored"
((stored == count || stored == count + 1)) || fail "the counter is wrong"
retry is_protected
for host in 1 2 3; do retry on $host pollux doctor; done
on 1 pollux events --until 0s
step "the hosts with separate kernels work"
