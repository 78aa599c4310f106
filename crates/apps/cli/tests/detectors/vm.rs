//! Debian, as `pollux image build` makes it.

use super::*;
use crate::common::guest::*;
use pollux_api::spec::{Strategy, StrategyKind};

const CRASH: &str = "echo c > /proc/sysrq-trigger";
const PANIC: (&str, &str) = ("panic", "the kernel has panicked: sysrq triggered crash");

#[test]
#[ignore = "needs a Debian image and riscv64-linux-gnu-gcc"]
fn faults_are_found_and_harmless_loads_are_not() {
    pollux_testing::require!("riscv64-linux-gnu-gcc");
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let [spec, program, loads] = ["spec.toml", "faults", "loads"].map(|name| path_in(dir, name));
    std::fs::write(&spec, format!("[machine.riscv]\n{WATCH_TABLE}")).unwrap();
    std::fs::write(&loads, format!("{LOADS:\n<4096}")).unwrap();
    compile_faults("riscv64-linux-gnu-gcc", &[], program.as_ref());
    std::fs::File::options().write(true).open(&program).and_then(|file| file.set_len(1 << 20)).unwrap();
    let args = [
        kernel_args(image(), &fresh_disk(image(), dir.join("disk.img"))),
        strings(&["--disk", &program, "--disk", &loads, &spec]),
    ];
    let mut vm = Vm::start(dir, &args.concat());
    vm.wait_for_shell();
    vm.run_command("install /dev/vdb /faults; cp /faults /tmp/copy; cp /dev/vdc /loads");
    vm.run_command("mkdir -p /home/root/etc; install -D -m 4755 /faults /home/root/usr/bin/mount");
    check_loads(dir, "vm", |command| drop(vm.run_command(command)));

    let snapshot = format!("setuid-root=snapshot:{}", path_in(dir, "kept"));
    vm.run_command("install -m 4755 /faults /home/root/shell");
    let _watcher = spawn(
        dir,
        "actions",
        &[],
        &strings(&["observe", "vm", "watch", "--on", &snapshot, "--on", "setuid-root=stop"]),
    );
    vm.process.expect_exit(0);
    let saved = std::fs::read_dir(dir.join("kept")).unwrap().flatten().next().expect("a snapshot was saved").path();
    let found =
        run_ok(dir, &["observe", &path_in(&saved, pollux_replica::machine::snapshot_file::MACHINE_FILE), "check"]);
    assert!(found.contains("/home/root/shell is set-user-ID root"), "{found}");
}

#[test]
#[ignore = "needs a Debian image"]
fn panic_is_reported_on_both_replicas_before_a_restart() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let (mut vm, _backup) = start_debian_pair(temp.path(), &strings(&["--on-panic", "restart"]), &[]);
    vm.wait_for_shell();
    // No periodic check can see the panic.
    let watchers = ["vm", "backup"].map(|instance| start_watcher(temp.path(), instance, &["--interval", "1h"]));
    vm.type_line(CRASH);
    for watcher in watchers.iter() {
        drop(wait_for_finding(watcher, PANIC));
    }
    wait_for(temp.path(), "backup", "it has rebooted", |status| {
        status.machine.reboots == 1 && status.role == Role::Backup
    });
}

#[test]
#[ignore = "needs a Debian image"]
fn soak_journal_backup_admits_its_age_and_reports_a_fatal_panic() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let (mut vm, mut backup) = start_debian_pair(dir, &[], &[]);
    vm.wait_for_shell();
    let watcher =
        start_watcher(dir, "backup", &["--on", &format!("any=exec:echo $POLLUX_KIND >> {}", path_in(dir, "alarms"))]);
    let interval = Some(pollux_api::Interval::millis(60_000));
    let strategy = Strategy { kind: StrategyKind::Journal, checkpoint_interval: interval, ..Strategy::default() };
    request(dir, "vm", ReplicaRequest::SetStrategy { strategy });
    assert!(wait_for_finding(&watcher, ("stale-view", "too old"))["age_ms"].as_u64() > Some(5000));
    let output = eventually("check admits the age", || {
        Some(pollux(dir, &["observe", "backup", "check"]).1).filter(|it| it.contains("stale-view"))
    });
    assert!(!output.contains("no findings"), "{output}");
    assert!(pollux(dir, &["observe", "vm", "ps"]).1.contains(", 0.0 s old"));

    vm.type_line(CRASH);
    wait_for_finding(&watcher, PANIC);
    let alarms = eventually("the action has run", || {
        std::fs::read_to_string(dir.join("alarms")).ok().filter(|it| it.contains("panic"))
    });
    assert!(!alarms.contains("stale-view"), "an old state is no fault of the guest: {alarms}");
    backup.expect_exit(0);
}
