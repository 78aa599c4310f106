//! The commands that list, describe and stop workloads, with Docker's meaning, before and after a failover.

use super::sessions::{fail_over, output_of, run_script, start};
use crate::common::cluster::Cluster;
use crate::common::{ErrorCode, eventually, free_port, path_in};

const SERVICE: &str = "trap 'echo hangup' HUP; trap 'exit 7' TERM; echo ready; while :; do sleep 0.05; done";

/// Runs a command on the last host, and returns its output without the last newline.
#[track_caller]
fn run(cluster: &Cluster, args: &str) -> String {
    cluster.run_ok(2, &Vec::from_iter(args.split(' '))).trim_end().into()
}

#[track_caller]
fn inspect(cluster: &Cluster, name: &str, format: &str) -> String {
    cluster.run_ok(2, &["inspect", "-f", format, name]).trim_end().into()
}

fn check_descriptions(cluster: &Cluster, port: u16) {
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    eventually("the check passes", || (run(cluster, "ps -q -f health=healthy") == "vm").then_some(()));
    for (args, expected) in [
        ("ps -q", "vm"),
        ("container ls -aq", "done\nvm"),
        ("ps -lq", "done"),
        ("ps -q -f status=exited", "done"),
        ("ps -aq -f exited=3", "done"),
        ("ls -q -f name=^v -f name=^/done$ -f label=tier", "vm"),
        ("ls -q -f label=tier=db -f label=other", ""),
        ("ls -q -f state=stopped", "done"),
        (&format!("ls -q -f host=host{} -f volume=/data -f publish={port}", backup + 1), "vm"),
        (&format!("ls -q -f host=host{}", 3 - primary - backup + 1), ""),
        ("ps -a --format {{.Names}}:{{.State}}", "done:exited\nvm:running"),
        ("port vm", &format!("7000/tcp -> 0.0.0.0:{port}")),
        ("port vm 7000", &format!("0.0.0.0:{port}")),
    ] {
        assert_eq!(run(cluster, args), expected, "{args}");
    }
    let table = cluster.run_ok(2, &["ps", "-a", "--format", r#"table {{.ID}}\t{{.Label "tier"}}\t{{.Status}}"#]);
    assert!(
        table.starts_with("ID    TIER  STATUS\ndone        Exited (3) ") && table.contains("\nvm    db    Up "),
        "{table}"
    );
    assert!(run(cluster, "ps").contains("(healthy)"));
    assert!(run(cluster, "top vm").contains("/bin/sh -c trap"));
    assert_eq!(cluster.run_expect_err(2, &["port", "vm", "7000/udp"]).code, ErrorCode::NotFound);
    assert_eq!(cluster.run_expect_err(2, &["ps", "-f", "colour=red"]).code, ErrorCode::InvalidArgument);

    let address = cluster.info(0).address.expect("the workload has an address");
    for (name, format, expected) in [
        ("vm", "{{.State.Status}} {{.State.Running}} {{.State.Health.Status}}", "running true healthy"),
        ("done", "{{.State.Status}} {{.State.ExitCode}}{{if .State.Health}} checked{{end}}", "exited 3"),
        ("vm", "{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}", &address.to_string()),
        ("vm", r#"{{(index (index .NetworkSettings.Ports "7000/tcp") 0).HostPort}}"#, &port.to_string()),
        ("vm", "{{json .Config.Env}} {{range .Mounts}}{{.Destination}}{{end}}", r#"["A=1"] /data"#),
        ("vm", "{{.Cluster.Primary}}", &format!("host{}", primary + 1)),
    ] {
        assert_eq!(inspect(cluster, name, format), expected);
    }
    assert_eq!(cluster.run_json(2, &["inspect", "-f", "json", "vm", "done"])[1]["Name"], "/done");
    let text = run(cluster, "inspect vm");
    assert!(text.contains(&format!("# address: {address}\n")) && text.contains("# state: protected"), "{text}");
    let file = path_in(cluster.directory(), "vm.toml");
    std::fs::write(&file, text).unwrap();
    assert_eq!(cluster.run_ok(2, &["apply", &file]), "vm: unchanged\n");

    cluster.run_ok(2, &["exec", "vm", "sh", "-c", "printf %01000000d 0 > /data/file"]);
    let stats = eventually("the volume was written back", || {
        let stats = cluster.run_json(2, &["stats", "--no-stream"]);
        (stats["Usage"]["written_bytes"].as_u64() >= Some(1_000_000)).then_some(stats)
    });
    let column = |name: &str| stats[name].as_str().expect("the column exists");
    assert!(column("CPUPerc").strip_suffix('%').and_then(|text| text.parse::<f64>().ok()) > Some(0.0), "{stats}");
    assert!(column("MemUsage").ends_with("iB / 64.0MiB") && column("PIDs").parse::<u32>().is_ok_and(|count| count > 0));
}

#[test]
fn workloads_are_listed_described_signalled_and_removed_as_with_docker() {
    let cluster = Cluster::start(3);
    let port = free_port();
    let volume = format!("-v {}:/data,size=16M", path_in(cluster.directory(), "data.img"));
    let health = "--health-cmd : --health-interval 200ms --health-timeout 1m";
    run_script(
        &cluster,
        "vm",
        &format!("-p {port}:7000 -l tier=db -e A=1 --restart always {volume} {health}"),
        SERVICE,
    );
    run_script(&cluster, "done", "--restart no --no-protect", "until [ -e /go ]; do sleep 0.05; done; exit 3");
    let mut waiter = start(&cluster, 2, "wait", "wait done");
    let events =
        start(&cluster, 2, "events", "events --since 1h -f container=vm -f event=failed-over --format {{.Action}}");
    // The workload may exit before the command has its response.
    output_of(&cluster, 2, "exec done sh -c :>/go");
    waiter.expect_exit(0);
    assert_eq!(waiter.log(), "3\n");
    check_descriptions(&cluster, port);
    assert_eq!(run(&cluster, "events --until 0s -f container=done -f event=die --format {{.Action}}"), "die");
    let moves = run(&cluster, "events --until 0s -f container=vm -f event=failed-over").lines().count();
    fail_over(&cluster);
    check_descriptions(&cluster, port);
    eventually("the event arrives", || (events.log() == "failed-over\n".repeat(moves + 1)).then_some(()));

    let wait_for_log = |end: &str| eventually(end, || run(&cluster, "logs vm").ends_with(end).then_some(()));
    run(&cluster, "kill -s HUP vm");
    wait_for_log("hangup");
    run(&cluster, "pause vm");
    assert_eq!(run(&cluster, "ps -q -f status=paused"), "vm");
    run(&cluster, "unpause vm");
    // Neither signal leads to a restart, and SIGKILL loses nothing that was written.
    run(&cluster, "kill -s TERM vm");
    eventually("the workload has exited", || (inspect(&cluster, "vm", "{{.State.Status}}") == "exited").then_some(()));
    assert_eq!(run(&cluster, "wait vm done"), "7\n3");
    run(&cluster, "start vm");
    cluster.run_ok(2, &["exec", "vm", "sh", "-c", "echo unsynced > /data/file"]);
    run(&cluster, "kill vm");
    assert_eq!(inspect(&cluster, "vm", "{{.State.Status}} {{.State.ExitCode}} {{.RestartCount}}"), "exited 137 0");
    assert_eq!(cluster.run_expect_err(2, &["kill", "vm"]).code, ErrorCode::WrongState);

    // A command goes on after a name for which it fails.
    let fails_once = |args: &str| {
        let output = output_of(&cluster, 2, args);
        let errors = String::from_utf8_lossy(&output.stderr).matches("error[not-found]").count();
        assert_eq!((output.status.code(), errors), (Some(1), 1), "{args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    fails_once("start vm absent done");
    assert_eq!(run(&cluster, "ps -q"), "done\nvm");
    assert_eq!(cluster.run_ok(2, &["exec", "vm", "sh", "-c", "read text < /data/file; echo $text"]), "unsynced\n");
    fails_once("restart -t 10 absent done");
    fails_once("stop -t 10 absent vm done");
    assert_eq!(fails_once("inspect -f {{.State.Status}} vm absent done"), "exited\nexited\n");
    fails_once("rm absent done");
    run(&cluster, "rm -f absent vm");
    assert_eq!(run(&cluster, "ps -aq"), "");
}
