//! Hosts that do not know each other: two commands and a token make them a pair, and somebody who does not belong gets
//! nothing from either.

mod common;

use common::*;
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::path::Path;
use std::time::Duration;

/// A switch, a backup and a primary, each a host of its own, that know each other by tokens.
struct Three {
    switch: Process,
    backup: Process,
    primary: Process,
    service: SocketAddr,
    listen: String,
}

fn text(path: &Path) -> String {
    path.display().to_string()
}

/// The tokens in a file, once all are there.
fn tokens(path: &Path, count: usize) -> Vec<String> {
    eventually("tokens are written", || {
        let tokens: Vec<_> = fs::read_to_string(path).ok()?.lines().map(str::to_owned).collect();
        (tokens.len() == count).then_some(tokens)
    })
}

fn backup(f: &Path, net: &str, listen: &str) -> Process {
    let mut args = strings(&["backup", "--instance", "backup", "--listen", listen, "--net", net]);
    args.extend(strings(&["--arbiter", &text(&f.join("arbiter")), "--disk", &text(&f.join("b.img"))]));
    args.extend(strings(&["--trust", &text(&f.join("b")), "--token-file", &text(&f.join("b.tokens"))]));
    spawn(f, "backup", &[], &args)
}

fn primary(f: &Path, net: &str, backup: &str) -> Process {
    let mut args =
        strings(&["run", "--name", "vm", "--kernel", TINY, "--memory", "16M", "--console", "none"]);
    args.extend(strings(&["--arbiter", &text(&f.join("arbiter")), "--disk", &text(&f.join("a.img"))]));
    args.extend(strings(&["--trust", &text(&f.join("a")), "--net", net, "--backup", backup]));
    spawn(f, "primary", &[], &args)
}

impl Three {
    fn start(f: &Path) -> Self {
        arbiter(f);
        for disk in ["a.img", "b.img"] {
            File::create(f.join(disk)).and_then(|file| file.set_len(8 << 20)).expect("a disk");
        }
        let [bound, written] = ["bound", "c.tokens"].map(|name| text(&f.join(name)));
        let mut args =
            strings(&["switch", "--listen", "tcp:127.0.0.1:0", "--forward", "udp:127.0.0.1:0-:7000"]);
        args.extend(strings(&["--bound", &bound, "--trust", &text(&f.join("c")), "--token-file", &written]));
        let switch = spawn(f, "switch", &[], &args);
        let nets = tokens(Path::new(&written), 2);
        let backup = backup(f, &format!("switch={}", nets[0]), "127.0.0.1:0");
        let token = tokens(&f.join("b.tokens"), 1).remove(0);
        let primary = primary(f, &format!("switch={}", nets[1]), &token);
        let service = fs::read_to_string(bound).expect("bound").trim().parse().expect("an address");
        let listen = status(f, "backup").expect("it runs").listen.expect("it listens");
        let three = Self { switch, backup, primary, service, listen };
        eventually("they are a pair", || {
            status(f, "backup").ok().filter(|s| s.role == "backup" && s.icount > 0)
        });
        three
    }
}

#[test]
fn tokens_make_strangers_a_pair_whose_vm_outlives_its_host_and_then_addresses_are_enough() {
    let folder = tempfile::tempdir().expect("a folder");
    let f = folder.path();
    let mut three = Three::start(f);
    let mut client = Client::new(three.service, 1);
    client.wait_ready();
    client.work(Duration::from_millis(300)).expect("one machine");
    // A new key for the primary's host, while its VM runs.
    let (code, said) = pollux(f, &["trust", "--trust", &text(&f.join("a")), "rotate"]);
    assert!(code == Some(0) && said.contains("new: ed25519:"), "{said}");
    client.work(Duration::from_millis(100)).expect("one machine");
    three.primary.signal(Signal::KILL);
    client.work(Duration::from_millis(300)).expect("the same machine");
    client.check().expect("nothing is lost");
    let shown = status(f, "backup").expect("it runs");
    assert_eq!(shown.role, "solo");
    let (code, said) = pollux(f, &["stop", "backup"]);
    assert_eq!(code, Some(0), "{said}");
    assert!(three.backup.wait(Duration::from_secs(20)).is_some(), "{}", three.backup.log());
    // The next time, with equal disks, addresses are enough; also for the host whose key is another one by now.
    for what in ["img", "img.pollux"] {
        fs::copy(f.join(format!("b.{what}")), f.join(format!("a.{what}"))).expect("room");
    }
    let known = fs::read_to_string(f.join("a/known")).expect("peers");
    let switch = known.lines().find(|line| line.contains(" switch ")).expect("known");
    let net = format!("switch=tcp:{}", switch.split(' ').next_back().expect("an address"));
    let _backup = backup(f, &net, &three.listen);
    eventually("it listens", || status(f, "backup").ok()?.listen);
    let primary = primary(f, &net, &three.listen);
    eventually("they are a pair again", || {
        status(f, "backup").ok().filter(|s| s.role == "backup" && s.icount > 0)
    });
    let mut again = Client::new(three.service, 2);
    again.wait_ready();
    again.written.clone_from(&client.written);
    again.check().expect("the disks are as they were");
    let log = primary.log();
    assert!(!log.contains("pollux1-"), "a token is a secret: {log}");
    drop(three.switch);
}

