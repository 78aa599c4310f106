//! `pollux serve witness` under `kill -9` at random moments, and with a full disk.

use crate::common::{POLLUX, Process, Random};
use pollux_arbiter::kv::{KvStore, WriteOutcome};
use pollux_arbiter::{Arbiter, Claim, Decision, Secret};
use pollux_store::DirectoryStore;
use pollux_store::witness::{PlainConnector, WitnessClient, WitnessError};
use pollux_types::Generation;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Starts a witness behind `wrapper`, and returns it with its address. Port 0 selects a free port.
fn start(wrapper: &[&str], dir: &Path, listen: &str) -> (Process, String) {
    let args: Vec<_> = wrapper.iter().copied().chain([POLLUX]).collect();
    let mut command = Command::new(args[0]);
    command.args(&args[1..]).args(["serve", "witness", "--listen", listen, "--dir"]).arg(dir);
    let mut child = command.env("POLLUX_LOG", "warn").stdout(Stdio::piped()).spawn().expect("started");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("read the first line");
    let address = line.strip_prefix("witness:").and_then(|rest| rest.split_once(": arbiter "));
    let address = address.expect("the first line has the address").0.to_owned();
    (Process { child, log: dir.join("no log") }, address)
}

fn claim(generation: u64, holder: &str, after: Option<&str>) -> Claim {
    let (after, secret) = (after.map(Into::into), Secret([7; 32]));
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), predecessor: after, secret }
}

/// Repeats a claim until the witness responds.
fn decide(host: &mut WitnessClient, claim_to_make: &Claim) -> Decision {
    loop {
        match host.claim(claim_to_make) {
            Ok(decision) => return decision,
            Err(WitnessError::Unreachable { .. }) => std::thread::sleep(Duration::from_millis(1)),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn killed_witness_keeps_every_decision() {
    const GENERATIONS: u64 = 100;
    let dir = tempfile::tempdir().expect("a directory");
    DirectoryStore::init(dir.path()).unwrap();
    let (process, address) = start(&[], dir.path(), "127.0.0.1:0");
    let mut process = Some(process);
    let hosts = ["a", "b"].map(|_| WitnessClient::open(&address, Arc::new(PlainConnector)).expect("reachable"));
    let winners = std::thread::scope(|scope| {
        let claims = scope.spawn(|| {
            let [mut a, mut b] = hosts;
            let mut winners: Vec<&str> = Vec::new();
            for generation in 1..=GENERATIONS {
                let before = winners.last().copied();
                let reported = std::thread::scope(|scope| {
                    let a = scope.spawn(|| decide(&mut a, &claim(generation, "a", before)));
                    let b = scope.spawn(|| decide(&mut b, &claim(generation, "b", before)));
                    [a, b].map(|thread| thread.join().expect("no panic"))
                });
                winners.push(match reported {
                    [Decision::Won, Decision::Lost { holder }] if holder == "a" => "a",
                    [Decision::Lost { holder }, Decision::Won] if holder == "b" => "b",
                    reported => panic!("generation {generation}: {reported:?}"),
                });
            }
            winners
        });
        let mut random = Random(7);
        while !claims.is_finished() {
            std::thread::sleep(Duration::from_micros(random.below(40_000)));
            drop(process.take());
            process = Some(start(&[], dir.path(), &address).0);
        }
        claims.join().expect("no panic")
    });
    let mut host = WitnessClient::open(&address, Arc::new(PlainConnector)).expect("reachable");
    for (generation, holder) in (1..).zip(winners) {
        let stored = host.get_claim("castor", Generation(generation)).expect("reachable").expect("the claim is stored");
        assert_eq!(stored.holder, holder, "generation {generation}");
    }
    drop(process);
}

#[test]
#[ignore = "needs root and util-linux"]
fn witness_with_a_full_disk_returns_errors() {
    pollux_testing::require!(root, "unshare");
    let dir = tempfile::tempdir().expect("a directory");
    let disk = dir.path().to_str().expect("a name");
    // Mount a small tmpfs in the witness's own mount namespace.
    let mount = format!(
        "mount -t tmpfs -o size=64k none {disk} && \"$0\" cluster store init {disk} >/dev/null && exec \"$0\" \"$@\""
    );
    let wrapper = ["unshare", "--mount", "--propagation", "private", "sh", "-c", &mount];
    let (process, address) = start(&wrapper, dir.path(), "127.0.0.1:0");
    let mut host = WitnessClient::open(&address, Arc::new(PlainConnector)).expect("reachable");
    assert_eq!(host.claim(&claim(1, "a", None)).unwrap(), Decision::Won);
    let ballast = format!("/proc/{}/root{disk}/ballast", process.child.id());
    assert!(std::fs::write(&ballast, vec![1; 1 << 20]).is_err(), "it is full");
    for claim_to_make in [claim(2, "a", Some("a")), claim(2, "b", Some("a"))] {
        let error = host.claim(&claim_to_make).expect_err("no room").to_string();
        assert!(error.contains("No space left"), "{error}");
    }
    assert!(host.create("vms/castor", b"1").is_err());
    assert_eq!(host.newest("castor").expect("readable"), Some(claim(1, "a", None)));
    std::fs::remove_file(ballast).unwrap();
    assert_eq!(host.claim(&claim(2, "b", Some("a"))).unwrap(), Decision::Won);
    assert!(matches!(host.create("vms/castor", b"1"), Ok(WriteOutcome::Committed(_))));
}
