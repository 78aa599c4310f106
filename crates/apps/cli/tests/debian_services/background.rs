//! Background clients whose work is in progress when the fault happens: a download, an etcd lease and watch,
//! and pgbench.

use super::connection::{Connection, number_after};
use super::load::{LoadState, TIMEOUT, wait_for};
use crate::common::Process;
use ring::digest::{Context, SHA256};
use rustix::process::Signal;
use std::process::Command;
use std::time::Instant;

/// Seconds after which a lease expires unless it is renewed.
const LEASE_S: u64 = 10;
/// The least number of pgbench transactions before the fault, and after it.
const TRANSACTIONS: u64 = 200;

/// Downloads one large file. The fault happens between 25 % and 75 % of it.
pub fn download(load: &LoadState) -> String {
    let mut connection = Connection::open(load.address).expect("connect to the service");
    let checksum = connection.http("GET /sum", "").expect("get the file's checksum");
    let len =
        connection.request("GET /large", "").and_then(|head| head.len).expect("the response has a content length");
    let mut hash = Context::new(&SHA256);
    for percent in 0..100 {
        match percent {
            25 => drop(load.allow_fault()),
            75 => wait_for("the fault has happened", || load.allow_fault().then_some(())),
            _ => {}
        }
        hash.update(&connection.read_bytes(len / 100).expect("the download continues"));
    }
    let digest = String::from_iter(hash.finish().as_ref().iter().map(|byte| format!("{byte:02x}")));
    assert_eq!(format!("{digest}  large\n"), String::from_utf8_lossy(&checksum));
    format!("a download of {} MB has the right checksum", len / 1_000_000)
}

/// Checks that an etcd key exists exactly as long as its lease is renewed, and that a watch receives every
/// write once and in order.
pub fn lease_and_watch(load: &LoadState) -> String {
    let [mut lease_client, mut watch] =
        [(); 2].map(|()| Connection::open(load.address).expect("connect to the service"));
    let mut post =
        |text: &str, body: &str| lease_client.http(&format!("POST /v3/{text}"), body).expect("receive a response");
    let watch_request = r#"{"create_request": {"key": "bg==", "start_revision": 1}}"#;
    assert!(watch.request("POST /v3/watch", watch_request).is_some_and(|head| head.is_ok));
    post("lease/grant", &format!(r#"{{"ID": 7, "TTL": {LEASE_S}}}"#));
    post("kv/put", r#"{"key": "aw==", "lease": 7}"#);
    let mut received = 0;
    let mut fault_at = None;
    wait_for("the lease has outlived the fault", || {
        assert_eq!(number_after(&post("lease/keepalive", r#"{"ID": 7}"#), "\"TTL\""), Some(LEASE_S));
        let written = load.last_count();
        while received < written {
            let mut events = Vec::new();
            while !events.ends_with(b"\n") {
                events.extend(watch.chunk().expect("the watch continues"));
            }
            for event in String::from_utf8_lossy(&events).split("\"version\"").skip(1) {
                received += 1;
                assert_eq!(number_after(event.as_bytes(), ":"), Some(received));
            }
        }
        let is_done = load.allow_fault() && fault_at.get_or_insert_with(Instant::now).elapsed().as_secs() > LEASE_S;
        is_done.then_some(())
    });
    let mut key_exists = || number_after(&post("kv/range", r#"{"key": "aw=="}"#), "\"count\"") == Some(1);
    assert!(key_exists(), "the key of a renewed lease exists");
    wait_for("the lease expires", || (!key_exists()).then_some(()));
    format!("a lease is kept; a watch receives {received} writes in order")
}

/// Runs the host's pgbench. Checks that exactly the acknowledged transactions exist, and that the accounts
/// balance.
pub fn pgbench(load: &LoadState) -> String {
    let pgbench = |args: &[&str]| {
        let mut command = Command::new("pgbench");
        command.args(["-h", "127.0.0.1", "-p", &load.address.port().to_string(), "-U", "nobody"]);
        command.args(args).arg("postgres");
        command
    };
    let initialized = pgbench(&["-i", "-q"]).output().expect("run pgbench (Debian package postgresql)");
    assert!(initialized.status.success(), "{initialized:?}");
    let log = tempfile::NamedTempFile::new().expect("create a temporary file");
    let child = pgbench(&["-n", "-c", "4", "-T", "3600"]).stdout(log.reopen().unwrap()).spawn();
    let mut bench = Process { child: child.expect("spawn the process"), log: log.path().into() };
    let mut connection = Connection::open(load.address).expect("connect to the service");
    connection.log_in().expect("log in to PostgreSQL");
    let mut select = |text: &str| connection.query(&format!("select {text}")).expect("receive a response");
    let mut rows = || select("count(*) from pgbench_history").parse::<u64>().expect("the value is a number");
    wait_for("pgbench has started", || (rows() >= TRANSACTIONS).then_some(()));
    // The fault may be a hundred failovers, each with timeouts of its own.
    while !load.allow_fault() {
        assert!(bench.is_running(), "{}", bench.log());
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    let before = rows();
    wait_for("pgbench continues", || (rows() >= before + TRANSACTIONS || !bench.is_running()).then_some(()));
    // pgbench ends its run on SIGALRM.
    bench.signal(Signal::ALARM);
    assert!(bench.wait(TIMEOUT).is_some_and(|status| status.success()), "{}", bench.log());
    let reported =
        number_after(bench.log().as_bytes(), "actually processed").expect("pgbench reports its transaction count");
    assert_eq!(rows(), reported);
    let total_delta = select("sum(delta) from pgbench_history");
    for table in ["accounts", "tellers", "branches"] {
        assert_eq!(select(&format!("sum({}balance) from pgbench_{table}", &table[..1])), total_delta, "{table}");
    }
    format!("pgbench, 4 clients: all {reported} transactions exist")
}
