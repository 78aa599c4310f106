//! Jobs, the stream of events, and the command line with a context.

use super::*;
use crate::cluster::gateway::{Session, primary_of, service_args};
use crate::common::{ErrorCode, Signal, command, json_error};
use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;

#[test]
fn command_line_manages_a_remote_cluster_while_a_host_is_down() {
    let api = Api::start(3);
    let home = tempfile::tempdir().expect("create a temporary directory");
    eventually("all hosts report their address", || {
        (api.text(0, "GET /v1/hosts").matches("https:").count() == 3).then_some(())
    });
    let context = crate::common::path_in(home.path(), "context.toml");
    api.cluster.run_ok(0, &["api", "token", "alice", "--role", "admin", "--output", &context]);
    let remote = |args: &str| {
        let mut command = command(home.path());
        command.env("POLLUX_CONTEXT", &context).current_dir(home.path()).arg("--json").args(args.split(' '));
        command
    };
    let run = |args: &str| {
        let output = remote(args).output().expect("run the command");
        assert!(output.status.success(), "{args}: {output:?}");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let error = |mut command: std::process::Command| {
        json_error(&command.output().expect("run the command").stderr).map(|error| error.code)
    };
    std::fs::create_dir(home.path().join("data"))
        .and_then(|()| std::fs::write(home.path().join("data/n"), ".."))
        .unwrap();
    let port = free_port();
    run(&service_args(&api.cluster, "vm", &format!("-p {port}:7000 -v ./data:/data,size=16M")).join(" "));
    let mut session = Session::open(2, port);
    assert_eq!(session.request("add").as_deref(), Some("3"));

    api.cluster.signal(0, Signal::KILL);
    assert_ne!(primary_of(&api.cluster, "vm"), 0);
    assert!(run("switchover vm").contains(r#""state":"protected""#) && run("logs vm").contains("started"));
    assert_eq!(session.request("add").as_deref(), Some("4"));
    run("cp vm:/data/n copied");
    assert_eq!(std::fs::read(home.path().join("copied")).expect("the copy exists").len(), 4);
    run("volume export @vm -o data.tar");
    run("volume import ./data.img data.tar");
    assert!(run("volume ls ./data.img").contains(r#""name":"n""#));
    let mut console =
        remote("console vm").stdin(Stdio::piped()).stderr(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let first_line = BufReader::new(console.stderr.as_mut().unwrap()).lines().next();
    assert!(first_line.is_some_and(|line| line.unwrap().starts_with("attached")));
    console.stdin.take().unwrap().write_all(&[&[b'x'; 100][..], b"\x1d"].concat()).expect("detach");
    assert!(console.wait().expect("the command exits").success());
    run("apply --name vm --memory 64M --min-healthy-time 0s");
    // The command returns once the workload is protected, which may be before its program listens.
    eventually("the service responds", || Session::open(2, port).request("name"));
    assert_eq!(Session::open(2, port).request("add").as_deref(), Some("5"));

    let with_token = |args, token: &str| {
        let mut command = remote(args);
        command.env("POLLUX_TOKEN", token);
        command
    };
    assert!(
        ["status vm", "logs vm", "events --until 0s"].iter().all(|args| error(with_token(args, &api.read)).is_none())
    );
    assert_eq!(error(with_token("exec vm true", &api.read)), Some(ErrorCode::PermissionDenied));
    assert_eq!(error(with_token("ls", "other")), Some(ErrorCode::Unauthenticated));
    assert!(
        ["cluster token", "run -- true", "stop vm --host-dir other"]
            .iter()
            .all(|args| error(remote(args)) == Some(ErrorCode::InvalidArgument))
    );
    let mut without_ca = with_token(&format!("ls --host {}", api.urls[1]), &api.admin);
    without_ca.env_remove("POLLUX_CONTEXT");
    assert_eq!(error(without_ca), Some(ErrorCode::TrustError));
}

#[test]
fn migration_shows_progress_and_can_be_cancelled() {
    let api = Api::start(3);
    let mut session = Session::open(0, api.run_service(""));
    let [primary, backup] = api.cluster.wait_for_primary_and_backup();
    let third = 3 - primary - backup;
    // The daemon of the destination hangs, so the task cannot finish.
    api.cluster.signal(third, Signal::STOP);
    let job = api.json(primary, &format!("POST /v1/workloads/vm/migrate?to=host{}", third + 1));
    let path = format!("/v1/jobs/{}", job["id"]);
    eventually("the job has progress", || {
        Some(api.json(primary, &format!("GET {path}"))).filter(|job| job["workload"]["task"].is_u64())
    });
    assert_eq!(api.cluster.run_json(primary, &["cluster", "cancel", &job["id"].to_string()])["state"], "cancelled");
    assert_eq!(refusal(api.send(primary, &format!("POST {path}/cancel"), &api.admin)), (409, "wrong-state".into()));
    api.cluster.signal(third, Signal::CONT);
    assert_eq!(api.cluster.wait_for_primary_and_backup()[0], primary);

    let job = api.json(backup, "POST /v1/workloads/vm/switchover");
    let wait = || {
        Some(api.json(backup, &format!("GET /v1/jobs/{}?wait=true", job["id"]))).filter(|job| job["state"] != "running")
    };
    assert_eq!(eventually("the job ends", wait)["state"], "succeeded");
    session.check();
}

#[test]
fn stream_of_events_resumes_on_another_host() {
    let api = Api::start(3);
    let bearer = format!("Bearer {}", api.read);
    let follow = |host, last: u64| {
        let response = api.send_with(
            host,
            "GET /v1/events?follow=true",
            &[("Authorization", &bearer), ("Last-Event-ID", &last.to_string())],
            &[],
        );
        let lines =
            BufReader::new(response.into_body().into_reader()).lines().map(|line| line.expect("the stream stays open"));
        lines.filter_map(|line| serde_json::from_str::<pollux_api::LoggedEvent>(line.strip_prefix("data: ")?).ok())
    };
    api.run_service("");
    let [primary, backup] = api.cluster.wait_for_primary_and_backup();
    let last = follow(primary, 0).find(|event| event.event.kind == pollux_api::EventKind::Protected).unwrap().number;
    api.cluster.signal(primary, Signal::KILL);
    let moved = (last + 1..).zip(follow(backup, last)).find_map(|(number, event)| {
        assert_eq!(event.number, number);
        event.takeover
    });
    assert!(moved.is_some_and(|takeover| !takeover.is_requested && takeover.claim_ns > 0), "{moved:?}");
}

#[test]
fn memory_is_read_from_the_backup_by_the_role_admin() {
    let api = Api::start(2);
    api.run_service("");
    api.cluster.wait_for_primary_and_backup();
    let read = |token: &str, expression: &str| {
        let headers = [("Authorization", &*format!("Bearer {token}")), ("Content-Type", "application/json")];
        let body = serde_json::json!({ "process": "1", "values": [expression, "0"] }).to_string();
        api.send_with(0, "POST /v1/workloads/vm/replicas/backup/read", &headers, body.as_bytes())
    };
    assert_eq!(refusal(read(&api.read, "main:1")).0, 403);
    assert_eq!(refusal(read(&api.admin, "[main")).1, "invalid-argument");
    let response: Value = eventually("the backup has started the program", || {
        let text = read(&api.admin, "main:u8").body_mut().read_to_string().ok()?;
        serde_json::from_str::<Value>(&text).ok().filter(|response| response["values"][0]["value"].is_u64())
    });
    assert_eq!(response["values"][1]["error"], "the memory at 0x0 is not readable");
}
