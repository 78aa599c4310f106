//! Helpers that start replicas without a daemon, and pair the replicas.
//!
//! Every workload is named `vm`. A replica is addressed by its *instance* name, the file stem of its control socket.
//! A *join* copies the primary's memory and disks to a new backup.

use super::*;
use pollux_api::{LabelId, Launch, LaunchHost, LaunchRole, Spec, WorkloadClient};
use pollux_trust::{Peer, Trust};
use std::net::SocketAddr;

/// Flags that a specification gets unless the test sets them.
const DEFAULT_FLAGS: [[&str; 2]; 2] = [["--name", "vm"], ["--console", "none"]];

/// The engines of primary and backup, in both orders. The JIT needs an x86-64 host.
pub const MIXED_ENGINES: [[&str; 2]; 2] = [["jit", "interpreter"], ["interpreter", "jit"]];

/// Creates the test's store, unless it exists.
pub fn store(dir: &Path) -> String {
    pollux_store::DirectoryStore::init(&dir.join("store")).expect("open the store");
    path_in(dir, "store")
}

/// Returns the specification for these `pollux run` flags.
fn spec_from_flags(dir: &Path, flags: &[impl AsRef<str>]) -> Spec {
    let flags = strings(flags);
    let mut args = strings(&["run", "--dry-run", "--json"]);
    for [name, value] in DEFAULT_FLAGS {
        if !flags.iter().any(|flag| flag == name) {
            args.extend([name.into(), value.into()]);
        }
    }
    if !flags.iter().any(|flag| flag == "--failure-timeout") {
        args.extend(pollux_testbed::timeout_flags());
    }
    args.extend(flags);
    serde_json::from_str(&run_ok(dir, &args)).expect("parse the specification")
}

/// The role of a primary that runs its guest at once.
pub const PRIMARY: LaunchRole = LaunchRole::Primary { await_backup: false, listen: None };

/// The settings that a replica gets from its host, and not from its specification.
#[derive(Default)]
pub struct HostConfig {
    /// A command prefix for the replica, such as `ip netns exec NAME`.
    pub wrapper: Vec<String>,
    /// The default is [`store`].
    pub store: Option<String>,
    /// The default is a free port on loopback.
    pub listen: Option<String>,
    /// See [`LaunchHost::trust_dir`].
    pub trust_dir: Option<PathBuf>,
    pub allow_stale_disks: Vec<LabelId>,
    /// The default is the replica's log file.
    pub stderr: Option<PipeWriter>,
    /// The default is the tests' own build, which has assertions and fault hooks, but copies a workload slowly.
    pub runs_release_binary: bool,
}

impl HostConfig {
    pub fn with_wrapper(wrapper: Vec<String>) -> Self {
        Self { wrapper, ..Self::default() }
    }

    /// Writes the launch file `INSTANCE.json`, and returns its path. `flags` are those of `pollux run`.
    pub fn write_launch(&self, dir: &Path, instance: &str, role: LaunchRole, flags: &[impl AsRef<str>]) -> String {
        let store = self.store.clone().unwrap_or_else(|| store(dir));
        let mut host = LaunchHost::new(dir.join(format!("{instance}.sock")), store, dir.join("host"));
        host.gateway_socket = Some(super::switch::socket(dir));
        host.trust_dir = self.trust_dir.clone();
        host.allow_stale_disks = self.allow_stale_disks.clone();
        let file = path_in(dir, &format!("{instance}.json"));
        let launch = Launch { spec: spec_from_flags(dir, flags), role, host };
        launch.write(file.as_ref()).expect("write the launch file");
        file
    }

    /// Starts `pollux replica`, and does not wait for it. `flags` are those of `pollux run`.
    pub fn spawn_replica(&self, dir: &Path, instance: &str, role: LaunchRole, flags: &[impl AsRef<str>]) -> Process {
        let args = ["replica".into(), self.write_launch(dir, instance, role, flags)];
        let program = if self.runs_release_binary { release_binary() } else { POLLUX };
        spawn_logged(program_command(program, dir, &self.wrapper), dir, instance, &args, self.stderr.as_ref())
    }

