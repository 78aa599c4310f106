//! Native workloads.

use super::*;
use std::io::{Read, Write};
use tempfile::TempDir;

/// Returns a directory, and the flags of a workload that runs `script`.
fn prepare(script: &str) -> (TempDir, Vec<String>) {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let root = temp.path().join("root");
    let spec = path_in(temp.path(), "spec.toml");
    std::fs::create_dir_all(root.join("tmp")).unwrap();
    cluster::copy_shell(&root);
    compile_faults("cc", &["-O1"], &root.join("faults"));
    std::fs::copy(root.join("faults"), root.join("tmp/copy")).unwrap();
    std::fs::write(root.join("loads"), LOADS).unwrap();
    let machine = format!("[machine.native]\nrootfs = 'root'\ncommand = ['/bin/sh', '-c', '{script}']\n");
    std::fs::write(&spec, machine + WATCH_TABLE).unwrap();
    (temp, vec![spec])
}

fn start_pair(dir: &Path, flags: &[String]) -> [Process; 2] {
    let flags = [flags, &strings(&["--digest-interval", "1s"])].concat();
    [
        HostConfig::default().start_unprotected_primary(dir, "vm", &flags),
        start_synced_backup(dir, "vm", "backup", &flags),
    ]
}

fn shell(dir: &Path, script: &str) -> String {
    run_ok(dir, &["exec", "vm", "/bin/sh", "-c", script])
}

#[test]
fn faults_are_found_and_harmless_loads_are_not() {
    let (temp, flags) = prepare("/faults short 999 & wait");
    let dir = temp.path();
    let _pair = start_pair(temp.path(), &flags);
    check_loads(dir, "backup", |script| drop(shell(dir, script)));
    let digests = status(dir, "backup").expect("query the status").log.digests_agreed;
    wait_for(dir, "backup", "the observed replica still agrees", |status| status.log.digests_agreed > digests);
}

#[test]
fn views_agree_with_the_guest() {
    let (temp, flags) = prepare("exec /faults server 80 7< /loads");
    let dir = temp.path();
    let _pair = start_pair(temp.path(), &flags);
    let show = |view: &str| run_ok(dir, &format!("observe backup {view}").split(' ').collect::<Vec<_>>());
    eventually("the threads are deadlocked", || show("check").contains("2 threads of server").then_some(()));
    for (view, text, count) in [
        ("ps", "Ssl", 1),
        ("ps", "/faults server 80", 1),
        ("load", " MiB: free ", 1),
        ("threads 1", "futex 0x", 2),
        ("files 1", "/loads", 1),
        ("sockets", "server(1):3", 1),
        ("mounts", "proc /proc proc", 1),
        ("cat-proc 1/status", "Threads:\t3", 1),
        ("stack 1", "crossed+0x", 2),
        ("stack 1", " main+0x", 1),
        ("stack 1", "[accept]", 1),
    ] {
        eventually(&format!("{view} has {text}: {}", show(view)), || {
            (show(view).matches(text).count() == count).then_some(())
        });
    }
    assert!(observe(dir, "backup", &["ps"])[0]["rss_kib"].as_u64() > Some(0));
    assert_eq!(show("maps 1"), shell(dir, "while read a b c _ _ d; do echo $a $b $c $d; done < /proc/1/maps"));
    assert_eq!(run_expect_err(dir, &["observe", "backup", "modules"]).1.code, ErrorCode::Unsupported);
    assert!(run_expect_err(dir, &["observe", "backup", "files", "99"]).1.message.contains("process 99"));
}

#[test]
fn backup_is_observed_and_ages_without_its_primary_until_the_failure_timeout() {
    let (temp, flags) = prepare("exec /faults server 80");
    let dir = temp.path();
    let flags = [flags, strings(&["--failure-timeout", "60s"])].concat();
    let [primary, _backup] = start_pair(temp.path(), &flags);
    eventually("the backup has the finding", || observe(dir, "backup", &["check"]).get(0).cloned());
    primary.signal(Signal::STOP);
    eventually("the state is old", || {
        (observe(dir, "backup", &["check"])[0]["age_ms"].as_u64() > Some(500)).then_some(())
    });
    assert_eq!(status(dir, "backup").expect("query the status").role, pollux_api::Role::Backup);
}

