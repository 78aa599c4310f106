//! The observer that the cluster runs for a `[watch]`, a user's own programs, and reads of a process's memory.

use super::recovery::power_off;
use crate::common::cluster::{Cluster, copy_shell, signal_process};
use crate::common::guest::{fresh_disk, image, kernel_args};
use crate::common::{ErrorCode, GUEST_SOURCES, Signal, eventually, path_in, successful_output};
use pollux_api::{ObserverInfo, ReplicaRequest, StreamRequest};
use serde_json::{Value, json};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

/// A slow host can cause these findings.
const IGNORE: &str = "ignore = ['stale-view', 'slow-responses', 'performance', 'starved', 'hung-task']";

fn compile(source: &Path, flags: &[&str], to: &Path) {
    successful_output(Command::new("cc").args(["-w", "-O1", "-pthread"]).args(flags).arg(source).arg("-o").arg(to));
}

/// Starts `vm` with `observed.c` as its first process, and with `keys` in its specification.
fn start_native(cluster: &Cluster, keys: &str) {
    start_command(cluster, "['/observed']", keys);
}

fn start_command(cluster: &Cluster, command: &str, keys: &str) {
    let root = cluster.directory().join("root");
    std::fs::create_dir(&root).unwrap();
    copy_shell(&root);
    compile(format!("{GUEST_SOURCES}/faults.c").as_ref(), &[], &root.join("faults"));
    std::fs::write(root.join("observed.c"), include_str!("observed.c")).unwrap();
    compile(&root.join("observed.c"), &["-rdynamic"], &root.join("observed"));
    let file = path_in(cluster.directory(), "vm.toml");
    let machine = format!("stop-timeout = '0s'\nmachine.native = {{ rootfs = 'root', command = {command} }}");
    std::fs::write(&file, format!("{machine}\n{keys}\n")).unwrap();
    cluster.run_detached(0, &[&file]).expect("start the workload");
}

fn shell(cluster: &Cluster, host: usize, script: &str) {
    cluster.run_ok(host, &["exec", "vm", "/bin/sh", "-c", script]);
}

fn allow(cluster: &Cluster, host: usize, lines: &str) {
    std::fs::write(cluster.host_dir(host).join("watch.allow"), lines).unwrap();
}

/// Returns an action that appends the kind of each finding to a file. Every host allows it.
fn logging_action(cluster: &Cluster) -> String {
    let action = format!("exec:echo $POLLUX_KIND >> {}", path_in(cluster.directory(), "actions"));
    for host in cluster.hosts() {
        allow(cluster, host, &action);
    }
    action
}

/// Waits for as many actions as there are `kinds`, and checks them.
#[track_caller]
fn expect_actions(cluster: &Cluster, kinds: &[&str]) {
    let read = || std::fs::read_to_string(cluster.directory().join("actions")).unwrap_or_default();
    eventually(&format!("the actions for {kinds:?} run"), || (read().lines().count() >= kinds.len()).then_some(()));
    assert_eq!(Vec::from_iter(read().lines()), kinds);
}

#[track_caller]
fn wait_for_observer(
    cluster: &Cluster,
    host: usize,
    what: &str,
    holds: impl Fn(&ObserverInfo) -> bool,
) -> ObserverInfo {
    eventually(what, || cluster.client(host).daemon().workload("vm").ok()?.observer.filter(&holds))
}

#[track_caller]
fn wait_until_observed_on(cluster: &Cluster, host: usize) {
    wait_for_observer(cluster, host, "the host observes", |it| cluster.host_index(it.host.as_ref()).ok() == Some(host));
}

fn events(cluster: &Cluster, host: usize) -> String {
    cluster.run_ok(host, &["events", "--since=1h", "--until=0s"])
}

fn detectors_of(cluster: &Cluster, host: usize) -> Vec<u32> {
    let read = |path: String| std::fs::read_to_string(path).unwrap_or_default();
    let threads = std::fs::read_dir(format!("/proc/{}/task", cluster.daemon_pid(host))).unwrap().flatten();
    let children = String::from_iter(threads.map(|thread| read(format!("{}/children", thread.path().display()))));
    let pids = children.split_whitespace().map(|pid| pid.parse().unwrap());
    pids.filter(|pid| read(format!("/proc/{pid}/comm")) == "pollux-detector\n").collect()
}

