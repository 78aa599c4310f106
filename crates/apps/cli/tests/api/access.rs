//! Tokens, roles, other origins, the audit log, and malformed requests.

use super::*;
use crate::common::Signal;
use pollux_arbiter::kv::KvStore;
use pollux_store::DirectoryStore;
use std::io::{Read, Write};
use std::net::TcpStream;

/// `METHOD TARGET` of every operation in the OpenAPI document, with arguments that exist.
fn operations(api: &Api) -> Vec<String> {
    let document = api.json(0, "GET /v1/openapi.json");
    let mut lines = Vec::new();
    for (path, item) in document["paths"].as_object().expect("the document has paths") {
        let arguments = [("{name}", "vm"), ("{side}", "primary"), ("{host}", "host1"), ("{id}", "1")];
        let target = arguments.iter().fold(path.clone(), |path, (name, value)| path.replace(name, value));
        lines.extend(
            item.as_object()
                .expect("the path has operations")
                .keys()
                .map(|method| format!("{} {target}", method.to_uppercase())),
        );
    }
    assert!(lines.len() > 30, "{lines:?}");
    lines
}

#[test]
fn role_read_sees_no_secret_of_a_specification() {
    let api = Api::start(1);
    api.run_service("-e PASSWORD=hunter2 --stop-timeout 0s");
    api.cluster.run_ok(0, &["stop", "vm"]);
    let mut spec = api.json(0, "GET /v1/workloads/vm")["spec"].take();
    spec["health"] = serde_json::json!({ "http": "7000/?key=hunter2", "headers": ["Authorization: hunter2"] });
    spec["watch"] = serde_json::json!({ "on": ["any=webhook:http://hooks/hunter2", "any=exec:notify hunter2"] });
    spec["machine"]["native"]["command"].as_array_mut().unwrap().push("--password=hunter2".into());
    let headers = [("Authorization", &*format!("Bearer {}", api.admin)), ("Content-Type", "application/json")];
    let mut response = api.send_with(0, "PUT /v1/workloads/vm", &headers, spec.to_string().as_bytes());
    let applied: Value = serde_json::from_str(&response.body_mut().read_to_string().unwrap()).unwrap();
    let job = format!("GET /v1/jobs/{}", applied["job"]["id"]);
    eventually("the job has the workload", || api.json(0, &job)["workload"].is_object().then_some(()));
    for line in operations(&api).into_iter().filter(|line| line.starts_with("GET ")).chain([job]) {
        let text = api.send(0, &line, &api.read).body_mut().read_to_string().expect("read the response");
        assert!(!text.contains("hunter2"), "{line}: {text}");
    }
    assert!(api.text(0, "GET /v1/workloads/vm").contains("Authorization: hunter2"));
}

