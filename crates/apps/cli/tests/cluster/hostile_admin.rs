//! An administrator of the cluster who lacks a user's rights on that user's machine.

use super::gateway::run_service;
use crate::common::cluster::Cluster;
use crate::common::{free_port, path_in, run_expect_err, run_ok, successful_output};
use pollux_api::ErrorCode;
use pollux_api::archive::Archive;
use pollux_api::spec::{Machine, Spec};
use std::process::Command;

/// Changes the specification of `vm` through the API, as the holder of a token can.
fn tamper(cluster: &Cluster, change: impl FnOnce(&mut Spec)) {
    let daemon = cluster.client(0).daemon();
    let mut spec = cluster.info(0).spec;
    change(&mut spec);
    let applied = daemon.apply(&Archive::new(&spec).expect("build the archive"), false).expect("apply the change");
    assert!(!applied.changes.is_empty());
    cluster.run_ok(0, &["stop", "--force", "vm"]);
}

#[test]
fn commands_use_only_the_paths_that_the_user_has_named() {
    let cluster = Cluster::start(1);
    let [conf, private, history] = ["conf", "private", "history"].map(|name| path_in(cluster.directory(), name));
    for directory in [&conf, &private] {
        std::fs::create_dir(directory).unwrap();
    }
    std::fs::write(format!("{private}/file"), "private text").unwrap();
    let edit = |text: &str| std::fs::write(format!("{conf}/file"), text).unwrap();
    let has = |text: &str| cluster.run_ok(0, &["cp", "vm:/conf/file", "-"]).contains(text);
    let mount = format!("{conf}:/conf:ro");
    edit("first text");
    run_service(&cluster, 0, "vm", &format!("-v {mount} --stop-timeout 0s --min-healthy-time 0s"));
    edit("second text");
    cluster.run_ok(0, &["restart", "vm"]);
    assert!(has("second text"));

    tamper(&cluster, |spec| {
        let Machine::Native(native) = &mut spec.machine else { panic!("{spec:?}") };
        native.binds[0].host.path = private.clone().into();
        spec.history = Some(pollux_api::spec::History::new(history.clone().into()));
    });
    // An `apply` that changes another key names nothing.
    for args in [&["start", "vm"][..], &["apply", "--name", "vm", "--label", "a=b"], &["restart", "vm"]] {
        let output = cluster.command(0).args(args).output().expect("run the command");
        assert!(output.status.success() && has("second text"), "{args:?}: {output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(&private), "{args:?}: {output:?}");
    }
    let watch = ["observe", "vm", "watch", "--count", "1"];
    let record = format!("--on=any=record:{}", path_in(cluster.directory(), "kept"));
    assert_eq!(cluster.run_expect_err(0, &[&watch[..], &[&record]].concat()).code, ErrorCode::PermissionDenied);
    cluster.run_ok(0, &[&watch[..], &[&record, "--history-dir", &history]].concat());

    cluster.run_ok(0, &["apply", "--name", "vm", "-v", &mount]);
    edit("third text");
    cluster.run_ok(0, &["restart", "vm"]);
    assert!(has("third text"));
}

#[test]
fn watch_reads_the_history_of_the_users_own_file() {
    let cluster = Cluster::start(1);
    let (directory, _) = cluster.prepare_workload(pollux_api::spec::MachineKind::Native, "workload");
    let file = path_in(&directory, "vm.toml");
    std::fs::write(&file, std::fs::read_to_string(&file).unwrap() + "history.dir = 'history'\n").unwrap();
    cluster.run_ok(0, &["run", "-d", &file]);
    cluster.run_ok(0, &["apply", "--name", "vm", "--label", "a=b"]);
    cluster.run_ok(0, &["observe", "vm", "watch", "--count", "1", "--on=hang=record:/nonexistent"]);
}

#[test]
#[ignore = "needs root"]
fn root_opens_the_clusters_store_with_the_rights_of_the_daemon() {
    let temporary = tempfile::tempdir().expect("create a temporary directory");
    let dir = temporary.path();
    let address = format!("127.0.0.1:{}", free_port());
    run_ok(dir, &["cluster", "init", "--no-start", "--address", &address, "--store", &path_in(dir, "store")]);
    let run_script = |script| successful_output(Command::new("sh").args(["-ec", script]).current_dir(dir));
    run_script("chmod 755 .; chmod 700 store; chown -R 12345:12345 host");
    for command in ["show", "forget"] {
        let (_, error) = run_expect_err(dir, &["cluster", "store", command, "web"]);
        assert_eq!(error.code, ErrorCode::PermissionDenied, "{error}");
    }
    run_script("chown -R 12345:12345 store");
    run_ok(dir, &["cluster", "store", "show", "web"]);
}