/// What somebody hears who says `bytes` to `address`.
fn answer(address: &str, bytes: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address).expect("it listens");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("a socket");
    let _ = stream.write_all(bytes);
    let _ = stream.shutdown(Shutdown::Write);
    let mut heard = Vec::new();
    let _ = stream.read_to_end(&mut heard);
    heard
}

#[test]
fn an_attacker_on_the_network_gets_nothing_and_a_pair_does_not_notice() {
    let folder = tempfile::tempdir().expect("a folder");
    let f = folder.path();
    let three = Three::start(f);
    let mut client = Client::new(three.service, 1);
    client.wait_ready();
    // Without a key, in Pollux's own protocol.
    let greeting =
        pollux_codec::message::Wire::Heartbeat { generation: pollux_types::Generation(1) }.encode();
    let heard = answer(&three.listen, &greeting);
    assert!(heard.len() < 32, "at most that this is not TLS: {heard:?}");
    // With a key, but not one that is known here.
    let words = ["run", "--kernel", TINY, "--memory", "16M", "--name", "thief", "--console", "none"];
    let attack = |key: &str, backup: &str| {
        let key = text(&f.join(key));
        let own = f.join("elsewhere");
        fs::create_dir_all(&own).expect("room");
        let rest = ["--trust", &key, "--arbiter", &arbiter(&own), "--backup", backup];
        pollux(f, &[&words[..], &rest].concat())
    };
    let (code, said) = attack("d", &three.listen);
    assert!(code == Some(1) && said.contains("does not know"), "{said}");
    // With the key of a host that was removed.
    let known = |host: &str| pollux(f, &["trust", "--trust", &text(&f.join(host)), "show"]).1;
    let peers = fs::read_to_string(f.join("b/known")).expect("peers");
    let name = peers
        .lines()
        .find(|line| !line.starts_with('#') && line.contains(" host "))
        .and_then(|line| line.split(' ').next());
    let (code, said) = pollux(f, &["trust", "--trust", &text(&f.join("b")), "forget", name.expect("known")]);
    assert_eq!(code, Some(0), "{said}");
    let (code, said) = attack("a", &three.listen);
    assert!(code == Some(1) && said.contains("does not let this host in"), "{said}");
    assert!(!known("b").contains(" host "), "{}", known("b"));
    eventually("its log says why", || three.backup.log().contains("its key is not known here").then_some(()));
    client.work(Duration::from_millis(300)).expect("the pair has noticed nothing");
    client.check().expect("nothing is lost");
    assert_eq!(status(f, "vm").expect("it runs").role, "primary");
}

#[test]
fn a_host_that_speaks_plain_text_to_one_that_does_not_hears_what_to_do() {
    let folder = tempfile::tempdir().expect("a folder");
    let f = folder.path();
    let three = Three::start(f);
    let own = f.join("elsewhere");
    fs::create_dir_all(&own).expect("room");
    let words = ["run", "--kernel", TINY, "--memory", "16M", "--name", "plain", "--console", "none"];
    let rest = ["--arbiter", &arbiter(&own), "--backup", &three.listen];
    let (code, said) = pollux(f, &[&words[..], &rest].concat());
    assert!(code == Some(1) && said.contains("--trust"), "{said}");
}
