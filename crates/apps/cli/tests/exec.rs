//! `exec`, `logs`, `status` and `run --check` for native workloads.

use crate::common::*;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

/// A test program. `serve PORT` responds to each line with the number of lines so far. Otherwise it prints
/// its arguments, its user and `$SAID`, and echoes its input.
const TOOL: &str = r#"
#include <netinet/in.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>
int main(int count, char **words)
{
    char line[256];
    if (count == 3 && !strcmp(words[1], "serve")) {
        struct sockaddr_in at = { .sin_family = AF_INET, .sin_port = htons(atoi(words[2])) };
        int listener = socket(AF_INET, SOCK_STREAM, 0), answers = 0;
        bind(listener, (struct sockaddr *)&at, sizeof at);
        listen(listener, 8);
        printf("serving in %s%s\n", getcwd(line, sizeof line), access(".", 2) ? "" : ", may write");
        fflush(stdout);
        for (;;) {
            int client = accept(listener, 0, 0), len;
            while ((len = read(client, line, sizeof line)) > 0)
                for (int i = 0; i < len; i++)
                    if (line[i] == '\n')
                        dprintf(client, "%d\n", ++answers);
            close(client);
        }
    }
    for (int i = 1; i < count; i++)
        printf("%s ", words[i]);
    printf("%d:%d %s\n", getuid(), getgid(), getenv("SAID"));
    while (fgets(line, sizeof line, stdin))
        printf("> %s", line);
    fprintf(stderr, "that was all\n");
    return 5;
}
"#;

/// Creates a root file system that contains the test program.
pub fn root(dir: &Path) -> PathBuf {
    let source = dir.join("tool.c");
    let root = dir.join("root");
    std::fs::create_dir_all(root.join("work")).unwrap();
    std::fs::write(&source, TOOL).unwrap();
    let mut cc = Command::new("cc");
    let status = cc.args(["-O1", "-static", "-w", "-o"]).arg(root.join("tool")).arg(source).status();
    assert!(status.expect("cannot run cc").success(), "cannot compile the test program");
    root
}

/// Runs `pollux` with `input` on its standard input, and waits for its exit.
fn pollux(dir: &Path, args: &[&str], input: &str) -> Output {
    let mut command = command(dir);
    command.args(args).env("XDG_CACHE_HOME", dir.join("cache"));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("spawn the process");
    let mut stdin = child.stdin.take().expect("the stream is piped");
    // Write from another thread, because both pipes are small. The command may exit without reading
    // everything.
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input.as_bytes()));
        child.wait_with_output().expect("the process exits")
    })
}

/// Returns the standard output and the exit status.
fn stdout_and_status(output: &Output) -> (String, Option<i32>) {
    (String::from_utf8_lossy(&output.stdout).into_owned(), output.status.code())
}

#[test]
fn spec_file_runs_a_program_with_ports_logs_and_exec() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    root(dir);
    let text = "ports = ['127.0.0.1:0:7000']\nconsole = 'none'\n[machine.native]\nrootfs = 'root'\n\
        command = ['/tool', 'serve', '7000']\nworkdir = '/kept'\nuser = '7:8'\nenv = ['SAID=file']\n\
        volume = [{ source = 'kept.img', target = '/kept' }]\n";
    let connect = || CounterClient::connect(wait_for_role(dir, "counter", Role::Unprotected).ports[0]);
    std::fs::write(dir.join("counter.toml"), text).unwrap();
    let file = dir.join("counter.toml").display().to_string();
    let mut vm = spawn(dir, "counter", &[], &strings(&["run", &file]));
    let mut counter = connect();
    let run = |args: &[&str], input: &str| pollux(dir, args, input);
    assert_eq!(
        stdout_and_status(&run(&["logs", "counter"], "")),
        ("serving in /kept, may write\n".into(), Some(0)),
        "{}",
        vm.log()
    );
    let output = run(&["exec", "-i", "counter", "--", "/tool", "a", "-b"], "one\ntwo\n");
    assert_eq!(stdout_and_status(&output), ("a -b 7:8 file\n> one\n> two\n".into(), Some(5)), "{output:?}");
    assert_eq!(output.stderr, b"that was all\n");
    let flags = ["exec", "--env", "SAID=flag", "--user", "root", "--workdir", "/", "counter", "/tool"];
    assert_eq!(stdout_and_status(&run(&flags, "never read")), ("0:0 flag\n".into(), Some(5)));
    let unknown = run(&["exec", "counter", "nothing"], "");
    assert_eq!(unknown.status.code(), Some(127));
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("cannot start nothing"), "{unknown:?}");
    let long_input = "a line that is long enough to fill a pipe before long\n".repeat(20_000);
    let output = run(&["exec", "-i", "counter", "/tool"], &long_input);
    assert_eq!((output.stdout.len(), output.status.code()), (long_input.len() + 40_000 + 9, Some(5)));
    assert!(stdout_and_status(&run(&["status", "counter", "--json"], "")).0.contains("\"unsupported\":["));
    counter.assert_increments(1, &vm);
    assert_eq!(counter.expected_count, 2, "the sessions have not affected the service");
    vm.signal(Signal::INT);
    vm.wait(TIMEOUT).expect("the process exits");
    let log = dir.join("rec").display().to_string();
    let mut recorded = spawn(dir, "recorded", &[], &strings(&["run", "--record", &log, &file]));
    connect();
    recorded.signal(Signal::INT);
    recorded.wait(TIMEOUT).expect("the process exits");
    assert_eq!(run_expect_err(dir, &["run", &file, "--snapshot", &log]).1.code, ErrorCode::InvalidSpec);
}

