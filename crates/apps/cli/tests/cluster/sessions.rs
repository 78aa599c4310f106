//! `exec`, `logs` and `cp` with Docker's meaning, before and after a failover.

use crate::common::cluster::{Cluster, copy_programs};
use crate::common::{ErrorCode, Process, Signal, eventually, path_in, release_binary};
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output, Stdio};

/// Runs `script` as the workload `name`. Its root file system has a shell and a few tools, but no `tar`.
#[track_caller]
pub fn run_script(cluster: &Cluster, name: &str, flags: &str, script: &str) {
    let root = cluster.directory().join("tools");
    if fs::create_dir(&root).is_ok() {
        copy_programs(&root, "/bin/sh /bin/sleep /bin/stty /bin/stat");
    }
    let timeout_flags = pollux_testbed::timeout_flags().join(" ");
    let args = format!("run -d --name {name} -m 64M --rootfs {} {timeout_flags} {flags} -- /bin/sh -c", root.display());
    cluster.run_ok(0, &Vec::from_iter(args.split_whitespace().chain([script])));
}

/// Runs a command whose arguments are separated by spaces.
pub fn output_of(cluster: &Cluster, host: usize, args: &str) -> Output {
    cluster.command(host).args(args.split(' ')).output().expect("run the command")
}

/// Starts a command that writes its standard output to the process's log, and its standard error to `NAME.err`.
pub fn start(cluster: &Cluster, host: usize, name: &str, args: &str) -> Process {
    let log = cluster.directory().join(name);
    let mut command = cluster.command(host);
    command.args(args.split(' ')).stdout(File::create(&log).unwrap());
    command.stderr(File::create(log.with_extension("err")).unwrap());
    Process { child: command.spawn().expect("spawn the process"), log }
}

pub fn fail_over(cluster: &Cluster) {
    let [primary, _] = cluster.wait_for_primary_and_backup();
    cluster.wait_for_new_pair_after(|| cluster.signal_replica(primary, Signal::KILL));
}

fn shell(cluster: &Cluster, script: &str) -> String {
    cluster.run_ok(2, &["exec", "vm", "sh", "-c", script]).trim().into()
}

/// `pollux exec -it vm sh` on a terminal that `script` provides.
struct Terminal {
    process: Process,
    /// How much of the output earlier expectations have consumed.
    seen: usize,
}

impl Terminal {
    fn open(cluster: &Cluster) -> Self {
        let pollux = cluster.command(2);
        let log = cluster.directory().join("terminal.log");
        let args = Vec::from_iter(pollux.get_args().map(|arg| arg.to_string_lossy())).join(" ");
        let line =
            format!("stty rows 20 cols 120; tty; {} {args} exec -it vm sh; echo status $?; stty -a", release_binary());
        let mut script = Command::new("script");
        script.args(["-qec", &line, "/dev/null"]);
        script.envs(pollux.get_envs().filter_map(|(name, value)| Some((name, value?))));
        let child = script.stdin(Stdio::piped()).stdout(File::create(&log).unwrap()).spawn().expect("run script");
        Self { process: Process { child, log }, seen: 0 }
    }

    #[track_caller]
    fn expect(&mut self, text: &str) {
        self.seen += eventually(text, || self.process.log()[self.seen..].find(text)) + text.len();
    }

    #[track_caller]
    fn type_and_expect(&mut self, keys: &str, text: &str) {
        self.process.child.stdin.as_mut().expect("the stream is piped").write_all(keys.as_bytes()).expect("type");
        self.expect(text);
    }
}

