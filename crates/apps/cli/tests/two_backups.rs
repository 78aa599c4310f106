//! A primary with two backups: any two replicas may be killed at once, and backups can be removed, replaced and
//! switched over to. One client checks every response throughout.

use crate::common::*;
use pollux_storage::label;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

enum Service {
    /// `guests/linux/counter.c` with a volume, on one TCP connection.
    Native(CounterClient),
    /// The embedded guest with a disk.
    Vm(Client),
}

impl Service {
    fn send_requests(&mut self) {
        match self {
            Self::Native(client) => assert!((0..5).all(|_| client.increment()), "response {}", client.expected_count),
            Self::Vm(client) => client.run_load(ms(10)).expect("responses are consistent"),
        }
    }
}

struct Member {
    name: String,
    process: Process,
    /// Empty for the first primary.
    address: String,
}

/// A workload with a primary and its backups.
struct Group {
    primary: Member,
    backups: Vec<Member>,
    /// The flags of a replica, with `IMAGE` in place of its image file.
    flags: Vec<String>,
    started: usize,
    _switch: Switch,
    temp: tempfile::TempDir,
}

impl Group {
    fn native() -> (Self, Service) {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let program = compile_guest_program(temp.path(), "counter").display().to_string();
        let switch = Switch::start(temp.path(), &["7000"]);
        let address = switch.published[0];
        let flags = ["--volume", "IMAGE:/data,size=8M", "--", &program, "7000", "0", "/data/count"];
        (Self::start(temp, switch, &flags), Service::Native(CounterClient::connect(address)))
    }

    fn vm(is_shared: bool, extra_flags: &[&str]) -> (Self, Service) {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let image = blank_disk(temp.path(), "vm.img", 8 << 20);
        let disk = if is_shared { format!("{image},mode=shared") } else { "IMAGE".into() };
        let switch = Switch::start(temp.path(), &["7000/udp"]);
        let mut client = Client::new(switch.published[0], 1);
        let group = Self::start(temp, switch, &[&TINY_VM[..], &["--disk", &disk], extra_flags].concat());
        client.wait_ready();
        (group, Service::Vm(client))
    }

    fn start(temp: tempfile::TempDir, switch: Switch, flags: &[&str]) -> Self {
        let flags = strings(&[&["--net", "cluster"], flags].concat());
        let process =
            HostConfig::default().start_unprotected_primary(temp.path(), "vm", &with_image(&flags, temp.path(), "vm"));
        let primary = Member { name: "vm".into(), process, address: String::new() };
        Self { primary, backups: Vec::new(), flags, started: 0, _switch: switch, temp }
    }

    fn dir(&self) -> &Path {
        self.temp.path()
    }

    fn request(&self, replica_request: ReplicaRequest) {
        request(self.dir(), &self.primary.name, replica_request);
    }

    /// Adds a backup, which replaces the one with the index `replaces`.
    fn add_backup(&mut self, replaces: Option<usize>) {
        self.started += 1;
        let name = format!("host{}", self.started);
        let (process, address) =
            HostConfig::default().start_backup(self.dir(), &name, &with_image(&self.flags, self.dir(), &name));
        self.request(ReplicaRequest::AddBackup { address: address.clone(), has_boot_files: false });
        self.backups.push(Member { name, process, address });
        self.wait_until_settled();
        if let Some(index) = replaces {
            let mut old = self.backups.remove(index);
            self.request(ReplicaRequest::RemoveBackup { address: old.address.clone() });
            self.wait_until_settled();
            old.process.expect_exit(0);
        }
    }

    fn protect(&mut self) {
        while self.backups.len() < 2 {
            self.add_backup(None);
        }
    }