#[test]
fn exec_is_replicated_and_works_after_a_failover() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let root = root(dir);
    let root = root.display().to_string();
    let flags =
        ["--rootfs", &root, "--digest-interval", "100ms", "--env", "SAID=first", "--", "/tool", "serve", "7000"];
    let (backup, listen) = HostConfig::default().start_backup(dir, "backup", &flags);
    let vm = HostConfig::default().start_primary(dir, &listen, &flags);
    wait_paired(dir);
    assert_eq!(run_expect_err(dir, &["exec", "backup", "/tool"]).1.code, ErrorCode::WrongState);
    for round in 0..5 {
        let output = pollux(dir, &["exec", "-i", "vm", "/tool", "twice"], "in\n");
        assert_eq!(stdout_and_status(&output), ("twice 0:0 first\n> in\n".into(), Some(5)), "{round}: {output:?}");
    }
    let digests_agreed = || status(dir, "backup").map_or(0, |status| status.log.digests_agreed);
    let before = digests_agreed();
    eventually("the replicas' digests agree", || (digests_agreed() > before + 1).then_some(()));
    vm.signal(Signal::KILL);
    eventually("the backup runs the VM", || status(dir, "backup").ok().filter(|s| s.role == Role::Unprotected));
    let output = pollux(dir, &["exec", "backup", "/tool", "after"], "");
    assert_eq!(stdout_and_status(&output), ("after 0:0 first\n".into(), Some(5)), "{output:?}\n{}", backup.log());
    assert_eq!(
        stdout_and_status(&pollux(dir, &["logs", "backup"], "")).0,
        "serving in /, may write\n",
        "the backup has the output from before the failover"
    );
}

#[test]
fn failed_program_without_console_shows_its_last_output() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let root = root(temp.path());
    let args = ["run", "--console", "none", "--rootfs", &root.display().to_string(), "--", "/tool"];
    let output = pollux(temp.path(), &args, "");
    assert!(output.status.code() == Some(5) && output.stdout.is_empty(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("last output:\nthat was all\n"), "{output:?}");
}

/// A program that makes unsupported syscalls.
const UNSUPPORTED_PROGRAM: &str = "#include <sys/socket.h>\n#include <sys/fanotify.h>\n#include <unistd.h>\n\
    int main() { fanotify_init(0, 0); socket(17, 3, 0); for (;;) pause(); }\n";

#[test]
fn image_check_and_status_list_unsupported_syscalls() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp.path();
    let root = root(dir);
    let path = root.display().to_string();
    let check = |args: &[&str]| {
        let output = pollux(dir, &[&["run", "--check", "--rootfs", &path][..], args].concat(), "");
        let (text, status) = stdout_and_status(&output);
        (text + &String::from_utf8_lossy(&output.stderr), status)
    };
    let (text, status) = check(&["--", "/tool", "serve", "7"]);
    assert!(status == Some(0) && text.contains("/tool, with 0 libraries"), "{text}");
    let (text, status) = check(&["--", "nothing"]);
    assert!(status == Some(1) && text.contains("nothing is not in the root image"), "{text}");
    std::fs::write(root.join("script"), "#!/usr/bin/env nothing\n").unwrap();
    let (text, status) = check(&["--", "/script"]);
    assert!(status == Some(1) && text.contains("nothing is not in the root image (interpreter of /script)"), "{text}");
    std::fs::write(dir.join("needy.c"), UNSUPPORTED_PROGRAM).unwrap();
    let build = |flag: &str, name: &str| {
        let mut cc = Command::new("cc");
        let built = cc.arg(flag).arg("-o").arg(root.join(name)).arg(dir.join("needy.c")).status();
        assert!(built.is_ok_and(|status| status.success()));
    };
    build("-static", "needy");
    let _vm = spawn(dir, "vm", &[], &strings(&["run", "--name", "vm", "--rootfs", &path, "--", "/needy"]));
    eventually("the status lists the syscall", || {
        stdout_and_status(&pollux(dir, &["status", "vm"], "")).0.find("socket(family 17)")
    });
    build("-pie", "needy");
    let (text, status) = check(&["--", "/needy"]);
    assert!(status == Some(1) && text.contains("libc.so.6 is not in the root image"), "{text}");
    assert!(text.contains("fanotify"), "{text}");
    // Without `--rootfs`, the check uses this host's libraries.
    run_ok(dir, &["run", "--check", "--", &path_in(&root, "needy")]);
}

#[test]
fn piped_input_reaches_the_program_unchanged() {
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let file = temp.path().join("copy.toml");
    root(temp.path());
    std::fs::write(&file, "[machine.native]\nrootfs = 'root'\ncommand = ['/tool']\n").unwrap();
    let lines = |prefix: &str| (0..30_000).map(|line| format!("{prefix}\x01x {line}\n")).collect::<String>();
    let (output, status) = stdout_and_status(&pollux(temp.path(), &["run", file.to_str().unwrap()], &lines("")));
    let output = output.replace("that was all\n", "");
    assert!(output.ends_with(&lines("> ")) && status == Some(5), "{} bytes, status {status:?}", output.len());
}
