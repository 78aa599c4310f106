#!/usr/bin/env bash
# Installs the package of `cargo xtask package` in three fresh Debian containers that run systemd. Follows the tutorial
# in one, and then takes a protected Redis with a floating address through a restart, an upgrade, a shutdown and a
# removal. Needs root, systemd-nspawn and redis-cli.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/package/common.sh
cgroup=$(findmnt --noheadings --first-only --types cgroup2 --output TARGET)$(sed -n 's/^0:://p' /proc/self/cgroup)/$net
declare -A containers
boots=0

cleanup() {
    for pid in "${containers[@]}"; do pkill -KILL -P "$pid" || true; done
    wait
    for name in hub 1 2 3; do ip netns delete "$net-$name" 2> /dev/null || true; done
    find "$cgroup" -depth -type d -delete || true
    rm -rf "$work"
}
trap cleanup EXIT

on() {
    nsenter --all --target "$(pgrep -x -P "${containers[$1]}" systemd)" \
        env -i HOME=/root PATH=/usr/sbin:/usr/bin DEBIAN_FRONTEND=noninteractive "${@:2}"
}

boot() {
    # Each systemd needs a control group of its own.
    mkdir -p "$cgroup/$((++boots))"
    SYSTEMD_NSPAWN_UNIFIED_HIERARCHY=1 sh -c 'echo $$ > "$0/cgroup.procs" && exec "$@"' "$cgroup/$boots" \
        systemd-nspawn --quiet --boot --directory "$work/$1" --hostname "host$1" \
        --register no --keep-unit --console passive --network-namespace-path "/run/netns/$net-$1" \
        --capability CAP_NET_ADMIN --bind "$work/store:/srv/store" --bind-ro "$deb:/root/pollux.deb" &
    containers[$1]=$!
    retry on "$1" systemctl is-active multi-user.target
    # A container has no udev, which gives the device this mode.
    on "$1" sh -c 'rm /dev/net/tun && mknod --mode 666 /dev/net/tun c 10 200'
}

# The containers have no route to a mirror, so the tutorial finds its root file system in the cache.
system=$("$pollux" image build --native --packages systemd-sysv,iproute2,procps,apt,man-db)
redis=$("$pollux" image build --native --packages redis-server)
mkdir "$work/store"
create_hub
for host in 1 2 3; do
    unpack_system "$system" "$work/$host"
    install -D -t "$work/$host/root/.cache/pollux/roots" "$redis"
    ip netns add "$net-$host"
    ip -n "$net-$host" link set lo up
    ip -n "$net-$host" link add br0 up type bridge
    ip -n "$net-hub" link add "host$host" up master br0 type veth peer eth0 netns "$net-$host"
    ip -n "$net-$host" link set eth0 up master br0
    ip -n "$net-$host" address add "10.78.0.$host/24" dev br0
    boot $host
    on $host apt-get install --yes /root/pollux.deb
done
on 1 man -w pollux-compose-up

echo "--- the tutorial"
echo 'set -eux; mkdir /tmp/pollux-tutorial; cd /tmp/pollux-tutorial' > "$work/1/root/steps"
awk '$0 == "```" { copy = 0 } copy; $0 == "```sh" { copy = 1 }' docs/tutorial.md >> "$work/1/root/steps"
on 1 bash /root/steps

echo "--- the witness's unit, first while another program has its port"
on 2 systemd-run --quiet --unit other systemd-socket-activate --listen 0.0.0.0:7879 --accept true
retry on 2 bash -c ': <> /dev/tcp/127.0.0.1/7879'
refusal=$(on 2 pollux serve witness --detach 2>&1 || true)
grep 'cannot listen on 0.0.0.0:7879' <<< "$refusal"
on 2 systemctl stop other
# The second command finds the unit active.
for _ in 1 2; do on 2 pollux serve witness --detach > /dev/null; done
on 2 systemctl is-active pollux-witness
on 2 systemctl disable --now pollux-witness

echo "--- a cluster of the three hosts"
on 1 chown pollux /srv/store
on 1 pollux cluster init --store /srv/store --bridge br0
for host in 2 3; do on $host pollux cluster join "$(on 1 pollux cluster token)" --bridge br0; done
retry on 1 pollux doctor
on 1 pollux image import --tag redis "/root/.cache/pollux/roots/$(basename "$redis")"
echo "--- milliseconds from \`run\` to the first response; in the first rounds, the hosts lack the image"
for _ in $(seq 13); do
    on 1 bash -ec 'start=${EPOCHREALTIME/./}
        pollux run -d -p 6379:6379 redis redis-server --protected-mode no | grep -q "redis: protected"
        until (exec 3<> /dev/tcp/127.0.0.1/6379 && echo PING >&3 && read -r <&3) 2> /dev/null; do sleep 0.005; done
        echo $(((${EPOCHREALTIME/./} - start) / 1000))
        pollux rm --force redis > /dev/null'
    sleep 2
done
on 1 pollux run -d -p 443:6379 redis redis-server --protected-mode no
retry in_hub redis-cli -h 10.78.0.1 -p 443 ping
on 1 pollux rm --force redis
on 1 pollux run -d --ip 10.78.0.50/24 -v /data -w /data redis redis-server --protected-mode no
on 1 pollux api listen 0.0.0.0:7878
[ "$(on 1 ps -C pollux-daemon,pollux-gateway,pollux-replica,pollux-worker -o user= | sort -u)" = pollux ]

# One connection must last until the end.
retry in_hub redis-cli -h 10.78.0.50 ping
coproc client { in_hub bash -c 'exec 3<> /dev/tcp/10.78.0.50/6379; while read -r; do
    echo "INCR n" >&3; read -r -t 60 reply <&3; echo "${reply%?}"; done'; }
count=0
check() {
    echo >&"${client[1]}"
    read -r reply <&"${client[0]}"
    [ "$reply" = ":$((++count))" ]
    on 3 pollux protect redis
}
replicas() { for host in 1 2 3; do on $host pgrep -f 'pollux replica' || true; done; }
check
before=$(replicas)
for host in 1 2 3; do on $host systemctl restart pollux; done
retry on 3 pollux cluster hosts
check
for host in 1 2 3; do on $host dpkg --install /root/pollux.deb; done
retry on 3 pollux cluster hosts
check
[ "$(replicas)" = "$before" ]

echo "--- the primary's host shuts down"
on 3 pollux migrate redis --to host1
on 1 systemctl poweroff || true
wait "${containers[1]}"
check
on 3 pollux events --until 0s | tail -n 6
boot 1
retry on 1 pollux doctor

echo "--- the package is removed from the primary's host"
on 3 pollux migrate redis --to host2
on 2 apt-get purge --yes pollux
check
on 3 pollux ls
on 1 systemd-analyze security pollux | tail -n 1
exec {client[1]}>&-
echo "the package works"