    /// Waits until the primary has exactly the expected backups, and they are in its generation.
    fn wait_until_settled(&self) -> u64 {
        let addresses: Vec<_> = self.backups.iter().map(|backup| backup.address.clone()).collect();
        let primary = || {
            wait_for(self.dir(), &self.primary.name, "it has the expected backups", |status| {
                assert_eq!(status.join_error, None, "{}", self.primary.process.log());
                status.role.is_primary() && status.backups == addresses && status.join.is_none()
            })
        };
        primary();
        for backup in &self.backups {
            wait_for(self.dir(), &backup.name, "it is a backup in the primary's generation", |status| {
                (status.role, status.generation) == (Role::Backup, primary().generation)
            });
        }
        primary().generation
    }

    /// Kills a backup and, `gap_us` later, the primary.
    fn kill_primary_and_backup(&mut self, index: usize, gap_us: u64) {
        let backup = self.backups.remove(index);
        backup.process.signal(Signal::KILL);
        std::thread::sleep(std::time::Duration::from_micros(gap_us));
        self.primary.process.signal(Signal::KILL);
        self.primary = self.backups.remove(0);
        wait_for_role(self.dir(), &self.primary.name, Role::Unprotected);
    }

    /// Waits until one of the backups has taken over, and returns the other one.
    fn wait_for_takeover(&mut self) -> Member {
        let has_taken_over =
            |backup: &Member| status(self.dir(), &backup.name).is_ok_and(|s| s.role == Role::Unprotected);
        let winner = eventually("a backup takes over", || self.backups.iter().position(has_taken_over));
        let mut old_primary = std::mem::replace(&mut self.primary, self.backups.remove(winner));
        assert!(old_primary.process.wait(TIMEOUT).is_some(), "the old primary exits");
        self.backups.remove(0)
    }

    fn label_generation(&self, member: &Member) -> Option<u64> {
        let label = label::read(&self.dir().join(format!("{}.img", member.name))).expect("read the label");
        label.map(|label| label.generation)
    }

    /// Returns the backup whose disk differs from the primary's.
    fn verify_disks(&self) -> Option<String> {
        let disks = replica(self.dir(), &self.primary.name).query(ReplicaRequest::VerifyDisks);
        disks.expect("compare the disks").remove(0).differs_on
    }
}

fn with_image(flags: &[String], dir: &Path, name: &str) -> Vec<String> {
    flags.iter().map(|flag| flag.replace("IMAGE", &path_in(dir, &format!("{name}.img")))).collect()
}

/// Runs `action` while the client sends requests, and then checks that the service has lost nothing.
fn under_load(service: &mut Service, action: impl FnOnce()) {
    struct StopOnDrop<'a>(&'a AtomicBool);
    impl Drop for StopOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                service.send_requests();
            }
        });
        let _stop = StopOnDrop(&is_done);
        action();
    });
    service.send_requests();
    if let Service::Vm(client) = service {
        client.verify().expect("no acknowledged write is lost");
    }
}

/// The gaps cover the claim with which the primary drops the killed backup.
fn check_double_kills((mut group, mut service): (Group, Service), rounds: u64) {
    for round in 0..rounds {
        under_load(&mut service, || {
            group.protect();
            group.kill_primary_and_backup(round as usize % 2, [0, 1_000, 3_000, 10_000, 300][round as usize % 5]);
        });
    }
    under_load(&mut service, || {
        group.protect();
        for backup in group.backups.iter() {
            backup.process.signal(Signal::KILL);
        }
        group.backups.clear();
        group.wait_until_settled();
    });
}

