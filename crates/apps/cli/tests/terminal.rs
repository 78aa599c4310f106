//! What a user at a terminal gets: colours, the completion of names, and help on a host where nothing runs.

use crate::cluster::gateway::run_service;
use crate::common::cluster::Cluster;
use crate::common::{POLLUX, run_ok};
use std::path::Path;
use std::process::{Command, Stdio};

/// Runs `pollux ARGS` with its output on a terminal, and returns that output.
fn on_terminal(host_dir: &Path, args: &str, no_color: &str) -> String {
    let mut script = Command::new("script");
    script.args(["--quiet", "--command", &format!("'{POLLUX}' {args}"), "/dev/null"]).stdin(Stdio::null());
    script.env("POLLUX_HOST_DIR", host_dir).env("TERM", "xterm").env("NO_COLOR", no_color).env_remove("CLICOLOR");
    String::from_utf8_lossy(&script.output().expect("run script").stdout).replace('\r', "")
}

/// Returns what Bash offers for the last word of `line`.
fn complete(dir: &Path, line: &str) -> Vec<String> {
    let script = r#"source <(pollux completion bash)
        COMP_WORDS=(pollux "$@") COMP_CWORD=$#
        $(complete -p pollux | grep -o -- '-F [^ ]*' | cut -c 4-) pollux "${@: -1}"
        printf '%s\n' "${COMPREPLY[@]}""#;
    let directory = Path::new(POLLUX).parent().expect("the program is in a directory");
    let mut bash = Command::new("bash");
    bash.env("PATH", format!("{}:/usr/bin:/bin", directory.display()));
    bash.env("POLLUX_RUN_DIR", dir).env("POLLUX_HOST_DIR", dir.join("host"));
    let output = bash.args(["-c", script, "bash"]).args(line.split(' ')).output().expect("run Bash");
    assert!(output.status.success() && output.stderr.is_empty(), "{output:?}");
    let words = String::from_utf8_lossy(&output.stdout);
    words.split_whitespace().filter(|word| !word.starts_with('-')).map(String::from).collect()
}

#[test]
#[ignore = "needs Bash and script"]
fn names_are_completed_and_states_have_colours() {
    pollux_testing::require!("bash", "script");
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "-v data:/data,size=16M");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let host_dir = cluster.host_dir(1).display().to_string();
    for (line, expected) in [
        ("logs ", &["vm"][..]),
        ("stop -t 1 other v", &["vm"]),
        ("migrate vm --to ", &["host1", "host2"]),
        ("cluster drain h", &["host1", "host2"]),
        ("volume inspect ", &["data"]),
        ("swi", &["switchover"]),
    ] {
        assert_eq!(complete(dir.path(), &format!("--host-dir {host_dir} {line}")), expected, "{line}");
    }
    assert_eq!(complete(dir.path(), "cluster drain "), [""; 0], "a host without a cluster");

    for (args, coloured) in [
        ("ls", "\x1b[32mprotected"),
        ("cluster hosts", "\x1b[32mup"),
        ("status vm", "vm: \x1b[32mprotected"),
        ("status absent", "\x1b[31merror[not-found]"),
    ] {
        let output = on_terminal(&cluster.host_dir(0), args, "");
        assert!(output.contains(coloured), "{output:?}");
    }
    let table = on_terminal(&cluster.host_dir(0), "cluster hosts", "");
    assert_eq!(anstream::adapter::strip_str(&table).to_string(), cluster.run_ok(0, &["cluster", "hosts"]));
    for (args, no_color) in [("ls", "1"), ("status absent", "1"), ("--json ls", ""), ("--json status absent", "")] {
        let output = on_terminal(&cluster.host_dir(0), args, no_color);
        assert!(!output.is_empty() && !output.contains('\x1b'), "{output:?}");
    }
}

#[test]
fn status_without_a_cluster_says_what_to_do() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let output = run_ok(dir.path(), &["status"]);
    assert!(output.contains("is in no cluster") && output.contains("hint: `pollux run -d IMAGE`"), "{output}");
    assert_eq!(run_ok(dir.path(), &["status", "--json"]), "");
}