fn check_terminal(cluster: &Cluster) {
    let mut terminal = Terminal::open(cluster);
    terminal.expect("# ");
    terminal.type_and_expect("stty size < /dev/tty\r", "20 120\r\n");
    // The quotes keep the echo of a command from matching its output.
    let job = "sh -c 'trap \"stty size\" WINCH; echo rea\"\"dy; while :; do read line; done'\r";
    terminal.type_and_expect(job, "ready\r\n");
    let device = terminal.process.log().lines().next().expect("`tty` has printed a line").to_owned();
    assert!(Command::new("stty").args(["-F", &device, "cols", "99"]).status().expect("run stty").success());
    terminal.expect("20 99\r\n");
    terminal.type_and_expect("\x1a", "Stopped");
    terminal.type_and_expect("kill -9 %1; sh -c 'echo slee\"\"ps; exec sleep 1000'\r", "sleeps\r\n");
    terminal.type_and_expect("\x03", "# ");
    terminal.type_and_expect("echo signal $?\r", "signal 130\r\n");
    // More than a terminal buffers, in both directions.
    terminal.type_and_expect(&format!("{}printf '%0400000d\\n' 7\r", ": padding\r".repeat(1000)), "007\r\n");
    terminal.type_and_expect("exit 4\r", "status 4");
    terminal.expect(" icanon");
    terminal.process.expect_exit(0);
}

#[test]
fn exec_has_a_terminal_with_job_control_and_can_detach() {
    let cluster = Cluster::start(3);
    run_script(&cluster, "vm", "", "exec sleep 1000");
    fs::write(cluster.directory().join("env"), "# comment\nWORD=detached\n").unwrap();
    let env_file = path_in(cluster.directory(), "env");
    for round in 0..2 {
        check_terminal(&cluster);
        assert_eq!(cluster.run_ok(2, &["exec", "-t", "vm", "sh", "-c", "stty size >&2"]), "24 80\r\n");
        assert_eq!(cluster.run_expect_err(2, &["exec", "-it", "vm", "sh"]).code, ErrorCode::InvalidArgument);
        // The program outlives its client, and no reader holds up its output.
        let script =
            format!("until [ -e /go{round} ]; do sleep 0.02; done; printf %0400000d 0; echo $WORD > /done{round}");
        assert_eq!(cluster.run_ok(2, &["exec", "-d", "--env-file", &env_file, "vm", "sh", "-c", &script]), "");
        assert_eq!(output_of(&cluster, 2, "exec -d vm absent").status.code(), Some(127));
        if round == 0 {
            fs::write(
                cluster.directory().join("idle"),
                "trap ': > /hangup; exit' HUP; echo ready; while :; do sleep 0.02; done",
            )
            .unwrap();
            cluster.run_ok(2, &["cp", &path_in(cluster.directory(), "idle"), "vm:/"]);
            let mut idle = start(&cluster, 2, "idle.log", "exec vm sh /idle");
            eventually("the program has started", || idle.log().find("ready"));
            fail_over(&cluster);
            idle.expect_exit(1);
            eventually("it is hung up", || (shell(&cluster, "echo /hangu*") == "/hangup").then_some(()));
        }
        let wait = format!(
            ": > /go{round}; until [ -s /done{round} ]; do sleep 0.02; done; read word < /done{round}; echo $word"
        );
        assert_eq!(shell(&cluster, &wait), "detached");
    }
}

/// Checks that `text` consists of runs that count from 1 and end with `bye`, and returns their number.
fn count_runs(text: &str, prefix: &str) -> usize {
    let runs = Vec::from_iter(text.split_terminator(&format!("{prefix}bye\n")));
    for run in &runs {
        let expected = String::from_iter((1..=run.lines().count()).map(|number| format!("{prefix}{number}\n")));
        assert_eq!(*run, expected);
    }
    runs.len()
}

