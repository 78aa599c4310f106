//! Volumes of native workloads: synced data survives the workload's exit, the loss of either host, and the
//! loss of both.

pub mod data;
mod postgres;

use crate::common::*;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

/// A switch and the program `guests/linux/counter.c`, which keeps its counter in a volume.
struct Setup {
    switch: Switch,
    program: String,
    temp: tempfile::TempDir,
}

impl Setup {
    fn new() -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let program = compile_guest_program(temp.path(), "counter").display().to_string();
        Self { switch: Switch::start(temp.path(), &["7000"]), program, temp }
    }

    fn dir(&self) -> &Path {
        self.temp.path()
    }

    /// The flags for a replica whose volume is the file `image`.
    fn flags(&self, image: &str) -> Vec<String> {
        [strings(&["--net", "cluster"]), self.program_flags(image)].concat()
    }

    /// The same without a network.
    fn program_flags(&self, image: &str) -> Vec<String> {
        let volume = format!("{}.img:/data,size=8M", path_in(self.dir(), image));
        strings(&["--volume", &volume, "--", &self.program, "7000", "0", "/data/count"])
    }

    /// Starts a primary with the image `a`, and its backup with `b`.
    fn start_pair(&self) -> (Process, Process) {
        run_ok(self.dir(), &["volume", "create", &path_in(self.dir(), "a.img"), "--size", "8M"]);
        let (backup, listen) = HostConfig::default().start_backup(self.dir(), "backup", &self.flags("b"));
        let primary = HostConfig::default().start_primary(self.dir(), &listen, &self.flags("a"));
        wait_paired(self.dir());
        (primary, backup)
    }

    fn connect(&self) -> CounterClient {
        CounterClient::connect(self.switch.published[0])
    }

    /// Starts the workload again after all its replicas were killed.
    fn restart(&self, image: &str) -> Process {
        run_ok(self.dir(), &["cluster", "store", "forget", "vm", "--store", &store(self.dir())]);
        HostConfig::default().start_unprotected_primary(self.dir(), "again", &self.flags(image))
    }
}

#[test]
fn acknowledged_writes_survive_the_loss_of_both_hosts() {
    let setup = Setup::new();
    let (mut primary, mut backup) = setup.start_pair();
    let mut client = setup.connect();
    assert_eq!(client.expected_count, 1);
    client.assert_increments(100, &primary);
    primary.kill();
    client.assert_increments(100, &backup);
    backup.kill();
    let restarted = setup.restart("b");
    let mut new_client = setup.connect();
    assert_eq!(new_client.expected_count, client.expected_count + 1);
    new_client.assert_increments(50, &restarted);
    let out = path_in(setup.dir(), "out");
    run_ok(setup.dir(), &["volume", "cp", &path_in(setup.dir(), "b.img:/count"), &out]);
    assert_eq!(
        std::fs::read(&out).expect("read the copied file"),
        new_client.expected_count.to_le_bytes(),
        "volume cp works while the workload runs"
    );
}

/// Repeatedly syncs a new backup with disk requests in flight, and fails over to it.
#[test]
fn volume_is_synced_to_new_backups_under_write_load() {
    let setup = Setup::new();
    let mut name = "vm".to_owned();
    let mut primary = HostConfig::default().start_unprotected_primary(setup.dir(), &name, &setup.flags(&name));
    let mut client = setup.connect();
    for round in 1..=4 {
        let next = format!("host{round}");
        let is_done = AtomicBool::new(false);
        primary = std::thread::scope(|scope| {
            scope.spawn(|| {
                let started = std::time::Instant::now();
                while !is_done.load(Ordering::Relaxed) && started.elapsed() < TIMEOUT {
                    assert!(client.increment(), "round {round}, response {}", client.expected_count);
                }
            });
            let backup = start_synced_backup(setup.dir(), &name, &next, &setup.flags(&next));
            primary.kill();
            is_done.store(true, Ordering::Relaxed);
            backup
        });
        client.assert_increments(20, &primary);
        name = next;
    }
    primary.kill();
    let _restarted = setup.restart(&name);
    assert_eq!(setup.connect().expected_count, client.expected_count + 1);
}

#[test]
fn images_are_equal_after_a_clean_stop() {
    let setup = Setup::new();
    let (mut primary, mut backup) = setup.start_pair();
    setup.connect().assert_increments(100, &primary);
    run_ok(setup.dir(), &["stop", "vm"]);
    assert!(primary.wait(TIMEOUT).is_some() && backup.wait(TIMEOUT).is_some());
    let [first, second] =
        ["a.img", "b.img"].map(|image| std::fs::read(setup.dir().join(image)).expect("access the disk image"));
    assert!(first == second, "the images differ");
}

#[test]
fn host_directory_is_imported_at_first_use() {
    let setup = Setup::new();
    let data = setup.dir().join("data");
    std::fs::create_dir(&data).unwrap();
    std::fs::write(data.join("count"), 41u64.to_le_bytes()).unwrap();
    let port = PublishedPort::new("7000");
    let args = [strings(&["run", &port.flag]), setup.program_flags("data")].concat();
    let args = Vec::from_iter(args.iter().map(|argument| argument.replace("data.img", "data")));
    let mut vm = spawn(setup.dir(), "vm", &[], &args);
    assert_eq!(CounterClient::connect(port.address).expected_count, 42);
    vm.signal(Signal::INT);
    vm.expect_exit(0);
    let listed = run_ok(setup.dir(), &["volume", "ls", &path_in(setup.dir(), "data.volume")]);
    assert!(listed.starts_with("-rw") && listed.trim_end().ends_with(" 8 count"), "{listed}");
}
