//! A change that cannot work leaves a service running, or brings it back.

use super::recovery::Counter;
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, eventually, path_in};
use pollux_api::{Error, RolloutState, State};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;

fn apply_args(flags: &str) -> Vec<&str> {
    ["apply", "--name", "vm"].into_iter().chain(flags.split_whitespace()).collect()
}

fn refused(cluster: &Cluster, host: usize, flags: &str) -> Error {
    cluster.run_expect_err(host, &apply_args(flags))
}

#[test]
fn change_that_cannot_start_is_refused_before_anything_stops() {
    let cluster = Cluster::start(3);
    let mut counter = Counter::start(&cluster, "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    // This host must fetch the root file system for the check.
    let other = 3 - primary - backup;
    let mut session = counter.session(other);
    session.check();
    let overlay = path_in(cluster.directory(), "overlay");
    std::fs::create_dir(&overlay).unwrap();
    for (name, mode) in [("script", 0o755), ("text", 0o644)] {
        let path = format!("{overlay}/{name}");
        std::fs::write(&path, "#!/missing\n").unwrap();
        std::fs::set_permissions(&path, PermissionsExt::from_mode(mode)).unwrap();
    }
    let occupant = TcpListener::bind("0.0.0.0:0").expect("bind a port");
    for (flags, cause) in [
        ("-- /missing".to_owned(), "not found"),
        (format!("--overlay {overlay} -- /script"), "interpreter"),
        (format!("--overlay {overlay} -- /text"), "permission denied"),
        ("--user missing".into(), "/etc/passwd"),
        (format!("--overlay {overlay} --workdir /text"), "not a directory"),
        (format!("-p {}:7000", occupant.local_addr().unwrap().port()), "cannot listen"),
    ] {
        let error = refused(&cluster, other, &flags);
        assert!(error.message.contains(cause) && error.code != ErrorCode::StateNotReached, "{flags}: {error:?}");
    }
    session.check();
    counter.check(other);
    assert_eq!(cluster.info(0).runs, []);
    assert_eq!(cluster.run_expect_err(0, &["rollback", "vm"]).code, ErrorCode::WrongState);
}

#[test]
fn change_is_refused_if_a_host_lacks_the_memory() {
    let layout = pollux_testbed::Layout::loopback(crate::common::release_binary().as_ref(), 2);
    let cluster = Cluster::start_with(pollux_testbed::Layout { flags: vec!["--memory=3G".into()], ..layout });
    let mut counter = Counter::start(&cluster, "");
    let error = refused(&cluster, 1, "--memory 4G");
    assert!(error.message.contains("3072 MiB"), "{error:?}");
    cluster.run_ok(1, &apply_args("--memory 3G --dry-run"));
    counter.check(0);
    assert_eq!(cluster.info(0).runs, []);
}

#[test]
fn failed_change_is_reverted_with_its_files_and_rollback_returns_on_request() {
    let cluster = Cluster::start(2);
    let token = path_in(cluster.directory(), "token");
    std::fs::write(&token, "first").unwrap();
    let mut counter = Counter::start(&cluster, &format!("--secret {token}"));
    let secret = |counter: &Counter<'_>| counter.session(0).request("cat /run/secrets/token").unwrap();

    // The defaults catch a program that starts, and crashes later.
    std::fs::write(&token, "second").unwrap();
    let error = refused(&cluster, 1, &format!("--secret {token} -e CRASH_AFTER=1"));
    assert!(error.code == ErrorCode::StateNotReached && error.message.contains("status 139"), "{error:?}");
    assert_eq!(secret(&counter), "first");
    counter.check(0);

    // No client waits for this one, which exits with status 0.
    let program = path_in(cluster.directory(), "service");
    cluster.run_ok(1, &apply_args(&format!("--no-wait -- {program} check")));
    let is_reverted = || cluster.info(0).rollout.is_some_and(|rollout| rollout.state == RolloutState::Reverted);
    eventually("the change is reverted", || is_reverted().then_some(()));
    cluster.wait_for_primary_and_backup();
    counter.check(0);

    // A wrong health check is taken back without a restart.
    let mut session = counter.session(0);
    session.check();
    for (flags, cause) in [
        ("--health-interval 100ms", "health check has failed"),
        ("--health-start-period 1h --min-healthy-time 1s --healthy-deadline 2s", "not healthy within"),
    ] {
        let error = refused(&cluster, 0, &format!("--health-tcp 1 {flags}"));
        assert!(error.message.contains(cause), "{error:?}");
        assert_eq!(cluster.info(0).spec.health, None);
        session.check();
    }

    cluster.run_ok(1, &apply_args(&format!("--secret {token} --min-healthy-time 0s")));
    assert_eq!(secret(&counter), "second");
    cluster.run_ok(0, &["switchover", "vm"]);
    cluster.run_ok(0, &["unprotect", "vm"]);
    cluster.run_ok(0, &["rollback", "--no-wait", "vm"]);
    assert_eq!(cluster.info(0).spec.protection.enabled, Some(false), "a rollback undoes only `apply`");
    eventually("the old secret is back", || {
        counter.session(0).request("cat /run/secrets/token").filter(|secret| secret == "first")
    });
    counter.check(0);
}

#[test]
#[ignore = "too slow for CI"]
fn soak_workload_that_keeps_crashing_is_shown_as_that_while_it_runs() {
    let cluster = Cluster::start(2);
    let counter = Counter::start(&cluster, "");
    let error = refused(&cluster, 0, "--auto-revert false -e CRASH_AFTER=2");
    assert!(error.message.contains("keeps the new specification"), "{error:?}");
    let restarts = counter.wait_for(1, State::CrashLoop, "status 139").restarts;
    let mut has_seen_backup = false;
    eventually("it has run with a backup, and crashed again", || {
        let info = cluster.info(1);
        assert_eq!(info.diagnosis.state, State::CrashLoop);
        has_seen_backup |= !info.backups.is_empty();
        (has_seen_backup && info.restarts > restarts).then_some(())
    });
    assert!(cluster.run_ok(1, &["ls"]).contains("crash-loop"));
    assert_eq!(cluster.run_json(1, &["rollback", "vm"])["state"], "protected");
}