#[test]
fn hang_is_found_although_no_timer_advances_the_clock() {
    let (temp, flags) = prepare("/faults stuck-server 80 & /faults ask 80 x");
    let _pair = start_pair(temp.path(), &flags);
    wait_for_finding(&start_watcher(temp.path(), "backup", &["--hung", "1s"]), ("unanswered-requests", "port 80"));
}

#[test]
fn crash_that_ends_the_workload_is_reported() {
    let (temp, flags) = prepare(r#"trap "exec /faults crash" USR1; /faults short 999 & wait"#);
    let dir = temp.path();
    let [mut primary, _backup] = start_pair(temp.path(), &flags);
    let watchers = ["vm", "backup"].map(|instance| start_watcher(dir, instance, &["--interval", "1h"]));
    pollux(dir, &["exec", "vm", "/bin/sh", "-c", "kill -USR1 1"]);
    for watcher in &watchers {
        assert_eq!(wait_for_finding(watcher, ("program-fault", ""))["evidence"][0], "crash[1]: unhandled signal 11");
    }
    primary.expect_exit(139);
}

#[test]
fn every_action_has_its_effect() {
    let (temp, flags) = prepare("while :; do /faults short 1; done");
    let dir = temp.path();
    let flags = [flags, strings(&["--history-dir", &path_in(dir, "history")])].concat();
    let mut primary = HostConfig::default().start_unprotected_primary(dir, "vm", &flags);
    eventually("there is a recording", || pollux_replica::history::recordings(&dir.join("history"), "vm").pop());
    let server = std::net::TcpListener::bind("127.0.0.1:0").expect("bind the webhook");
    let address = server.local_addr().unwrap();
    let path = dir.display();
    let actions = [
        format!("--on=deadlock=exec:cat > {path}/exec"),
        format!("--on=hang=webhook:http://{address}/found"),
        format!("--on=any=record:{path}/record"),
        format!("--on=deadlock=snapshot:{path}/snapshot"),
        "--on=deadlock=pause".into(),
    ];
    let _watcher = start_watcher(dir, "vm", &actions.each_ref().map(String::as_str));
    shell(dir, "/faults deadlock &");
    server.set_nonblocking(true).unwrap();
    let (mut stream, _) = eventually("the webhook is called", || server.accept().ok());
    let json = std::fs::read_to_string(dir.join("exec")).unwrap();
    let mut posted = Vec::new();
    while !posted.ends_with(json.trim_end().as_bytes()) {
        assert_eq!((&stream).take(1).read_to_end(&mut posted).unwrap(), 1, "the request lacks {json}");
    }
    stream.write_all(b"HTTP/1.1 204 No Content\r\n\r\n").unwrap();
    wait_for(dir, "vm", "it is paused", |status| status.paused);
    let _second = spawn(dir, "second", &[], &strings(&["observe", "vm", "watch", "--on", "hang=stop"]));
    primary.expect_exit(0);

    let [record, snapshot] = ["record", "snapshot"]
        .map(|name| std::fs::read_dir(dir.join(name)).unwrap().flatten().next().expect(name).path());
    let finding = &serde_json::from_str::<Value>(&json).expect("parse the JSON")["finding"];
    let recording =
        record.join(pollux_replica::history::recordings(&record, "vm").pop().expect("a recording was kept"));
    let replayed = observe(dir, &recording.display().to_string(), &["check", "--at", &finding["icount"].to_string()]);
    let saved = observe(dir, &path_in(&snapshot, pollux_replica::machine::snapshot_file::MACHINE_FILE), &["check"]);
    assert_eq!([&replayed[0]["evidence"], &saved[0]["evidence"]], [&finding["evidence"]; 2]);
}