#[test]
fn log_is_one_stream_across_failovers_and_restarts() {
    let cluster = Cluster::start(3);
    let script = "say() { echo $1; echo e$1 > /dev/stderr; }; trap 'end=1' TERM; \
        until [ $end ]; do say $((n += 1)); sleep 0.02; done; say bye";
    run_script(&cluster, "vm", "--log-size 1M --min-healthy-time 0s", script);
    let mut follower = start(&cluster, 2, "all", "logs -f vm");
    let mut tail = start(&cluster, 2, "tail", "logs -f -n 0 vm");
    let wait_for_lines = |process: &Process| {
        let before = process.log().lines().count();
        eventually("more lines arrive", || (process.log().lines().count() > before + 3).then_some(()));
    };
    wait_for_lines(&tail);
    // The shell must have set its trap before the next stop.
    let wait_for_run = |ended: usize| {
        eventually("the run has started", || (follower.log().matches("bye\n1\n").count() == ended).then_some(()));
    };
    cluster.run_ok(0, &["apply", "--name", "vm", "-e", "STEP=1"]);
    wait_for_run(1);
    // A frozen host, like one without power, closes no connection.
    let primary = eventually("the primary is not on the readers' host", || {
        let [primary, _] = cluster.wait_for_primary_and_backup();
        if primary == 2 {
            cluster.run_ok(0, &["switchover", "vm"]);
        }
        (primary != 2).then_some(primary)
    });
    let mut exec = start(&cluster, 2, "exec", "exec vm sh -c echo;sleep\t1000");
    eventually("the program has started", || exec.log().find('\n'));
    wait_for_lines(&follower);
    cluster.signal(primary, Signal::STOP);
    exec.expect_exit(1);
    wait_for_lines(&follower);
    cluster.signal(primary, Signal::KILL);
    cluster.restart(primary);
    cluster.wait_for_primary_and_backup();
    cluster.run_ok(0, &["switchover", "vm"]);
    wait_for_lines(&follower);
    cluster.run_ok(0, &["apply", "--name", "vm", "-e", "STEP=2"]);
    wait_for_run(2);
    assert_eq!(count_runs(&cluster.run_ok(1, &["logs", "vm"]), ""), 3);
    cluster.run_ok(0, &["stop", "vm"]);
    follower.expect_exit(0);
    tail.expect_exit(0);
    let all = follower.log();
    assert!(count_runs(&all, "") == 3 && all.ends_with("bye\n") && all.ends_with(&tail.log()), "{all}");
    assert_eq!(count_runs(&fs::read_to_string(follower.log.with_extension("err")).unwrap(), "e"), 3);
    // The daemon repeats its request to stop, which must not turn a clean exit into a kill.
    let statuses = Vec::from_iter(cluster.info(0).runs.iter().map(|run| run.exit.map(|exit| exit.status)));
    assert_eq!(statuses, [Some(0); 3]);

    let logs = |flags: &str| cluster.run_ok(2, &Vec::from_iter(format!("logs vm {flags}").split_whitespace()));
    assert_eq!([logs(""), logs("-f"), logs("--since 1h --tail all")], [&*all; 3]);
    assert_eq!([logs("--tail 2"), logs("--previous=2 -n 2"), logs("--until 1h")], ["bye\n", "bye\n", ""]);
    let timed = logs("-t");
    let (time, _) = timed.lines().find_map(|line| line.split_once(' ').filter(|parts| parts.1 == "bye")).unwrap();
    let (first_run, _) = all.split_once("bye\n").unwrap();
    assert_eq!(logs(&format!("--until {time}")), format!("{first_run}bye\n"));
    assert_eq!(count_runs(logs(&format!("--since {time}")).split_once("bye\n").unwrap().1, ""), 2);
}

#[test]
fn log_size_bounds_the_log() {
    let cluster = Cluster::start(1);
    let script = "while [ $((n += 1)) -le 1000 ]; do printf '%0999d\\n' $n; done; exec sleep 1000";
    for (name, size, kept_lines) in [("large", "1M", 1000), ("small", "4K", 4)] {
        run_script(&cluster, name, &format!("--log-size {size}"), script);
        let log = eventually("all is printed", || {
            Some(cluster.run_ok(0, &["logs", name])).filter(|log| log.ends_with("1000\n"))
        });
        assert_eq!(log.len(), kept_lines * 1000);
    }
    let error = cluster.run_expect_err(0, &["run", "--log-size", "17M", "--", "true"]);
    assert!(error.message.contains("log-size"), "{error:?}");
}

/// Lists the names, types, modes, link counts, times and checksums of a tree.
fn describe(tree: &Path) -> String {
    let script = "find . -printf '%p %y %m %Ts %l\\n' -type f -printf '%p %n\\n' -exec cksum {} + | sort";
    let output = Command::new("sh").args(["-c", script]).current_dir(tree).output().expect("run find");
    String::from_utf8(output.stdout).expect("the names are UTF-8")
}

