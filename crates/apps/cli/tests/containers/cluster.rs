//! A workload with several containers under a daemon.

use super::{container, create_root};
use crate::common::cluster::Cluster;
use crate::common::{Signal, eventually, path_in};
use pollux_api::{ContainerState, Health};

#[test]
fn containers_share_a_growing_volume_through_a_failover_and_are_checked_one_by_one() {
    let cluster = Cluster::start(2);
    let dir = cluster.directory().join("pod");
    create_root(&dir.join("root"));
    cluster.run_ok(0, &["volume", "create", &path_in(&dir, "share.img"), "--size", "8M"]);
    let save = |reader: &str| {
        let writer = "rm -f /tmp/sick; i=0; while :; do i=$((i + 1)); echo $i >> /share/log; sleep 0.1; done";
        let check = "restart = 'on-failure'\n\
            health = { command = ['sh', '-c', 'test -s /share/log -a ! -e /tmp/sick'], interval = '100ms', retries = 1, \
            start-period = '1m' }";
        let timeout = pollux_testbed::scaled_failure_timeout();
        let spec = [
            "memory = '64M'\nstop-timeout = '5s'\n".into(),
            timeout.map(|timeout| format!("protection.failure-timeout = '{timeout}'\n")).unwrap_or_default(),
            container("writer", check, writer),
            container("reader", "restart = 'always'\ndepends-on.writer = 'healthy'", reader),
            "[[machine.native.volume]]\nsource = 'share.img'\nmount = [{ container = 'writer', target = '/share' }, \
                { container = 'reader', target = '/view', read-only = true }]"
                .into(),
        ];
        std::fs::write(dir.join("vm.toml"), spec.concat().replace("DIR/", "")).unwrap();
        path_in(&dir, "vm.toml")
    };
    cluster.run_ok(0, &["run", "-d", &save("check test -s /view/log; exec sleep 100000")]);
    let wait_until_healthy = |host| {
        eventually("all containers are healthy", || (cluster.info(host).health == Some(Health::Healthy)).then_some(()))
    };
    let run_in = |host, name, script: &str| {
        cluster.run_ok(host, &["exec", "-c", name, "vm", "sh", "-c", &format!(". /lib.sh; {script}")])
    };
    let check_sharing = |host, file: &str| {
        run_in(host, "writer", &format!("dd if=/dev/zero of=/share/{file} bs=1M count=40 conv=fsync status=none"));
        let script = format!("same $(stat -c %s /view/{file}) $((40 << 20)); fails Read-only touch /view/log");
        run_in(host, "reader", &script);
        run_in(host, "reader", "count=$(grep -c . /view/log); await grep -qx $((count + 1)) /view/log");
    };
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    wait_until_healthy(primary);
    check_sharing(primary, "before");
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
    wait_until_healthy(backup);
    check_sharing(backup, "after");
    run_in(backup, "reader", "same $(grep -cx 1 /view/log) 1");

    run_in(backup, "writer", "put /tmp/sick yes");
    let containers = eventually("the writer has restarted", || {
        let containers = cluster.status(backup).containers;
        (containers[0].starts == 2 && containers[0].is_healthy == Some(true)).then_some(containers)
    });
    assert_eq!((containers[1].state, containers[1].starts), (ContainerState::Running, 1));
    assert_eq!(cluster.info(backup).restarts, 0);

    let error = cluster.run_expect_err(backup, &["apply", &save("exit 3")]);
    assert!(error.message.contains("the container reader keeps exiting"), "{error:?}");
}

#[test]
fn volume_shrinks_to_its_last_explicit_size_and_grows_again() {
    let cluster = Cluster::start(2);
    let dir = cluster.directory().join("pod");
    create_root(&dir.join("root"));
    let spec = [
        "memory = '64M'\n",
        &container("writer", "", "exec sleep 100000"),
        "[[machine.native.volume]]\nname = 'logs'\nmount = [{ container = 'writer', target = '/logs' }]",
    ];
    std::fs::write(dir.join("vm.toml"), spec.concat().replace("DIR/", "")).unwrap();
    cluster.run_ok(0, &["run", "-d", &path_in(&dir, "vm.toml")]);
    cluster.run_ok(0, &["volume", "resize", "logs", "16M"]);
    let run = |script| cluster.run_ok(0, &["exec", "-c", "writer", "vm", "sh", "-c", script]);
    run("dd if=/dev/zero of=/logs/first bs=1M count=30 conv=fsync status=none");
    run("rm /logs/first");
    eventually("the volume has shrunk", || {
        let usage = cluster.client(0).daemon().volumes(true).ok()?.pop()?.usage?;
        (usage.capacity == 16 << 20).then_some(())
    });
    run("dd if=/dev/zero of=/logs/second bs=1M count=30 conv=fsync status=none");
    cluster.run_ok(0, &["volume", "verify", "@vm"]);
}
