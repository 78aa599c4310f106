#!/usr/bin/env bash
# Carries a volume from a cluster of 1.0.0-rc.2 over to the release build, with the steps in CHANGELOG.md.
set -euxo pipefail
cd "$(dirname "$0")/../.."
old=$(.ci/base-build df08fb00d2098b6636e303db31d03b60ecc6fa0d)
new=$PWD/target/release/pollux
work=$(mktemp -d)
trap 'pkill -KILL -f "$work/host"; rm -rf "$work"' EXIT
cd "$work"
export POLLUX_RUN_DIR=$work
rootfs=$("$new" image build --native --packages redis-server)

on() { "$pollux" --host-dir "$work/$1" "${@:2}"; }
start() {
    on host1 run -d --name redis --memory 256M --rootfs "$rootfs" -v data:/data -p 16379:6379 -- \
        redis-server --dir /data --appendonly yes --protected-mode no --enable-debug-command yes
    timeout 60 bash -c 'until "$@" | grep PONG; do sleep 0.5; done' - \
        "$pollux" --host-dir "$work/host1" exec redis redis-cli ping
}
redis() { on host1 exec redis redis-cli -e "$@"; }
create_cluster() {
    on host1 cluster init --name host1 --address 127.0.0.1:7871 --publish-address 127.0.0.1 --store "$work/$1"
    on host2 cluster join "$(on host1 cluster token host2)" --address 127.0.0.1:7872 --publish-address 127.0.0.2
}

pollux=$old
create_cluster old-store
start
redis eval 'for i = 1, 50000 do redis.call("set", "key" .. i, i) end' 0
digest=$(redis debug digest)

on host1 stop redis
on host1 volume export data -o data.tar
for host in host1 host2; do
    on $host serve daemon --shutdown
    mv $host old-$host
done

pollux=$new
create_cluster new-store
on host1 volume import data data.tar
start
on host1 test-failover redis
[ "$(redis debug digest)" = "$digest" ]
timeout 30 bash -c 'exec 3<> /dev/tcp/127.0.0.2/16379; echo dbsize >&3; head -n 1 <&3' | grep :50000
echo "from-rc2: passed"