    /// Starts a primary without a backup, and waits until the store has accepted it as the primary.
    pub fn start_unprotected_primary(&self, dir: &Path, instance: &str, flags: &[impl AsRef<str>]) -> Process {
        let mut process = self.spawn_replica(dir, instance, PRIMARY, flags);
        wait_until_started(dir, instance, &mut process, Role::Unprotected);
        process
    }

    /// Starts a backup, and returns it with its listen address.
    pub fn start_backup(&self, dir: &Path, instance: &str, flags: &[impl AsRef<str>]) -> (Process, String) {
        let listen = self.listen.as_deref().unwrap_or("127.0.0.1:0");
        let mut process = self.spawn_replica(dir, instance, LaunchRole::Backup { listen: listen.into() }, flags);
        let status = wait_until_started(dir, instance, &mut process, Role::Waiting);
        (process, status.listen.expect("a waiting backup has an address"))
    }

    /// Starts the primary `vm`, and begins the join of the backup at `backup` without waiting for it. The guest
    /// runs only after the sync.
    pub fn start_primary(&self, dir: &Path, backup: &str, flags: &[impl AsRef<str>]) -> Process {
        let mut process =
            self.spawn_replica(dir, "vm", LaunchRole::Primary { await_backup: true, listen: None }, flags);
        wait_until_started(dir, "vm", &mut process, Role::Unprotected);
        start_join(dir, "vm", backup);
        process
    }
}

/// Makes the hosts with these trust directories accept each other.
pub fn exchange_keys(first: &Path, second: &Path) {
    for (own, other) in [(first, second), (second, first)] {
        let key = Trust::at(other).key().expect("create the key");
        let peer = Peer { name: "peer".into(), roles: vec![pollux_trust::Role::Host], key, addresses: Vec::new() };
        Trust::at(own).update_known(|known| known.add(peer)).expect("add the peer");
    }
}

fn wait_until_started(dir: &Path, instance: &str, process: &mut Process, role: Role) -> ReplicaStatus {
    eventually(&format!("{instance} is {role}"), || {
        assert!(process.is_running(), "{instance} has exited");
        status(dir, instance).ok().filter(|status| status.role == role)
    })
}

pub fn replica(dir: &Path, instance: &str) -> WorkloadClient {
    WorkloadClient::for_socket(&dir.join(format!("{instance}.sock")))
}

pub fn status(dir: &Path, instance: &str) -> Result<ReplicaStatus, pollux_api::Error> {
    replica(dir, instance).status()
}

/// Sends a request that must succeed.
#[track_caller]
pub fn request(dir: &Path, instance: &str, request: ReplicaRequest) {
    replica(dir, instance).call(request).expect("the request succeeds");
}

/// Sends a request that must fail.
#[track_caller]
pub fn request_error(dir: &Path, instance: &str, request: ReplicaRequest) -> ErrorCode {
    replica(dir, instance).call(request).expect_err("the request fails").code
}

#[track_caller]
pub fn wait_for(
    dir: &Path,
    instance: &str,
    description: &str,
    condition: impl Fn(&ReplicaStatus) -> bool,
) -> ReplicaStatus {
    eventually(&format!("{instance}: {description}"), || status(dir, instance).ok().filter(&condition))
}

#[track_caller]
pub fn wait_for_role(dir: &Path, instance: &str, role: Role) -> ReplicaStatus {
    wait_for(dir, instance, &format!("its role is {role}"), |status| status.role == role)
}

#[track_caller]
pub fn start_join(dir: &Path, instance: &str, backup: &str) {
    request(dir, instance, ReplicaRequest::AddBackup { address: backup.into(), has_boot_files: false });
}

/// Waits until the join that `instance` has started ends. Returns the cause if it failed.
#[track_caller]
pub fn wait_for_join(dir: &Path, instance: &str) -> Result<(), String> {
    let is_done = |s: &ReplicaStatus| s.join.is_none() && (s.join_error.is_some() || s.role == Role::Primary);
    wait_for(dir, instance, "the join has ended", is_done).join_error.map_or(Ok(()), Err)
}

/// Syncs the backup at the address `backup` from `instance`, and waits for the result.
#[track_caller]
pub fn add_backup(dir: &Path, instance: &str, backup: &str) -> Result<(), String> {
    start_join(dir, instance, backup);
    wait_for_join(dir, instance)
}

