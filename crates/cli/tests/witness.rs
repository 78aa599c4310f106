//! The process `pollux serve witness` under what witnesses suffer: `kill -9` at any instant, and a full disk.

use crate::common::{POLLUX, Process, Random};
use pollux_arbiter::registry::{Change, Registry};
use pollux_arbiter::{Arbiter, Claim, Decision, Secret};
use pollux_store::FileArbiter;
use pollux_store::witness::{Plain, WitnessArbiter, WitnessError};
use pollux_types::Generation;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

/// Starts a witness, behind `wrapper`; port 0 is any. Says where it listens.
fn start(wrapper: &[&str], dir: &Path, listen: &str) -> (Process, String) {
    let words: Vec<_> = wrapper.iter().copied().chain([POLLUX]).collect();
    let mut command = Command::new(words[0]);
    command.args(&words[1..]).args(["serve", "witness", "--listen", listen, "--dir"]).arg(dir);
    let mut child = command.env("POLLUX_LOG", "warn").stdout(Stdio::piped()).spawn().expect("started");
    let mut line = String::new();
    BufReader::new(child.stdout.take().expect("piped")).read_line(&mut line).expect("it speaks");
    let address = line.strip_prefix("witness:").and_then(|rest| rest.split_once(": arbiter "));
    let address = address.expect("it says where it listens").0.to_owned();
    (Process { child, log: dir.join("no log") }, address)
}

fn claim(generation: u64, holder: &str, after: Option<&str>) -> Claim {
    let (after, secret) = (after.map(Into::into), Secret([7; 32]));
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), after, secret }
}

/// Asks until it is told.
fn decide(host: &mut WitnessArbiter, wanted: &Claim) -> Decision {
    loop {
        match host.claim(wanted) {
            Ok(decision) => return decision,
            Err(WitnessError::Reach { .. }) => std::thread::sleep(Duration::from_millis(1)),
            Err(error) => panic!("{error}"),
        }
    }
}

#[test]
fn a_witness_that_is_killed_at_any_instant_forgets_nothing_that_it_has_said() {
    const GENERATIONS: u64 = 100;
    let dir = tempfile::tempdir().expect("a directory");
    FileArbiter::init(dir.path()).expect("room");
    let (process, address) = start(&[], dir.path(), "127.0.0.1:0");
    let mut process = Some(process);
    let hosts = ["a", "b"].map(|_| WitnessArbiter::open(&address, Arc::new(Plain)).expect("reachable"));
    let won = std::thread::scope(|scope| {
        let claims = scope.spawn(|| {
            let [mut a, mut b] = hosts;
            let mut won: Vec<&str> = Vec::new();
            for generation in 1..=GENERATIONS {
                let before = won.last().copied();
                let told = std::thread::scope(|scope| {
                    let a = scope.spawn(|| decide(&mut a, &claim(generation, "a", before)));
                    let b = scope.spawn(|| decide(&mut b, &claim(generation, "b", before)));
                    [a, b].map(|thread| thread.join().expect("no panic"))
                });
                won.push(match told {
                    [Decision::Won, Decision::Lost { holder }] if holder == "a" => "a",
                    [Decision::Lost { holder }, Decision::Won] if holder == "b" => "b",
                    told => panic!("generation {generation}: {told:?}"),
                });
            }
            won
        });
        let mut random = Random(7);
        while !claims.is_finished() {
            std::thread::sleep(Duration::from_micros(random.below(40_000)));
            drop(process.take());
            process = Some(start(&[], dir.path(), &address).0);
        }
        claims.join().expect("no panic")
    });
    let mut host = WitnessArbiter::open(&address, Arc::new(Plain)).expect("reachable");
    for (generation, holder) in (1..).zip(won) {
        let standing = host.standing("castor", Generation(generation)).expect("reachable").expect("said");
        assert_eq!(standing.holder, holder, "generation {generation}");
    }
    drop(process);
}

#[test]
#[ignore = "needs root and util-linux"]
fn a_witness_whose_disk_is_full_says_so_and_neither_yes_nor_no() {
    pollux_testing::require!(root, "unshare");
    let dir = tempfile::tempdir().expect("a directory");
    let disk = dir.path().to_str().expect("a name");
    // A file system that no other process sees, and that is gone with the process.
    let mount = format!(
        "mount -t tmpfs -o size=64k none {disk} && \"$0\" cluster store init {disk} >/dev/null && exec \"$0\" \"$@\""
    );
    let wrapper = ["unshare", "--mount", "--propagation", "private", "sh", "-c", &mount];
    let (process, address) = start(&wrapper, dir.path(), "127.0.0.1:0");
    let mut host = WitnessArbiter::open(&address, Arc::new(Plain)).expect("reachable");
    assert_eq!(host.claim(&claim(1, "a", None)).expect("room"), Decision::Won);
    let ballast = format!("/proc/{}/root{disk}/ballast", process.child.id());
    assert!(std::fs::write(&ballast, vec![1; 1 << 20]).is_err(), "it is full");
    for wanted in [claim(2, "a", Some("a")), claim(2, "b", Some("a"))] {
        let error = host.claim(&wanted).expect_err("no room").to_string();
        assert!(error.contains("No space left"), "{error}");
    }
    assert!(host.create("vms/castor", b"1").is_err());
    assert_eq!(host.newest("castor").expect("readable"), Some(claim(1, "a", None)));
    std::fs::remove_file(ballast).expect("there");
    assert_eq!(host.claim(&claim(2, "b", Some("a"))).expect("room"), Decision::Won);
    assert!(matches!(host.create("vms/castor", b"1"), Ok(Change::Made(_))));
}
