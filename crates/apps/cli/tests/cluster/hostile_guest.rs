//! What a hostile program (`hoard.c`) can take from its hosts.

use super::gateway::Session;
use crate::common::cluster::Cluster;
use crate::common::{Signal, free_port, ms, path_in};
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::process::Command;

const MEMORY_MIB: u64 = 64;
/// The constant in `docs/reference/compatibility.md`.
const OVERHEAD_MIB: u64 = 96;

/// Each kind of object, and the responses that are right for it. Any response is right if none is listed.
const KINDS: [(&str, &[&str]); 32] = [
    ("pages", &["killed"]),
    ("shared_pages", &["killed"]),
    ("one_read", &["killed"]),
    ("file", &["done"]),
    ("mapped_file", &["killed"]),
    ("names", &["ENOSPC"]),
    ("links", &["ENOSPC"]),
    ("symlinks", &["ENOSPC"]),
    ("xattrs", &["ENOSPC"]),
    ("proc_files", &[]),
    ("pipes", &["ENOMEM", "ENFILE"]),
    ("unix_streams", &["ENOBUFS"]),
    ("unix_datagrams", &["ENOBUFS"]),
    ("tcp_backlog", &["ENOBUFS"]),
    ("udp", &["ENOBUFS"]),
    ("in_flight", &["ENOMEM", "ENFILE", "ENOBUFS"]),
    ("epoll", &["ENOSPC", "ENOMEM"]),
    ("inotify", &[]),
    ("timers", &["EAGAIN"]),
    ("timerfds", &[]),
    ("signals", &[]),
    ("locks", &[]),
    ("aio", &[]),
    ("terminals", &[]),
    ("segments", &[]),
    ("semaphores", &[]),
    ("messages", &["ENOMEM"]),
    ("queues", &[]),
    ("threads", &[]),
    ("processes", &[]),
    ("mappings", &[]),
    ("page_tables", &["done"]),
];

fn workers_of(replica: u32) -> Vec<u32> {
    let mut workers = Vec::new();
    for thread in fs::read_dir(format!("/proc/{replica}/task")).expect("the replica runs").flatten() {
        let children = fs::read_to_string(thread.path().join("children")).unwrap_or_default();
        workers.extend(children.split_whitespace().map(|pid| pid.parse::<u32>().unwrap()));
    }
    workers.retain(|pid| status_field(&pid.to_string(), "Name:").is_none_or(|name| name != "pollux-broker"));
    workers
}

/// Returns the first word after `key` in `/proc/TASK/status`.
fn status_field(task: &str, key: &str) -> Option<String> {
    let status = fs::read_to_string(format!("/proc/{task}/status")).ok()?;
    status.lines().find_map(|line| Some(line.strip_prefix(key)?.split_whitespace().next()?.into()))
}

/// Returns the MiB that a replica and its workers hold. Unlike the proportional set size, this includes the pages of
/// the memory file that no worker maps, and counts the executable once.
fn held_mib(replica: u32) -> u64 {
    let kib = |pid: u32, key| status_field(&pid.to_string(), key).map_or(0, |kib| kib.parse::<u64>().unwrap());
    let workers = workers_of(replica);
    let mut total_kib = kib(replica, "RssFile:");
    total_kib += fs::metadata(format!("/proc/{}/fd/1", workers[0])).expect("the worker runs").blocks() / 2;
    for pid in workers.into_iter().chain([replica]) {
        total_kib += kib(pid, "RssAnon:") + kib(pid, "VmPTE:");
    }
    total_kib >> 10
}

/// Sends a request. Returns the response, and the most MiB that each replica has held meanwhile.
fn measure(session: &mut Session, kind: &str, replicas: [u32; 2]) -> (String, [u64; 2]) {
    let (done, is_done) = std::sync::mpsc::channel::<()>();
    let monitor = std::thread::spawn(move || {
        let mut peaks = replicas.map(held_mib);
        while is_done.recv_timeout(ms(3)) == Err(std::sync::mpsc::RecvTimeoutError::Timeout) {
            peaks = [0, 1].map(|index| peaks[index].max(held_mib(replicas[index])));
        }
        peaks
    });
    let response = session.request(kind).unwrap_or_else(|| panic!("{kind}: the workload has ended"));
    drop(done);
    (response, monitor.join().expect("both replicas run"))
}

#[test]
fn hostile_guest_stays_within_its_memory_and_has_no_capabilities() {
    check_hostile_guest(|kind| ["pages", "file", "pipes", "unix_streams", "timers"].contains(&kind));
}

#[test]
#[ignore = "too slow for CI"]
fn soak_hostile_guest_stays_within_its_memory_with_every_kind_of_object() {
    check_hostile_guest(|_| true);
}

fn check_hostile_guest(is_selected: impl Fn(&str) -> bool) {
    let cluster = Cluster::start(2);
    let root = path_in(cluster.directory(), "root");
    fs::create_dir(&root).unwrap();
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/hoard.c");
    let status = Command::new("cc").args(["-O1", "-static", "-w", source, "-o", &format!("{root}/hoard")]).status();
    assert!(status.expect("run cc").success());
    let port = free_port();
    let args = format!("--name vm --memory {MEMORY_MIB}M -p {port}:7000 --rootfs {root} -- /hoard");
    cluster.run_detached(0, &Vec::from_iter(args.split(' '))).expect("start the workload");
    let hosts = cluster.wait_for_primary_and_backup();
    let replicas = hosts.map(|host| cluster.status(host).pid);
    let mut session = Session::open(hosts[1], port);
    println!("at the start: {:?} MiB", replicas.map(held_mib));
    let mut failures = Vec::new();
    for (kind, expected) in KINDS.into_iter().filter(|(kind, _)| is_selected(kind)) {
        let started = std::time::Instant::now();
        let (response, peaks) = measure(&mut session, kind, replicas);
        println!("{kind}: {response} after {:.1?}, peaks of {peaks:?} MiB", started.elapsed());
        let is_expected = response != "EDOM" && (expected.is_empty() || expected.contains(&&*response));
        if !is_expected || peaks.iter().any(|&mib| mib > MEMORY_MIB * 5 / 4 + OVERHEAD_MIB) {
            failures.push((kind, response, peaks));
        }
    }
    assert_eq!(failures, []);

    // Only a process with `CAP_SETPCAP` can change its bounding set.
    let bounding = rustix::process::geteuid().is_root().then_some("CapBnd:");
    let worker = workers_of(replicas[0])[0];
    for thread in fs::read_dir(format!("/proc/{worker}/task")).expect("the worker runs").flatten() {
        for set in ["CapInh:", "CapPrm:", "CapEff:", "CapAmb:"].into_iter().chain(bounding) {
            let value = status_field(&thread.file_name().to_string_lossy(), set);
            assert_eq!(value.as_deref(), Some("0000000000000000"), "{set}");
        }
    }

    // The backup has replayed every refusal, and all memory is available again.
    cluster.signal(hosts[0], Signal::KILL);
    assert_eq!(session.request("timers").as_deref(), Some("EAGAIN"));
}
