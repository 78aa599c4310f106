//! `pollux serve witness` under `kill -9` at random moments, and with a full disk.
//!
//! The witness is a store server. It decides *claims*: attempts by replicas to become the primary for a generation
//! (failover number).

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

/// Starts a witness under the command prefix `wrapper`, and returns it with its address. Port 0 selects a free port.
fn start(wrapper: &[&str], dir: &Path, listen: &str) -> (Process, String) {
    let args: Vec<_> = wrapper.iter().copied().chain([POLLUX]).collect();
    let mut command = Command::new(args[0]);
    command.args(&args[1..]).args(["serve", "witness", "--listen", listen, "--dir"]).arg(dir);
    let mut child = command.env("POLLUX_LOG", "warn").stdout(Stdio::piped()).spawn().expect("spawn the process");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("the stream is piped"))
        .read_line(&mut line)
        .expect("read the first line");
    let address = line.strip_prefix("witness:").and_then(|rest| rest.split_once(": store ID "));
    let address = address.expect("the first line has the address").0.to_owned();
    (Process { child, log: dir.join("no log") }, address)
}

fn claim(generation: u64, holder: &str, predecessor: Option<&str>) -> Claim {
    let predecessor = predecessor.map(Into::into);
    let secret = Secret([7; 32]);
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), predecessor, secret }
}

/// Repeats a claim until the witness responds.
fn claim_with_retry(client: &mut WitnessClient, new_claim: &Claim) -> Decision {
    loop {
        match client.claim(new_claim) {
            Ok(decision) => return decision,
            Err(WitnessError::Unreachable { .. }) => std::thread::sleep(Duration::from_millis(1)),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn killed_witness_keeps_every_decision() {
    const GENERATIONS: u64 = 100;
    let dir = tempfile::tempdir().expect("create a temporary directory");
    DirectoryStore::init(dir.path()).unwrap();
    let (process, address) = start(&[], dir.path(), &pollux_testbed::free_address().expect("find a free port"));
    let mut process = Some(process);
    let clients =
        ["a", "b"].map(|_| WitnessClient::open(&address, Arc::new(PlainConnector)).expect("the witness responds"));
    let winners = std::thread::scope(|scope| {
        let claims = scope.spawn(|| {
            let [mut a, mut b] = clients;
            let mut winners: Vec<&str> = Vec::new();
            for generation in 1..=GENERATIONS {
                let previous_winner = winners.last().copied();
                let decisions = std::thread::scope(|scope| {
                    let a = scope.spawn(|| claim_with_retry(&mut a, &claim(generation, "a", previous_winner)));
                    let b = scope.spawn(|| claim_with_retry(&mut b, &claim(generation, "b", previous_winner)));
                    [a, b].map(|thread| thread.join().expect("join the thread"))
                });
                winners.push(match decisions {
                    [Decision::Won, Decision::Lost { holder }] if holder == "a" => "a",
                    [Decision::Lost { holder }, Decision::Won] if holder == "b" => "b",
                    decisions => panic!("generation {generation}: {decisions:?}"),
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
        claims.join().expect("join the thread")
    });
    let mut client = WitnessClient::open(&address, Arc::new(PlainConnector)).expect("the witness responds");
    for (generation, holder) in (1..).zip(winners) {
        let stored = client
            .get_claim("castor", Generation(generation))
            .expect("the witness responds")
            .expect("the claim is stored");
        assert_eq!(stored.holder, holder, "generation {generation}");
    }
    drop(process);
}

#[test]
#[ignore = "needs root and util-linux"]
fn witness_with_a_full_disk_returns_errors() {
    pollux_testing::require!(root, "unshare");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let disk = dir.path().to_str().expect("the path is UTF-8");
    // Mount a small tmpfs in the witness's own mount namespace.
    let mount = format!(
        "mount -t tmpfs -o size=64k none {disk} && \"$0\" cluster store init {disk} >/dev/null && exec \"$0\" \"$@\""
    );
    let wrapper = ["unshare", "--mount", "--propagation", "private", "sh", "-c", &mount];
    let (process, address) = start(&wrapper, dir.path(), "127.0.0.1:0");
    let mut client = WitnessClient::open(&address, Arc::new(PlainConnector)).expect("the witness responds");
    assert_eq!(client.claim(&claim(1, "a", None)).unwrap(), Decision::Won);
    let filler_path = format!("/proc/{}/root{disk}/ballast", process.child.id());
    assert!(std::fs::write(&filler_path, vec![1; 1 << 20]).is_err(), "the disk is full");
    for new_claim in [claim(2, "a", Some("a")), claim(2, "b", Some("a"))] {
        let error = client.claim(&new_claim).expect_err("a claim fails on a full disk").to_string();
        assert!(error.contains("No space left"), "{error}");
    }
    assert!(client.create("workloads/castor", b"1").is_err());
    assert_eq!(client.latest_claim("castor").expect("read the newest claim"), Some(claim(1, "a", None)));
    std::fs::remove_file(filler_path).unwrap();
    assert_eq!(client.claim(&claim(2, "b", Some("a"))).unwrap(), Decision::Won);
    assert!(matches!(client.create("workloads/castor", b"1"), Ok(WriteOutcome::Committed(_))));
}
