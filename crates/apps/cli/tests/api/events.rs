//! What the cluster reports about a failover, to a command and to a webhook.

use super::*;
use crate::common::{ErrorCode, Signal};
use pollux_api::{EventKind, LoggedEvent};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Stdio;

const SECRET: &str = "hunter2";

/// A request that a [`Receiver`] has read, and not answered yet.
struct Post {
    /// The request line and the headers.
    head: String,
    event: LoggedEvent,
    stream: TcpStream,
}

impl Post {
    fn respond(mut self, status: u16) -> LoggedEvent {
        let response = format!("HTTP/1.1 {status} -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
        self.stream.write_all(response.as_bytes()).expect("respond");
        self.event
    }
}

/// The server of a webhook.
struct Receiver(TcpListener);

impl Receiver {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen");
        listener.set_nonblocking(true).expect("configure the socket");
        Self(listener)
    }

    fn url(&self) -> String {
        format!("http://user:{SECRET}@{}/{SECRET}", self.0.local_addr().expect("get the address"))
    }

    #[track_caller]
    fn next(&self) -> Post {
        let (stream, _) = eventually("the webhook is called", || self.0.accept().ok());
        let mut reader = BufReader::new(&stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(reader.read_line(&mut head).expect("read the request"), 0, "{head}");
        }
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
        let event = serde_json::from_reader(reader.take(length.expect(&head))).expect("the body is an event");
        Post { head, event, stream }
    }

    /// Accepts events up to one of this kind, and returns them.
    #[track_caller]
    fn accept_until(&self, kind: EventKind) -> Vec<LoggedEvent> {
        let mut events: Vec<LoggedEvent> = Vec::new();
        while events.last().is_none_or(|last| last.event.kind != kind) {
            events.push(self.next().respond(204));
        }
        events
    }
}

#[test]
fn webhook_gets_each_event_once_also_when_its_sender_dies() {
    let cluster = Cluster::start(3);
    let receiver = Receiver::start();
    let mut set = cluster.command(0).args(["webhook", "set", "-"]).stdin(Stdio::piped()).spawn().expect("run pollux");
    writeln!(set.stdin.take().expect("the stream is piped"), "{}", receiver.url()).expect("pass the URL");
    assert!(set.wait().expect("the command exits").success());
    let first = receiver.next();
    assert!(first.head.starts_with(&format!("POST /{SECRET} ")), "{}", first.head);
    assert!(first.head.contains("authorization: Basic dXNlcjpodW50ZXIy\r\n"), "{}", first.head);
    let mut events = vec![first.respond(200)];
    assert_eq!(events[0].event.kind, EventKind::WebhookSet);

    run_service(&cluster, 0, "vm", "");
    assert_eq!(cluster.wait_for_primary_and_backup()[0], 0);
    events.extend(receiver.accept_until(EventKind::Protected));
    let webhook = || cluster.client(1).daemon().webhook().ok()?.filter(|webhook| webhook.pending == 0);
    assert_eq!(eventually("the cluster has recorded the deliveries", webhook).sender.0, "host1");
    cluster.signal(0, Signal::KILL);
    events.extend(receiver.accept_until(EventKind::HostDown));
    cluster.restart(0);
    events.extend(receiver.accept_until(EventKind::HostUp));

    let logged = cluster.client(1).daemon().events(events[0].number - 1).expect("read the events");
    assert_eq!(events, logged[..events.len()]);
    assert!(events.iter().any(|event| event.event.kind == EventKind::FailedOver && event.takeover.is_some()));
    assert_eq!(cluster.run_json(1, &["webhook", "show"])["sender"], "host2");
}