/// Loses, removes and replaces one backup while the other stays, and then switches over to the one that stayed.
fn check_backup_changes((mut group, mut service): (Group, Service)) {
    under_load(&mut service, || {
        group.protect();
        group.backups.remove(0).process.kill();
        assert_eq!(group.wait_until_settled(), 2);
        eventually("the disk is labeled", || (group.label_generation(&group.backups[0]) == Some(2)).then_some(()));
        group.protect();
        let mut removed = group.backups.remove(1);
        group.request(ReplicaRequest::RemoveBackup { address: removed.address.clone() });
        removed.process.expect_exit(0);
        assert_eq!((group.wait_until_settled(), group.label_generation(&removed)), (3, Some(2)));
        group.protect();
        group.add_backup(Some(1));
        assert_eq!(group.verify_disks(), None);
        group.request(ReplicaRequest::Switchover { to: Some(group.backups[0].address.clone()) });
        let mut other = group.wait_for_takeover();
        other.process.expect_exit(0);
        assert_eq!((group.primary.name.as_str(), group.label_generation(&other)), ("host2", Some(4)));
    });
}

#[test]
#[ignore = "too slow for CI"]
fn soak_native_workload_survives_any_two_kills() {
    check_double_kills(Group::native(), rounds(5));
}

#[test]
fn vm_survives_any_two_kills() {
    check_double_kills(Group::vm(false, &[]), rounds(5));
}

#[test]
fn vm_on_a_shared_disk_survives_any_two_kills() {
    check_double_kills(Group::vm(true, &[]), 1);
}

#[test]
fn backups_of_a_native_workload_can_be_changed() {
    check_backup_changes(Group::native());
}

#[test]
#[ignore = "too slow for CI"]
fn soak_every_strategy_works_with_two_backups() {
    for strategy in ["lockstep", "epoch", "epoch-original", "checkpoint", "journal", "remus"] {
        check_backup_changes(Group::vm(false, &["--strategy", strategy]));
    }
    check_double_kills(Group::vm(false, &["--strategy", "checkpoint", "--checkpoint-interval", "5ms"]), 3);
    check_double_kills(Group::vm(false, &["--strategy", "remus"]), 3);
}

#[test]
fn one_backup_takes_over_and_the_other_exits() {
    let (mut group, mut service) = Group::native();
    for (signal, exit_code) in [(Signal::KILL, 70), (Signal::TERM, 0)] {
        under_load(&mut service, || {
            group.protect();
            let generation = group.wait_until_settled();
            group.primary.process.signal(signal);
            let mut other = group.wait_for_takeover();
            other.process.expect_exit(exit_code);
            assert_eq!(group.label_generation(&other), Some(generation));
        });
    }
}

#[test]
fn requests_apply_to_both_backups() {
    let (mut group, mut service) = Group::vm(false, &[]);
    under_load(&mut service, || group.protect());
    let unknown = || "127.0.0.1:1".to_owned();
    for refused in [
        ReplicaRequest::AddBackup { address: group.backups[0].address.clone(), has_boot_files: false },
        ReplicaRequest::RemoveBackup { address: unknown() },
        ReplicaRequest::Switchover { to: Some(unknown()) },
    ] {
        assert_eq!(request_error(group.dir(), "vm", refused), ErrorCode::WrongState);
    }
    run_ok(group.dir(), &["snapshot", "create", "vm", &path_in(group.dir(), "snapshot")]);
    for (backup, offset) in group.backups.iter().zip([7 << 20, 6 << 20]) {
        wait_for(group.dir(), &backup.name, "a digest has matched", |status| status.log.digests_agreed > 0);
        let image = std::fs::File::options().write(true).open(group.dir().join(format!("{}.img", backup.name)));
        image.and_then(|image| image.write_all_at(&[1], offset)).expect("change a block that the guest does not use");
        assert_eq!(group.verify_disks().as_ref(), Some(&backup.address));
    }
    group.request(ReplicaRequest::Unprotect);
    for mut backup in group.backups.drain(..) {
        backup.process.expect_exit(0);
    }
    assert_eq!(group.wait_until_settled(), 2);
    under_load(&mut service, || group.protect());
    group.request(ReplicaRequest::Stop { timeout: pollux_api::Interval::millis(0) });
    for member in group.backups.iter_mut().chain([&mut group.primary]) {
        member.process.expect_exit(0);
    }
}