#[test]
fn cp_needs_no_tar_and_follows_dockers_rules() {
    let cluster = Cluster::start(3);
    let dir = cluster.directory().join("files");
    let tree = dir.join("tree");
    fs::create_dir_all(tree.join("sub/empty")).unwrap();
    let data = Vec::from_iter((0..1_500_001u32).flat_map(u32::to_le_bytes));
    fs::write(tree.join("sub/large"), &data).and_then(|()| fs::write(tree.join("none"), "")).unwrap();
    fs::write(tree.join("run"), "echo old\n")
        .and_then(|()| fs::hard_link(tree.join("run"), tree.join("same")))
        .unwrap();
    fs::set_permissions(tree.join("run"), PermissionsExt::from_mode(0o751)).unwrap();
    symlink("sub/large", tree.join("link")).unwrap();
    let volume = format!("-v {}:/data,size=32M", dir.join("data.img").display());
    run_script(&cluster, "vm", &volume, "exec sleep 1000");
    let command = |args: &str| {
        let mut command = cluster.command(2);
        command.current_dir(&dir).arg("cp").args(args.split(' '));
        command
    };
    let cp = |args: &str| {
        let output = command(args).output().expect("run cp");
        assert!(output.status.success(), "{args}: {output:?}");
        output.stdout
    };
    cp("tree vm:/data");
    cp("tree vm:renamed");
    assert_eq!(shell(&cluster, "stat -c '%u %a %h' /data/tree/run; /renamed/run"), "0 751 2\nold");
    fail_over(&cluster);
    cp("vm:/renamed first");
    assert_eq!(describe(&dir.join("first")), describe(&tree));
    // After a restart, the data is not cached.
    cluster.run_ok(0, &["restart", "vm"]);
    cp("vm:/data/tree first");
    assert_eq!(describe(&dir.join("first/tree")), describe(&tree));

    cp("-L vm:/data/tree/link followed");
    assert!(fs::read(dir.join("followed")).unwrap() == data);
    fs::write(dir.join("new"), "echo new\n").unwrap();
    cp("-a new vm:/data/tree/link");
    let uid = dir.metadata().unwrap().uid();
    assert_eq!(shell(&cluster, "sh /data/tree/sub/large; stat -c %u /data/tree/sub/large"), format!("new\n{uid}"));
    cp("tree/sub/. vm:/data");
    assert_eq!(shell(&cluster, "stat -c %s /data/large"), data.len().to_string());
    shell(&cluster, ": > /data/owned");
    fs::write(dir.join("tree.tar"), cp("vm:/data/tree/. -")).unwrap();
    assert!(command("- vm:/data/empty").stdin(File::open(dir.join("tree.tar")).unwrap()).status().unwrap().success());
    assert_eq!(shell(&cluster, "sh /data/empty/link; /data/empty/same"), "new\nold");

    // The guest's link must not redirect a second copy to the same path.
    symlink("new", dir.join("pointer")).unwrap();
    cp("pointer vm:/data/report");
    cp("vm:/data/report report");
    symlink("first", dir.join("linked")).unwrap();
    cp("vm:/data/owned linked/");
    assert!(dir.join("first/owned").is_file());

    File::create(dir.join("huge")).unwrap().set_len(40 << 20).unwrap();
    for (args, cause) in [
        ("vm:/data/owned report", "is a symbolic link"),
        ("vm:/data/tree linked", "is a symbolic link"),
        ("vm:/absent out", "No such file"),
        ("vm:/proc/meminfo out", "generated file"),
        ("new vm:/absent/", "does not exist"),
        ("new vm:/absent/new", "No such file"),
        ("tree vm:/data/owned", "cannot replace a file"),
        ("--user 7 new vm:/bin", "Permission denied"),
        ("huge vm:/data", "No space left"),
    ] {
        let output = command(args).output().expect("run cp");
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(cause),
            "{args}: {output:?}"
        );
    }
    cluster.run_ok(0, &["stop", "vm"]);
    let error = cluster.run_expect_err(2, &["cp", "vm:/data", "out"]);
    assert!(error.hint.is_some_and(|hint| hint.contains("pollux volume cp")));
}