#[test]
fn webhook_survives_a_forced_move_of_the_store() {
    let layout = pollux_testbed::Layout::loopback(crate::common::release_binary().as_ref(), 2);
    let cluster = Cluster::start_with(pollux_testbed::Layout { store: pollux_testbed::StoreKind::BuiltIn, ..layout });
    let receiver = Receiver::start();
    cluster.run_ok(1, &["webhook", "set", &receiver.url()]);
    receiver.accept_until(EventKind::WebhookSet);
    cluster.signal(0, Signal::KILL);
    cluster.run_ok(1, &["cluster", "store", "move", "--force", "--yes"]);
    receiver.accept_until(EventKind::StoreMoved);
}

#[test]
fn failing_webhook_delays_nothing_loses_nothing_and_stays_secret() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "");
    let refusal = cluster.run_expect_err(0, &["webhook", "set", &format!("ftp://a/{SECRET}")]);
    assert!(refusal.code == ErrorCode::InvalidSpec && !refusal.message.contains(SECRET), "{refusal:?}");
    let receiver = Receiver::start();
    let mut output = cluster.run_ok(0, &["webhook", "set", &receiver.url()]);
    // The sender waits for this response, while its daemon takes part in a failover.
    let unanswered = receiver.next();
    cluster.run_ok(0, &["test-failover", "vm"]);
    let first = unanswered.respond(503);
    eventually("the failure is shown", || cluster.client(1).daemon().webhook().ok()??.error);
    let report = cluster.command(1).arg("doctor").output().expect("run the command").stdout;
    let report = String::from_utf8_lossy(&report);
    assert!(report.contains("host1 cannot post the events to http://127.0.0.1:"), "{report}");
    output += &report;
    output += &cluster.run_ok(1, &["webhook", "show"]);
    assert_eq!(receiver.accept_until(EventKind::FailedOver)[0], first);
    assert_eq!(cluster.run_json(1, &["webhook", "show"])["error"], Value::Null);

    output += &cluster.run_ok(1, &["events", "--until=0s"]);
    assert!(!output.contains(SECRET), "{output}");
    let mut grep = std::process::Command::new("grep");
    let found = grep.args(["-rlsI", SECRET]).arg(cluster.directory()).output().expect("run grep").stdout;
    assert_eq!(String::from_utf8_lossy(&found), "", "a log or the store has the secret");
    cluster.run_ok(1, &["webhook", "rm"]);
    assert_eq!(cluster.run_json(0, &["webhook", "show"]), Value::Null);
    assert_eq!(cluster.run_expect_err(0, &["webhook", "rm"]).code, ErrorCode::NotFound);
}

#[test]
fn failover_and_switchover_differ_and_have_their_pauses() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "");
    let [first, second] = cluster.wait_for_primary_and_backup().map(|host| format!("host{}", host + 1));
    let output = cluster.run_ok(0, &["test-failover", "vm"]);
    let (failover, state) = output.split_once('\n').expect("the output has two lines");
    assert!(state.starts_with("vm: protected"), "{output}");
    let pause = failover.strip_prefix(&format!("vm has failed over from {first} to {second}, with a pause of "));
    let words = Vec::from_iter(pause.expect(&output).split(' '));
    let times_ms = Vec::from_iter(words.iter().filter_map(|word| word.parse::<f64>().ok()));
    assert_eq!([words[2], words[5], words[8], words[11]], ["detect", "claim", "replay", "resume"]);
    // Each of the five times is rounded to 0.1 ms.
    assert!(times_ms[0] > 0.0 && (times_ms[0] - times_ms[1..].iter().sum::<f64>()).abs() < 0.26, "{output}");

    cluster.run_ok(0, &["switchover", "vm"]);
    let events = |kind: &str| cluster.run_ok(1, &["events", "--until=0s", "--filter", &format!("event={kind}")]);
    let failovers = events("failed-over");
    assert!(failovers.lines().count() == 1 && failovers.contains(failover), "{failovers}");
    let switchovers = events("switched-over");
    let expected = format!("vm has switched over from {second} to {first}, with a pause of ");
    assert!(switchovers.lines().count() == 1 && switchovers.contains(&expected), "{switchovers}");
    assert_eq!(events("moved"), failovers + &switchovers);
}