/// Starts the instance `backup` with `flags`, and waits until it can take over from `primary`.
#[track_caller]
pub fn start_synced_backup(dir: &Path, primary: &str, backup: &str, flags: &[impl AsRef<str>]) -> Process {
    let (process, listen) = HostConfig::default().start_backup(dir, backup, flags);
    add_backup(dir, primary, &listen).expect("the join succeeds");
    wait_for_role(dir, backup, Role::Backup);
    process
}

/// Waits until `vm` and `backup` are a pair.
#[track_caller]
pub fn wait_paired(dir: &Path) {
    wait_for_join(dir, "vm").expect("the join succeeds");
    wait_for(dir, "backup", "the backup is replaying", |status| {
        status.role == Role::Backup && status.machine.icount > 0
    });
}

/// The settings of a [`Pair`].
pub struct PairOptions {
    pub disk_bytes: u64,
    /// The default is two blank images of `disk_bytes`.
    pub disks: Option<[PathBuf; 2]>,
    /// Both replicas use the first disk.
    pub shared: bool,
    /// See [`Switch::start`].
    pub port: &'static str,
    /// Flags of `pollux run` for both replicas, and for each alone.
    pub flags: Vec<String>,
    pub primary_flags: Vec<String>,
    pub backup_flags: Vec<String>,
    pub primary: HostConfig,
    pub backup: HostConfig,
}

impl Default for PairOptions {
    fn default() -> Self {
        Self {
            disk_bytes: 8 << 20,
            disks: None,
            shared: false,
            port: "7000/udp",
            flags: strings(&TINY_VM),
            primary_flags: Vec::new(),
            backup_flags: Vec::new(),
            primary: HostConfig::default(),
            backup: HostConfig::default(),
        }
    }
}

impl PairOptions {
    /// The embedded guest, with further flags for both replicas.
    pub fn tiny(extra_flags: &[&str]) -> Self {
        Self { flags: strings(&[&TINY_VM, extra_flags].concat()), ..Self::default() }
    }
}

/// The instances `vm` and `backup` of a VM, each with a disk, on a switch.
pub struct Pair {
    pub primary: Process,
    pub backup: Process,
    _switch: Switch,
    pub service: SocketAddr,
    pub dir: PathBuf,
    pub disks: [PathBuf; 2],
    _temp_dir: tempfile::TempDir,
}

impl Pair {
    /// Starts a pair, and waits until the backup can take over.
    pub fn start(options: &PairOptions) -> Self {
        let pair = Self::start_unsynced(options);
        wait_paired(&pair.dir);
        pair
    }

    /// Starts a pair, and returns as soon as the join has begun.
    pub fn start_unsynced(options: &PairOptions) -> Self {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = temp.path().to_owned();
        let blank = |name| blank_disk(&dir, name, options.disk_bytes).into();
        let disks = options.disks.clone().unwrap_or_else(|| ["primary.img", "backup.img"].map(blank));
        let switch = Switch::start(&dir, &[options.port]);
        let flags = |side: usize, replica_flags: &[String]| {
            let disk = match options.shared {
                true => format!("{},mode=shared", disks[0].display()),
                false => disks[side].display().to_string(),
            };
            [&strings(&["--disk", &disk, "--net", "cluster"]), &options.flags, replica_flags].concat()
        };
        let (backup, listen) = options.backup.start_backup(&dir, "backup", &flags(1, &options.backup_flags));
        let primary = options.primary.start_primary(&dir, &listen, &flags(0, &options.primary_flags));
        Self { primary, backup, service: switch.published[0], _switch: switch, dir, disks, _temp_dir: temp }
    }

    /// Connects a client to the embedded guest, and waits for the first response.
    pub fn client(&self) -> Client {
        let mut client = Client::new(self.service, 1);
        client.wait_ready();
        client
    }

    /// The flags for a new backup of the embedded guest, on the first primary's disk.
    pub fn flags_reusing_primary_disk(&self) -> Vec<String> {
        strings(&[&TINY_VM[..], &["--disk", &self.disks[0].display().to_string(), "--net", "cluster"]].concat())
    }

    pub fn primary_status(&self) -> Option<ReplicaStatus> {
        status(&self.dir, "vm").ok()
    }

    pub fn backup_status(&self) -> Option<ReplicaStatus> {
        status(&self.dir, "backup").ok()
    }
}