#[test]
fn no_endpoint_works_without_its_role_or_for_another_origin() {
    let api = Api::start(2);
    api.run_service("-e PASSWORD=hunter2");
    let before = api.json(1, "GET /v1/events");
    let bearer = format!("Bearer {}", api.admin);
    let pid = api.cluster.status(0).pid;
    for line in operations(&api) {
        let unauthenticated = (401, "unauthenticated".into());
        let denied = (403, "permission-denied".into());
        let cookie = format!("token={}", api.admin);
        assert_eq!(refusal(api.send_with(1, &line, &[("Cookie", &cookie)], &[])), unauthenticated, "{line}");
        assert_eq!(refusal(api.send(1, &line, &api.admin[..api.admin.len() - 1])), unauthenticated, "{line}");
        let (status, text) = refusal(api.send(1, &line, &api.read));
        assert_eq!(status == 403, !line.starts_with("GET "), "{line}: {status} {text}");
        assert!(!text.contains("hunter2") && !text.contains("PRIVATE KEY"), "{line}: {text}");
        for origin in [("Origin", "https://other.example"), ("Origin", "null"), ("Sec-Fetch-Site", "same-site")] {
            for line in [line.clone(), format!("OPTIONS {}", line.split(' ').nth(1).unwrap())] {
                let response = api.send_with(1, &line, &[("Authorization", &bearer), origin], &[]);
                assert!(!response.headers().keys().any(|name| name.as_str().starts_with("access-control")), "{line}");
                assert_eq!(refusal(response), denied, "{line}");
            }
        }
    }
    for line in ["POST /v1/shutdown", "DELETE /v1/listener"] {
        assert_eq!(api.send(1, line, &api.admin).status(), 403, "{line}");
    }
    let headers = [("Authorization", &*bearer), ("Content-Type", "application/json")];
    assert_eq!(api.send_with(1, "POST /v1/store/move", &headers, b"{}").status(), 403);
    assert!(api.text(1, "GET /v1/workloads/vm").contains("PASSWORD=hunter2"));
    let events = api.json(1, "GET /v1/events");
    let new_events = &events.as_array().unwrap()[before.as_array().unwrap().len()..];
    assert!(
        new_events.iter().all(|event| event["kind"] == "protected") && api.cluster.status(0).pid == pid,
        "{events}"
    );

    // Without TLS there is no response.
    let mut socket = TcpStream::connect(api.urls[1].trim_start_matches("https://")).expect("connect");
    // One write, because the server may close the connection after the first bytes.
    let request = format!("GET /v1/workloads HTTP/1.1\r\nAuthorization: {bearer}\r\n\r\n");
    socket.write_all(request.as_bytes()).expect("send the request");
    let mut response = Vec::new();
    let _ = socket.read_to_end(&mut response);
    assert!(!response.starts_with(b"HTTP"), "{response:?}");

    api.json(1, "POST /v1/workloads/vm/switchover");
    let read_log = |name: &str| std::fs::read_to_string(api.cluster.host_dir(1).join(name)).expect("read the log");
    let log = read_log("audit.log");
    let denied_log = read_log("denied.log");
    let has_entry = |log: &str, caller: &str, target: &str, status: u16| {
        let mut entries = log.lines().map(|line| serde_json::from_str::<Value>(line).expect("the line is JSON"));
        entries.any(|entry| entry["caller"] == caller && entry["target"] == target && entry["status"] == status)
    };
    assert!(has_entry(&log, "token:admin", "/v1/workloads/vm/switchover", 202), "{log}");
    assert!(has_entry(&denied_log, "token:read", "/v1/workloads/vm/stop", 403), "{denied_log}");
    assert!(!log.contains("token:read"), "a reader could make the log rotate: {log}");
    assert!(
        has_entry(&log, &format!("uid:{}", rustix::process::getuid().as_raw()), "/v1/listener", 200)
            && !log.contains(&api.admin),
        "{log}"
    );
}