#[test]
fn each_finding_is_acted_on_once_wherever_the_observer_moves() {
    let cluster = Cluster::start(3);
    let action = logging_action(&cluster);
    start_native(&cluster, &format!("[watch]\ninterval = '200ms'\non = ['any={action}']\n{IGNORE}"));
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    wait_until_observed_on(&cluster, backup);
    eventually("the primary's host does nothing", || detectors_of(&cluster, primary).is_empty().then_some(()));
    let servers = "for port in 81 82; do /faults deaf-server $port & echo $! > /pid$port; done";
    shell(&cluster, primary, &format!("{servers}; /faults deadlock & /faults short 7"));
    expect_actions(&cluster, &["deadlock"]);
    wait_for_observer(&cluster, primary, "the finding is shown", |it| it.findings.len() == 1);
    assert!(cluster.run_ok(primary, &["status", "vm"]).contains("[deadlock, since "));
    assert!(
        cluster
            .client(primary)
            .daemon()
            .metrics()
            .unwrap()
            .split(|byte| *byte == b'\n')
            .any(|line| { line == br#"pollux_findings{name="vm"} 1.0"# })
    );

    shell(&cluster, primary, "read pid < /pid82; kill -9 $pid");
    expect_actions(&cluster, &["deadlock", "service-gone"]);

    // The other server exits while nothing observes it.
    power_off(&cluster, &[backup]);
    shell(&cluster, primary, "read pid < /pid81; kill -9 $pid");
    let spare = 3 - primary - backup;
    wait_until_observed_on(&cluster, spare);
    expect_actions(&cluster, &["deadlock", "service-gone", "service-gone"]);
    shell(&cluster, primary, "/faults deadlock &");
    expect_actions(&cluster, &["deadlock", "service-gone", "service-gone", "deadlock"]);

    power_off(&cluster, &[primary]);
    signal_process(detectors_of(&cluster, spare)[0], Signal::KILL);
    eventually("the backup has taken over", || cluster.status(spare).role.is_primary().then_some(()));
    eventually("a program crashes", || cluster.run(spare, &["exec", "vm", "/bin/sh", "-c", "/faults crash; :"]).ok());
    expect_actions(&cluster, &["deadlock", "service-gone", "service-gone", "deadlock", "program-fault"]);
    let open = wait_for_observer(&cluster, spare, "all are shown", |it| it.host.is_some() && it.findings.len() == 5);
    assert_eq!(events(&cluster, spare).matches(" finding ").count(), 5, "{open:?}");
}

#[test]
fn command_needs_the_consent_of_the_observers_host_and_a_restart_does_not() {
    let cluster = Cluster::start(2);
    let action = logging_action(&cluster);
    allow(&cluster, 1, "");
    let reactions = format!("on = ['deadlock={action}', 'deadlock=restart', 'hang=restart']");
    // The guest is idle when it deadlocks, and so sends no checkpoint by itself.
    let keys = format!("protection.strategy = 'remus'\n[watch]\ninterval = '200ms'\n{reactions}");
    start_command(&cluster, "['/faults', 'short', '9999']", &keys);
    let deadlock_once = |runs: usize| {
        wait_until_observed_on(&cluster, cluster.wait_for_primary_and_backup()[1]);
        shell(&cluster, 0, "(/faults short 1; exec /faults deadlock) &");
        eventually("the workload restarts", || (cluster.info(0).runs.len() == runs).then_some(()));
    };
    let observer = wait_for_observer(&cluster, 0, "the status warns", |it| !it.warnings.is_empty());
    assert!(observer.warnings[0].starts_with("host2: ") && !observer.warnings[0].contains("echo"), "{observer:?}");
    deadlock_once(1);
    assert!(events(&cluster, 0).contains("watch.allow does not allow it"));
    expect_actions(&cluster, &[]);

    allow(&cluster, 1, &action);
    wait_for_observer(&cluster, 0, "the warning ends", |it| it.warnings.is_empty() && it.findings.is_empty());
    deadlock_once(2);
    expect_actions(&cluster, &["deadlock"]);
    assert_eq!(events(&cluster, 0).matches("action-started").count(), 2, "one run is restarted once");
}

#[test]
fn finding_that_every_run_has_restarts_the_workload_at_a_limited_rate() {
    let cluster = Cluster::start(1);
    let programs = [r#"while read -r _; do echo '{"findings": [{"key": "a", "message": "always"}]}'; done"#];
    allow(&cluster, 0, &format!("program:{}", programs[0]));
    start_command(&cluster, "['/faults', 'short', '9999']", "");
    let file = path_in(cluster.directory(), "watched.toml");
    let watch = format!("[watch]\nprograms = {programs:?}\non = ['custom=restart']\n{IGNORE}");
    std::fs::write(&file, format!("{}\n{watch}\n", cluster.run_ok(0, &["inspect", "vm"]))).unwrap();
    let started = Instant::now();
    // The command may take a restart for a failure of the change.
    let _ = cluster.run(0, &["apply", &file]);
    let restarts = || events(&cluster, 0).matches("action-started").count() as u64;
    for count in 1..=10 {
        eventually("the workload restarts", || (restarts() >= count).then_some(()));
    }
    std::thread::sleep(Duration::from_secs(5));
    assert!(restarts() <= 10 + started.elapsed().as_secs() / 60);
}

#[test]
fn program_reads_memory_and_its_failures_harm_nothing_else() {
    let cluster = Cluster::start(2);
    let script = path_in(cluster.directory(), "check");
    let read = r#"{"read": {"process": "observed", "values": ["[first+8]+16:i32"]}}"#;
    let finding = r#"{"findings": [{"key": "sign", "message": "the value is negative"}]}"#;
    let check =
        format!("while read -r _; do echo '{read}'; read -r line; case $line in *:-7*) echo '{finding}'; esac; done");
    std::fs::write(&script, check).unwrap();
    let programs = [format!("sh {script}"), "exit 3".into(), "sleep 1000".into(), "echo not allowed".into()];
    let action = logging_action(&cluster);
    for host in cluster.hosts() {
        allow(&cluster, host, &format!("{action}\nprogram:{}", programs[..3].join("\nprogram:")));
    }
    start_native(&cluster, &format!("[watch]\nprograms = {programs:?}\non = ['any={action}']\n{IGNORE}"));
    expect_actions(&cluster, &["custom"]);
    shell(&cluster, 0, "/faults deadlock &");
    expect_actions(&cluster, &["custom", "deadlock"]);
    let warnings =
        ["allow entry 4", "2 of watch.programs has failed: it has exited", "3 of watch.programs has failed: its check"];
    let observer = wait_for_observer(&cluster, 0, "the status warns", |it| {
        warnings.iter().all(|warning| it.warnings.concat().contains(warning))
    });
    assert!(observer.host.is_some() && observer.findings[0].message == "the value is negative", "{observer:?}");
}

#[test]
fn program_loses_its_consent_also_while_the_store_is_down() {
    let cluster = Cluster::start(2);
    let programs = [r#"while read -r _; do echo '{"findings": []}'; done"#];
    for host in cluster.hosts() {
        allow(&cluster, host, &format!("program:{}", programs[0]));
    }
    start_native(&cluster, &format!("[watch]\nprograms = {programs:?}\n{IGNORE}"));
    let [_, backup] = cluster.wait_for_primary_and_backup();
    wait_until_observed_on(&cluster, backup);
    eventually("the detector and the program run", || (detectors_of(&cluster, backup).len() == 2).then_some(()));
    cluster.store().set_available(false).unwrap();
    eventually("the daemon has noticed", || cluster.run(backup, &["status", "vm"]).err());
    allow(&cluster, backup, "");
    eventually("the program ends", || (detectors_of(&cluster, backup).len() < 2).then_some(()));
    cluster.store().set_available(true).unwrap();
}

#[test]
fn finding_that_ends_while_the_store_is_down_causes_no_restart() {
    let cluster = Cluster::start(2);
    let [script, trigger, checks] = ["check", "trigger", "checks"].map(|name| path_in(cluster.directory(), name));
    let found = r#"{"findings": [{"key": "a", "message": "in one check"}]}"#;
    let none = r#"{"findings": []}"#;
    let respond = format!("if rm {trigger} 2> /dev/null; then echo '{found}'; else echo '{none}'; fi");
    std::fs::write(&script, format!("while read -r _; do {respond}; echo >> {checks}; done")).unwrap();
    let action = logging_action(&cluster);
    for host in cluster.hosts() {
        allow(&cluster, host, &format!("{action}\nprogram:sh {script}"));
    }
    let reactions = format!("on = ['custom=restart', 'custom={action}']");
    start_native(&cluster, &format!("[watch]\nprograms = ['sh {script}']\n{reactions}\n{IGNORE}"));
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    wait_until_observed_on(&cluster, backup);
    eventually("the primary's host does nothing", || detectors_of(&cluster, primary).is_empty().then_some(()));
    cluster.store().set_available(false).unwrap();
    eventually("the daemon has noticed", || cluster.run(backup, &["status", "vm"]).err());
    std::fs::write(&trigger, "").unwrap();
    eventually("the program makes the finding", || (!Path::new(&trigger).exists()).then_some(()));
    let check_count = || std::fs::read(&checks).unwrap_or_default().len();
    let earlier_count = check_count();
    eventually("the finding has ended", || (check_count() >= earlier_count + 3).then_some(()));
    cluster.store().set_available(true).unwrap();
    // The actions run in their order, so the restart would have begun by now.
    expect_actions(&cluster, &["custom"]);
    let log = eventually("the store is back", || cluster.run(backup, &["events", "--since=1h", "--until=0s"]).ok());
    assert!(log.contains("the finding has ended") && !log.contains("action-started"), "{log}");
}

#[test]
fn flood_of_one_kind_keeps_no_other_finding_out() {
    let cluster = Cluster::start(2);
    let findings = Vec::from_iter((0..500).map(|key| json!({ "key": key.to_string(), "message": "one of many" })));
    let file = path_in(cluster.directory(), "findings");
    std::fs::write(&file, format!("{}\n", json!({ "findings": findings }))).unwrap();
    let program = format!("while read -r _; do cat {file}; done");
    for host in cluster.hosts() {
        allow(&cluster, host, &format!("program:{program}"));
    }
    start_native(&cluster, &format!("[watch]\nprograms = ['{program}']\n{IGNORE}"));
    let [_, backup] = cluster.wait_for_primary_and_backup();
    wait_until_observed_on(&cluster, backup);
    let has_kind = |observer: &ObserverInfo, kind: &str| observer.findings.iter().any(|finding| finding.kind == kind);
    wait_for_observer(&cluster, 0, "the program has reported", |it| has_kind(it, "custom"));
    shell(&cluster, 0, "/faults deadlock &");
    wait_for_observer(&cluster, 0, "the deadlock is found", |it| has_kind(it, "deadlock"));
}

fn read_values(cluster: &Cluster, args: &[&str]) -> Vec<Value> {
    let response = cluster.run_json(0, &[&["observe", "vm", "read"], args].concat());
    response["values"].as_array().expect("the values are an array").iter().map(|it| it["value"].clone()).collect()
}

#[test]
fn values_are_of_one_instant_and_come_from_the_backup() {
    let cluster = Cluster::start(2);
    start_native(&cluster, "");
    let [primary, _] = cluster.wait_for_primary_and_backup();
    eventually("the program runs", || cluster.run(0, &["observe", "vm", "read", "1", "[first]:str"]).ok());
    let values = read_values(&cluster, &["observed", "[first]:str", "[[first+8]]:str", "last+16:i32", "observed:4"]);
    assert_eq!(values, [json!("first"), json!("last"), json!(-7), json!("7f454c46")]);
    for side in [&[][..], &["--primary"]] {
        for _ in 0..5 {
            // The syscall between two increments of `left` would show in reads of different instants.
            let values = read_values(&cluster, &[&["1", "left", "right"], side].concat());
            assert!(values[0].as_u64().unwrap() - values[1].as_u64().unwrap() <= 1, "{values:?}");
        }
    }
    for (args, text) in
        [(["1", "absent"], "no symbol"), (["1", "[[[first+8]+8]]"], "0x0 is not"), (["unknown", "0"], "unknown")]
    {
        let error = cluster.run_expect_err(0, &[&["observe", "vm", "read"], &args[..]].concat());
        assert!(error.message.contains(text), "{error}");
    }
    assert_eq!(cluster.run_expect_err(0, &["observe", "vm", "read", "1", "[a"]).code, ErrorCode::InvalidArgument);
    cluster.run_ok(primary, &["unprotect", "vm"]);
    assert_eq!(read_values(&cluster, &["1", "first+16:u8"]), [json!(1)]);
}

#[test]
#[ignore = "needs gdb-multiarch"]
fn gdb_reads_the_core_file_of_a_native_process() {
    pollux_testing::require!("gdb-multiarch");
    let cluster = Cluster::start(2);
    start_native(&cluster, "");
    eventually("the program sleeps", || cluster.run_ok(0, &["observe", "vm", "--backup", "stack", "1"]).find(" main+"));
    let [core, root] = ["core", "root"].map(|name| path_in(cluster.directory(), name));
    cluster.run_ok(0, &["observe", "vm", "--backup", "core", &core]);
    let mut gdb = Command::new("gdb-multiarch");
    gdb.args(["-batch", "-iex", &format!("set sysroot {root}"), "-ex", "backtrace", "-ex", "print *(char **) &first"]);
    let output = successful_output(gdb.arg(format!("{root}/observed")).arg(core));
    assert!(output.contains("in main ()") && output.contains("\"first\""), "{output}");
}

#[test]
#[ignore = "needs a Debian image"]
fn panic_of_a_vm_is_acted_on_whatever_its_backup_does() {
    let cluster = Cluster::start(3);
    let action = logging_action(&cluster);
    let file = path_in(cluster.directory(), "vm.toml");
    std::fs::write(&file, format!("[machine.riscv]\n[watch]\non = ['panic={action}']\n{IGNORE}")).unwrap();
    let mut args = kernel_args(image(), &fresh_disk(image(), cluster.directory().join("disk.img")));
    args.extend(["--on-panic=restart".into(), file]);
    cluster.run_detached(0, &args).expect("start the VM");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let crash = |observer: usize, kinds: &[&str]| {
        let pid = eventually("redis runs", || {
            let output = cluster.run(0, &["--json", "observe", "vm", "read", "redis-server", "server:i32"]).ok()?;
            let response: Value = serde_json::from_str(&output).ok()?;
            (response["values"][0]["value"] == response["pid"]).then(|| response["pid"].to_string())
        });
        assert!(read_values(&cluster, &[&pid, "[server+24]:str"])[0].to_string().contains("redis-server"));
        eventually("the shell runs", || cluster.run(0, &["observe", "vm", "ps"]).ok()?.find("bash"));
        wait_until_observed_on(&cluster, observer);
        let console = cluster.replica(primary, "vm").open(ReplicaRequest::Console).expect("open the console");
        console.send(&StreamRequest::Stdin, b"\necho c > /proc/sysrq-trigger\n").expect("type the command");
        expect_actions(&cluster, kinds);
    };
    crash(backup, &["panic"]);
    eventually("the finding is resolved", || events(&cluster, 0).find("findings-cleared"));
    cluster.run_ok(0, &["protect", "vm", "--strategy=remus"]);
    assert_ne!(backup, 0, "the commands need the first host");
    power_off(&cluster, &[backup]);
    crash(3 - primary - backup, &["panic", "panic"]);
}
