//! Clients with work that is under way when the fault happens: a download, a lease and a watch, pgbench.

use super::line::{Line, number_behind};
use super::load::{Course, TIMEOUT, wait_for};
use crate::common::Process;
use rustix::process::Signal;
use sha2::{Digest, Sha256};
use std::process::Command;
use std::time::Instant;

/// Seconds after which a lease expires unless it is renewed.
const LEASE_S: u64 = 10;
/// Of pgbench before the fault, and after it, at least.
const TRANSACTIONS: u64 = 200;

/// One large file in one request. The fault happens between a quarter and three quarters of it.
pub fn download(course: &Course) -> String {
    let mut line = Line::open(course.at).expect("a connection");
    let sum = line.http("GET /sum", "").expect("the hash that the file was made with");
    let len = line.request("GET /large", "").and_then(|head| head.len).expect("a file");
    let mut hash = Sha256::new();
    for percent in 0..100 {
        match percent {
            25 => drop(course.allow_fault()),
            75 => wait_for("the fault", || course.allow_fault().then_some(())),
            _ => {}
        }
        hash.update(line.bytes(len / 100).expect("the download goes on"));
    }
    assert_eq!(format!("{:x}  large\n", hash.finalize()), String::from_utf8_lossy(&sum));
    format!("a download of {} MB has its hash", len / 1_000_000)
}

/// A key lives while its lease is renewed, and no longer; a watch hears of every write of who counts, once and in order.
pub fn lease_and_watch(course: &Course) -> String {
    let [mut keeper, mut watch] = [(); 2].map(|()| Line::open(course.at).expect("a connection"));
    let mut ask = |what: &str, body: &str| keeper.http(&format!("POST /v3/{what}"), body).expect("an answer");
    let all = r#"{"create_request": {"key": "bg==", "start_revision": 1}}"#;
    assert!(watch.request("POST /v3/watch", all).is_some_and(|head| head.is_ok));
    ask("lease/grant", &format!(r#"{{"ID": 7, "TTL": {LEASE_S}}}"#));
    ask("kv/put", r#"{"key": "aw==", "lease": 7}"#);
    let (mut heard, mut hit_at) = (0, None);
    wait_for("the lease has outlived the fault", || {
        assert_eq!(number_behind(&ask("lease/keepalive", r#"{"ID": 7}"#), "\"TTL\""), Some(LEASE_S));
        let written = course.last();
        while heard < written {
            let mut events = Vec::new();
            while !events.ends_with(b"\n") {
                events.extend(watch.chunk().expect("the watch goes on"));
            }
            for event in String::from_utf8_lossy(&events).split("\"version\"").skip(1) {
                heard += 1;
                assert_eq!(number_behind(event.as_bytes(), ":"), Some(heard));
            }
        }
        let is_over =
            course.allow_fault() && hit_at.get_or_insert_with(Instant::now).elapsed().as_secs() > LEASE_S;
        is_over.then_some(())
    });
    let mut is_there = || number_behind(&ask("kv/range", r#"{"key": "aw=="}"#), "\"count\"") == Some(1);
    assert!(is_there(), "the key of a lease that was kept");
    wait_for("the lease ends", || (!is_there()).then_some(()));
    format!("a lease is kept; a watch hears {heard} writes in order")
}

/// This host's pgbench: each transaction that it was told of is there, and no other, and the accounts balance.
pub fn pgbench(course: &Course) -> String {
    let pgbench = |words: &[&str]| {
        let mut command = Command::new("pgbench");
        command.args(["-h", "127.0.0.1", "-p", &course.at.port().to_string(), "-U", "nobody"]);
        command.args(words).arg("postgres");
        command
    };
    let made = pgbench(&["-i", "-q"]).output().expect("this host has pgbench (Debian's package postgresql)");
    assert!(made.status.success(), "{made:?}");
    let log = tempfile::NamedTempFile::new().expect("a file");
    let child = pgbench(&["-n", "-c", "4", "-T", "3600"]).stdout(log.reopen().expect("ours")).spawn();
    let mut bench = Process { child: child.expect("it starts"), log: log.path().into() };
    let mut line = Line::open(course.at).expect("a connection");
    line.log_in().expect("a session");
    let mut select = |what: &str| line.query(&format!("select {what}")).expect("an answer");
    let mut rows = || select("count(*) from pgbench_history").parse::<u64>().expect("a number");
    let before = wait_for("the fault", || (rows() >= TRANSACTIONS && course.allow_fault()).then(&mut rows));
    wait_for("pgbench goes on", || (rows() >= before + TRANSACTIONS || !bench.is_running()).then_some(()));
    // That is how it hears that its time is over.
    bench.signal(Signal::ALARM);
    assert!(bench.wait(TIMEOUT).is_some_and(|status| status.success()), "{}", bench.log());
    let told = number_behind(bench.log().as_bytes(), "actually processed").expect("a report");
    assert_eq!(rows(), told);
    let moved = select("sum(delta) from pgbench_history");
    for table in ["accounts", "tellers", "branches"] {
        assert_eq!(select(&format!("sum({}balance) from pgbench_{table}", &table[..1])), moved, "{table}");
    }
    format!("pgbench, 4 clients: all {told} transactions are there")
}