#[test]
fn token_expires_and_a_revocation_survives_a_restored_store() {
    let api = Api::start(2);
    let status = |host, token: &str| api.send(host, "GET /v1/role", token).status();
    let create =
        |args: &[&str]| api.cluster.run_ok(0, &[&["api", "token", "--role=read"], args].concat()).trim().to_owned();
    let long = create(&["long", "--expires=1h"]);
    let short = create(&["short", "--expires=3s"]);
    // On a slow host the token has already expired, and the response is an error.
    let mut stream = api.send(0, "GET /v1/events?follow=true", &short);
    stream.body_mut().read_to_string().expect("the stream ends");
    assert_eq!([status(0, &short), status(0, &long)], [401, 200]);
    let list = api.cluster.run_ok(1, &["api", "tokens"]);
    let expired = Vec::from_iter(list.lines().filter(|line| line.contains("Z (expired)")));
    assert!(expired.len() == 1 && expired[0].starts_with("short") && list.contains("never"), "{list}");

    let admin = api.cluster.run_ok(0, &["api", "token", "temporary", "--role=admin", "--expires=1h"]);
    let headers = [("Authorization", &*format!("Bearer {}", admin.trim())), ("Content-Type", "application/json")];
    let response = api.send_with(0, "POST /v1/tokens", &headers, br#"{"name":"lasting","role":"admin"}"#);
    assert_eq!(response.status(), 403, "a token cannot create one that outlasts it");

    let shell = |script| {
        let status =
            std::process::Command::new("sh").args(["-c", script]).current_dir(api.cluster.directory()).status();
        assert!(status.expect("run sh").success());
    };
    api.cluster.signal_all(&[0, 1], Signal::STOP);
    shell("cp -a store saved");
    api.cluster.signal_all(&[0, 1], Signal::CONT);
    api.cluster.run_ok(0, &["api", "revoke", "read"]);
    let successor = create(&["read"]);
    assert_eq!([status(0, &api.read), status(0, &successor)], [401, 200]);

    // Host 1 forgets the revocation, as if it had been down, and learns it from host 0.
    api.cluster.signal_all(&[0, 1], Signal::KILL);
    shell("rm -r store && mv saved store");
    let _ = std::fs::remove_file(api.cluster.host_dir(1).join("revoked-tokens.json"));
    for host in 0..2 {
        api.cluster.restart(host);
        eventually("the daemon listens", || TcpStream::connect(api.urls[host].trim_start_matches("https://")).ok());
        eventually("the host has the tokens", || (status(host, &long) == 200).then_some(()));
        assert_eq!(status(host, &api.read), 401);
    }
    assert!(!api.cluster.run_ok(1, &["api", "tokens"]).lines().any(|line| line.starts_with("read")));
}

#[test]
fn token_whose_record_is_hidden_can_be_revoked() {
    let api = Api::start(1);
    let status = |token: &str| api.send(0, "GET /v1/role", token).status();
    let mut store = DirectoryStore::open(&api.cluster.directory().join("store")).expect("open the store");
    let entry = store.get("tokens/read").expect("read the record").expect("the token has a record");
    store.compare_and_swap(&entry.key, Some(&entry), None).expect("remove the record");
    api.cluster.run_expect_err(0, &["api", "revoke", "read"]);
    store.compare_and_swap(&entry.key, None, Some(&entry.value)).expect("write the record back");
    // The daemon has read the store again when it knows this token.
    let later = api.cluster.run_ok(0, &["api", "token", "later", "--role=read"]);
    eventually("the later token works", || (status(later.trim()) == 200).then_some(()));
    assert_eq!(status(&api.read), 401);
}

#[test]
fn revocation_ends_streams_and_the_listener_outlives_its_daemon() {
    let api = Api::start(2);
    let mut stream = api.send(1, "GET /v1/events?follow=true", &api.read);
    api.cluster.run_ok(0, &["api", "revoke", "read"]);
    stream.body_mut().read_to_string().expect("the stream ends");
    assert_eq!(api.send(1, "GET /v1/hosts", &api.read).status(), 401);

    api.cluster.signal(1, Signal::KILL);
    api.cluster.restart(1);
    let address = api.urls[1].trim_start_matches("https://");
    eventually("the daemon listens", || TcpStream::connect(address).ok());
    assert_eq!(api.json(1, "GET /v1/role"), "admin");
    // A change that fails keeps the old listener.
    api.cluster.run_expect_err(1, &["api", "listen", api.urls[0].trim_start_matches("https://")]);
    let junk = api.write("junk.pem", "junk");
    api.cluster.run_expect_err(1, &["api", "listen", address, "--cert", &junk, "--key", &junk]);
    assert_eq!(api.json(1, "GET /v1/role"), "admin");
    api.cluster.run_ok(1, &["api", "close"]);
    assert_eq!(api.cluster.client(1).daemon().listener().expect("query the daemon").url, None);
}

#[test]
fn malformed_request_gets_a_coded_error_and_leaves_nothing() {
    let api = Api::start(1);
    let bearer = format!("Bearer {}", api.admin);
    let json = "application/json";
    let tar = "application/x-tar";
    let oversized = format!(r#"{{"name": "{}", "role": "read"}}"#, "a".repeat(pollux_api::MAX_JSON_BYTES));
    let host_file = r#"{"name": "a", "machine": {"native": {"rootfs": "/etc/passwd"}}}"#;
    let host_program =
        r#"{"name": "a", "machine": {"native": {"container": [{"name": "a", "command": ["/bin/true"]}]}}}"#;
    for (line, kind, body, status, code) in [
        ("GET /v1/nothing", json, "", 404, "not-found"),
        ("PATCH /v1/workloads", json, "", 405, "invalid-request"),
        ("GET /v1/workloads/..%2F..", json, "", 404, "not-found"),
        ("GET /v1/workloads/%FF", json, "", 400, "invalid-request"),
        ("GET /v1/events?after=-1", json, "", 422, "invalid-request"),
        ("POST /v1/workloads/a/stop?force=true", json, "", 422, "invalid-request"),
        (
            "POST /v1/workloads/a/replicas/backup/read",
            json,
            r#"{"process": "a", "values": []}"#,
            422,
            "invalid-argument",
        ),
        ("POST /v1/tokens", json, "{", 400, "invalid-request"),
        ("POST /v1/tokens", "text/plain", "{}", 415, "invalid-request"),
        ("POST /v1/tokens", json, &oversized, 413, "invalid-request"),
        ("POST /v1/tokens", json, r#"{"name": "../a", "role": "read"}"#, 422, "invalid-spec"),
        ("POST /v1/workloads", json, &oversized, 400, "invalid-request"),
        ("POST /v1/volumes", json, r#"{"name": ""}"#, 422, "invalid-spec"),
        ("POST /v1/workloads", json, r#"{"name": "a", "colour": 1}"#, 422, "invalid-spec"),
        ("POST /v1/workloads", json, host_file, 422, "invalid-spec"),
        ("POST /v1/workloads", json, host_program, 422, "invalid-spec"),
        ("POST /v1/workloads", tar, &"junk".repeat(999), 400, "invalid-request"),
    ] {
        let response = api.send_with(0, line, &[("Authorization", &bearer), ("Content-Type", kind)], body.as_bytes());
        assert_eq!(refusal(response), (status, code.into()), "{line}");
    }
    assert_eq!(api.text(0, "GET /v1/workloads"), "[]");
    assert!(
        ["staging", "workloads"].iter().all(|name| api
            .cluster
            .host_dir(0)
            .join(name)
            .read_dir()
            .unwrap()
            .next()
            .is_none())
    );
}

#[test]
#[ignore = "needs schemathesis"]
fn soak_schemathesis_finds_no_server_error_and_no_mismatch() {
    pollux_testing::require!("schemathesis");
    let api = Api::start(3);
    api.run_service("");
    let config = api.write("schemathesis.toml", include_str!("schemathesis.toml"));
    let document = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/openapi.json");
    let mut command = std::process::Command::new("schemathesis");
    command.args(["--config-file", &config, "run", document, "--url", &api.urls[0], "--checks", "all"]);
    command.args([
        "--tls-verify",
        &api.write("ca.pem", &api.ca),
        "--header",
        &format!("Authorization: Bearer {}", api.admin),
    ]);
    command.env("SCHEMATHESIS_HOOKS", api.write("hooks.py", include_str!("schemathesis_hooks.py")));
    assert!(command.current_dir(api.cluster.directory()).status().expect("run schemathesis").success());
}

#[test]
fn revocation_applies_on_a_host_that_cannot_write_its_report() {
    let api = Api::start(1);
    // The report lists all of these, and becomes too large.
    let runners = api.cluster.host_dir(0).join("images/runners");
    std::fs::create_dir_all(&runners).expect("create the directory");
    for index in 0..4000 {
        std::fs::write(runners.join(format!("{index:064}")), "").expect("write the file");
    }
    eventually("the store refuses the report", || api.cluster.client(0).daemon().tokens().err());
    api.cluster.run_ok(0, &["api", "revoke", "read"]);
    eventually("the token is refused", || (api.send(0, "GET /v1/role", &api.read).status() == 401).then_some(()));
}

#[test]
fn specification_that_the_store_cannot_hold_is_refused() {
    let cluster = Cluster::start(1);
    let [first, second] = ["A", "B"].map(|name| format!("{name}={}", "x".repeat(100_000)));
    let error = cluster.run_expect_err(0, &["run", "-d", "-e", &first, "-e", &second, "--", "sleep", "1d"]);
    assert_eq!(error.code, pollux_api::ErrorCode::InvalidSpec, "{error}");
}

#[test]
fn replica_buffers_no_message_from_a_reader_of_its_log() {
    let api = Api::start(1);
    api.run_service("");
    let workload = api.cluster.client(0).workload("vm").expect("find the workload");
    let request = pollux_api::ReplicaRequest::Logs { follow: true, container: None };
    let connection = workload.open(request).expect("open the log");
    let mut session = connection.stream();
    session.set_read_timeout(Some(TIMEOUT)).expect("set the timeout");
    session.write_all(b"{").expect("start a message");
    session.read_to_end(&mut Vec::new()).expect("the first byte of a message ends the session");
}

#[test]
fn idle_connections_do_not_lock_out_a_client_with_the_same_address() {
    let api = Api::start(1);
    let address = api.urls[0].trim_start_matches("https://");
    let _idle = Vec::from_iter((0..300).map(|_| TcpStream::connect(address).expect("connect")));
    assert_eq!(api.json(0, "GET /v1/role"), "admin");
    assert_eq!(api.send(0, "GET /v1/role", "unknown").headers()["connection"], "close");
}
