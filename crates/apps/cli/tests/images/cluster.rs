//! A container image as a protected workload.

use super::*;
use crate::cluster::gateway::Session;
use crate::common::cluster::Cluster;
use crate::common::{Signal, eventually};
use pollux_api::Health;
use std::os::unix::fs::MetadataExt;

/// The size of a file that only makes the image large.
const PADDING_BYTES: usize = 4 << 20;

/// Imports `cluster/service.c` as the image `vm:VERSION`.
pub(super) fn import_service(user: &User, version: &str) {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/service.c");
    let program = user.dir().join("service");
    let compiled = Command::new("cc").args(["-static", source, "-o"]).arg(&program).output().expect("run cc");
    assert!(compiled.status.success(), "{compiled:?}");
    let program = std::fs::read(program).expect("read the program");
    let layer =
        archive(&[("service", &program), ("version", version.as_bytes()), ("padding", &vec![1; PADDING_BYTES])]);
    let config = json!({
        "Entrypoint": ["/service"], "Volumes": { "/data": {} }, "StopSignal": "SIGINT", "ExposedPorts": { "7000/tcp": {} },
        "Healthcheck": { "Test": ["CMD", "/service", "check"], "Interval": 200_000_000, "StartPeriod": 60_000_000_000u64 },
    });
    user.write("service.tar", Image::new(&[layer], &config).oci_archive());
    user.expect(0, &format!("image import service.tar --tag vm:{version}"));
}

#[test]
fn image_runs_protected_with_its_volume_signal_check_and_ports() {
    let cluster = Cluster::start(3);
    let user = User::new();
    let run = |host, args: &str| {
        let output = user.run_with(cluster.command(host), args);
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    for version in ["1", "2"].iter() {
        import_service(&user, version);
    }
    user.write("token", "secret");
    run(0, "run -d -P --secret token vm:1");
    let port = cluster.info(0).spec.ports[0].host.port();
    let connect = |host| {
        eventually("the service responds", || {
            let mut session = Session::open(host, port);
            session.request("hello").map(|_| session)
        })
    };
    eventually("the check passes", || (cluster.info(0).health == Some(Health::Healthy)).then_some(()));
    // The third host fetches the image from the survivor, since the user's copy is gone.
    user.expect(0, "image rm vm:1");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let third = 3 - primary - backup;
    let mut session = connect(backup);
    assert_eq!(session.request("add").as_deref(), Some("1"));
    cluster.signal(primary, Signal::KILL);
    assert_eq!(cluster.wait_for_primary_and_backup(), [backup, third]);
    cluster.restart(primary);
    run(third, "switchover vm");
    assert_eq!(session.request("add").as_deref(), Some("2"));
    for host in [backup, third] {
        let log = ["log", "log.1"].map(|file| cluster.host_dir(host).join("workloads/vm").join(file));
        let log: String = log.iter().filter_map(|path| std::fs::read_to_string(path).ok()).collect();
        assert!(log.contains("using this host's copy of the root file system"), "{log}");
    }

    run(primary, "apply --name vm --min-healthy-time 0s vm:2");
    let mut session = connect(third);
    let responses = ["cat /version", "add", "cat /data/stop"].map(|request| session.request(request).unwrap());
    assert_eq!(responses, ["2", "3", "2 "]);
    run(0, "apply --name vm --no-healthcheck");
    user.write("vm.toml", run(1, "inspect vm"));
    assert_eq!(run(2, "apply vm.toml"), "vm: unchanged\n");
    eventually("the check has ended", || cluster.info(0).health.is_none().then_some(()));

    // A second workload shares the image on the disk.
    let [primary, _] = cluster.wait_for_primary_and_backup();
    run(primary, "run -d --name other --no-protect --no-healthcheck vm:2");
    let root = cluster.host_dir(primary).join("workloads/other/rootfs.tar");
    eventually("the image is shared", || root.metadata().ok().filter(|found| found.nlink() == 3));
}

#[test]
fn join_sends_the_image_if_the_backup_has_a_damaged_copy() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_service(&user, "1");
    assert!(user.run_with(cluster.command(0), "run -d vm:1").status.success());
    let [_, backup] = cluster.wait_for_primary_and_backup();
    let path = cluster.host_dir(backup).join("workloads/vm/rootfs.tar");
    eventually("the host has fetched the image", || make_writable(&path).ok());
    let root = std::fs::File::options().write(true).open(&path).expect("open the image");
    std::os::unix::fs::FileExt::write_all_at(&root, b"damage", 2 << 20).expect("damage the image");
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(backup, Signal::KILL));
    let log = std::fs::read_to_string(cluster.host_dir(backup).join("workloads/vm/log.1")).expect("read the log");
    assert!(log.contains("differs from the primary's"), "{log}");
}

#[test]
fn start_replaces_a_damaged_image_with_that_of_another_host() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_service(&user, "1");
    user.run_on(&cluster, 0, "run -d vm:1");
    let [primary, _] = cluster.wait_for_primary_and_backup();
    user.run_on(&cluster, 0, "stop vm");
    let path = cluster.host_dir(primary).join("workloads/vm/rootfs.tar");
    let intact = std::fs::read(&path).expect("read the image");
    damage_silently(&path, 2 << 20);
    user.run_on(&cluster, 0, "start vm");
    assert!(std::fs::read(&path).expect("read the image") == intact, "the workload has started from a damaged image");
}

fn make_writable(path: &std::path::Path) -> std::io::Result<()> {
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(0o600))
}

/// Changes a file as a failing disk does, without changing its time of modification.
pub(super) fn damage_silently(path: &std::path::Path, offset: u64) {
    make_writable(path).expect("change the mode");
    let file = std::fs::File::options().write(true).open(path).expect("open the file");
    let modified = file.metadata().and_then(|metadata| metadata.modified()).expect("read the time");
    std::os::unix::fs::FileExt::write_all_at(&file, b"damage", offset).expect("damage the file");
    file.set_modified(modified).expect("restore the time");
}

#[test]
fn service_of_the_host_gets_a_hint_to_build_a_root_file_system() {
    let cluster = Cluster::start(1);
    let user = User::new();
    user.write("nginx.service", "[Service]\nExecStart=/usr/sbin/nginx\n");
    for file in ["nginx.service", "./nginx.service"] {
        user.expect_error(&format!("run -d {file}"), ErrorCode::InvalidArgument, "systemd units");
    }
    let has_hint = |args: &str| {
        let output = user.run_with(cluster.command(0), args);
        String::from_utf8_lossy(&output.stderr).contains("pollux image build --native")
    };
    assert!(has_hint("run -- /bin/cat /etc/absent"));
    assert!(has_hint("run -d -- /bin/cat /etc/absent"));
    assert!(!has_hint("run -- /bin/cat /dev/null"));
}
