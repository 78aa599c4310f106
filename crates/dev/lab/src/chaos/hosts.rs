//! Starts and controls the hosts' `pollux` processes and the virtual switch. The switch runs in this process, so its
//! counters are readable and it survives every fault.
//!
//! With two hosts, the pair is formed only once. With three, the harness restarts replicas that have exited
//! ([`Hosts::recover_all`]) and adds a new backup ([`Hosts::start_join`]). A fault targets a role ([`PRIMARY`],
//! [`BACKUP`]), meaning the host that has this role when the round starts.

use super::base::BaseSnapshot;
use super::bounds::DISK_TIMEOUT_MS;
use super::log::LogPipe;
use super::network::Network;
use super::plan::StoreOutage;
use super::store::{OutageKind, Store, StoreKind};
use super::strategy::Strategy;
use crate::pair::{self, LOOPBACK, Launcher, StartAs};
use anyhow::{Context, Result, bail};
use pollux_api::spec::{Machine, Native, VmSpec, Volume};
use pollux_api::{ByteSize, Interval, ReplicaRequest, ReplicaStatus, Role, Spec};
use pollux_demo::guest_files::{GuestFiles, VOLUME_BYTES, VOLUME_MOUNT_POINT};
use pollux_demo::processes::command;
use pollux_switch::{Stats, StopHandle, Switch, SwitchAddr};
use pollux_trust::Policy;
use rustix::process::{Pid, Signal, kill_process};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// Host names, also used as instance names.
pub const HOST_NAMES: [&str; 3] = ["host1", "host2", "host3"];
/// The VM is named after its first instance.
pub const VM_NAME: &str = HOST_NAMES[0];
/// Role names, indexed by [`PRIMARY`] and [`BACKUP`].
pub const ROLE_NAMES: [&str; 2] = ["primary", "backup"];
pub const ROLES: [Role; 2] = [Role::Primary, Role::Backup];
pub const PRIMARY: usize = 0;
pub const BACKUP: usize = 1;

/// Extensions of the per-host files that control disk and store fault injection.
const DISK_FAULT_EXTENSION: &str = "fault";
const STORE_FAULT_EXTENSION: &str = "no-store";

/// The switch, running in a thread.
pub struct SwitchThread {
    stopper: StopHandle,
    stats: Stats,
    thread: Option<JoinHandle<()>>,
    address: SwitchAddr,
    /// Address at which clients reach redis.
    pub service_address: SocketAddr,
}

impl SwitchThread {
    /// Starts the switch on `listen` and publishes the guest's `port`.
    pub fn start(listen: SwitchAddr, port: &str, policy: Policy) -> Result<Self> {
        let port = port.parse().map_err(anyhow::Error::msg)?;
        let mut config = pollux_vmm::publish::switch_config(listen.clone(), &[port]);
        config.policy = policy;
        // Suppress the switch's log; the replicas log the same events.
        let no_logging = tracing::subscriber::NoSubscriber::default();
        let switch = tracing::subscriber::with_default(no_logging, || Switch::bind(config))?;
        let service = *switch.bound().forwards.first().context("the switch has no published port")?;
        let (stopper, stats) = (StopHandle::new()?, switch.stats());
        let stop = stopper.clone();
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || {
            let no_logging = tracing::subscriber::NoSubscriber::default();
            let _ = tracing::subscriber::with_default(no_logging, || switch.run(&stop));
        })?;
        Ok(Self { stopper, stats, thread: Some(thread), address: listen, service_address: service })
    }
}

impl Drop for SwitchThread {
    fn drop(&mut self) {
        self.stopper.stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Configuration of the hosts.
pub struct Setup<'a> {
    pub guest: &'a GuestFiles,
    /// Guest memory size.
    pub memory: ByteSize,
    /// Number of guest harts.
    pub harts: u32,
    /// Interval at which the replicas compare state digests.
    pub digest_interval_ms: u64,
    /// Snapshot to start from. With `None` the guest boots.
    pub base: Option<&'a BaseSnapshot>,
    /// Number of hosts.
    pub hosts: usize,
    /// Network namespaces, or `None` for the loopback device.
    pub network: Option<&'a Network>,
    /// Type of the store that elects the primary.
    pub store_kind: StoreKind,
}

impl Setup<'_> {
    /// Returns the specification of a host's replica, with its files in `directory`. Also creates the replica's disk.
    pub fn spec(&self, directory: &Path, host: usize, switch_thread: &SwitchThread) -> Result<Spec> {
        let (guest, path) = (self.guest, |extension| directory.join(HOST_NAMES[host]).with_extension(extension));
        let machine = if let Some((rootfs, command)) = &guest.program {
            let volume =
                Volume { source: path("img"), target: VOLUME_MOUNT_POINT.into(), size: Some(ByteSize(VOLUME_BYTES)) };
            let (rootfs, command) = (Some(rootfs.clone()), command.iter().map(ToString::to_string).collect());
            Machine::Native(Native { rootfs, command, volumes: vec![volume], ..Native::default() })
        } else {
            let kernel = guest.kernel.as_ref().context("the guest has no kernel")?;
            let boot_config = pair::linux_config(kernel, guest.initrd.as_deref(), &guest.command_line)?;
            let machine = self.base.map_or(boot_config, |base| base.machine.clone());
            let source = machine.disks.first().map(|disk| &disk.path).or(guest.disk.as_ref());
            let disk = pair::copy_disk(source.context("the guest has no disk")?, path("img"))?;
            Machine::Riscv(VmSpec { cpus: self.harts, disks: vec![disk], ..machine })
        };
        let mut spec = pair::spec(VM_NAME, self.memory, machine, &switch_thread.address.to_string(), path("console"));
        spec.protection.digest_interval = Interval::millis(self.digest_interval_ms);
        spec.protection.disk_timeout = Interval::millis(DISK_TIMEOUT_MS);
        Ok(spec)
    }
}

/// A host's process, log and specification.
struct Host {
    child: RefCell<Child>,
    log: LogPipe,
    spec: Spec,
}

/// All hosts, with their switch, store and working directory.
pub struct Hosts<'a> {
    network: Option<&'a Network>,
    launcher: Launcher,
    /// Directory of keys with which hosts in network namespaces authenticate each other. All hosts share it, so they
    /// all trust each other.
    trust_dir: Option<PathBuf>,
    switch_thread: SwitchThread,
    store: Arc<Store>,
    hosts: Vec<Host>,
    /// Host index of each role.
    role_hosts: [usize; ROLE_NAMES.len()],
}

impl<'a> Hosts<'a> {
    /// Starts the switch, the store and the replicas in `directory`, on fresh copies of the disk.
    pub fn start(setup: &Setup<'a>, directory: &Path) -> Result<Self> {
        let (directory, network) = (directory.to_owned(), setup.network);
        let trust = network.map(|_| directory.join("trust"));
        let address = match network {
            Some(network) => network.switch_listen_address(),
            None => format!("unix:{}", directory.join("switch.sock").display()),
        };
        let listen = address.parse().map_err(|e| anyhow::anyhow!("{address}: {e}"))?;
        let switch_thread = SwitchThread::start(listen, setup.guest.port, Policy::new(trust.clone(), false))?;
        let store = Arc::new(Store::start(setup.store_kind, &directory, network, trust.as_ref())?);
        let launcher = Launcher { directory, store_url: store.url().to_string() };
        let mut this =
            Self { network, launcher, trust_dir: trust, switch_thread, store, hosts: Vec::new(), role_hosts: [0, 1] };
        for host in 0..setup.hosts {
            let spec = setup.spec(&this.launcher.directory, host, &this.switch_thread)?;
            let log = LogPipe::start(&this.path(host, "log"))?;
            let child = this.spawn(host, &spec, &log, host == 0)?;
            this.hosts.push(Host { child, log, spec });
        }
        this.launcher.add_backup(HOST_NAMES[0], &this.launcher.listen_address(HOST_NAMES[1])?)?;
        Ok(this)
    }

    fn path(&self, host: usize, extension: &str) -> PathBuf {
        self.launcher.directory.join(HOST_NAMES[host]).with_extension(extension)
    }

    fn spawn(&self, host: usize, spec: &Spec, log: &LogPipe, is_primary: bool) -> Result<RefCell<Child>> {
        let prefix = self.network.map(|network| network.command_prefix(host)).unwrap_or_default();
        let mut command = command(&self.launcher.directory, HOST_NAMES[host], &prefix)?;
        command.env(pollux_storage::fault::ENV_VAR, self.path(host, DISK_FAULT_EXTENSION));
        command.env(pollux_store::fault::ENV_VAR, self.path(host, STORE_FAULT_EXTENSION));
        command.envs(self.trust_dir.iter().map(|trust| ("POLLUX_TRUST", trust)));
        command.stdout(Stdio::null()).stderr(log.stdio()?);
        let listen = self.network.map_or_else(|| LOOPBACK.into(), |network| network.backup_listen_address(host));
        let role = if is_primary { StartAs::Primary } else { StartAs::Backup(&listen) };
        self.launcher.start(command, HOST_NAMES[host], spec, role).map(RefCell::new)
    }

    /// Returns the address at which clients reach redis.
    pub fn service_address(&self) -> SocketAddr {
        self.switch_thread.service_address
    }

    /// Returns the switch's counters.
    pub fn stats(&self) -> Stats {
        self.switch_thread.stats.clone()
    }

    /// Returns the network namespaces, if any.
    pub fn network(&self) -> Option<&'a Network> {
        self.network
    }

    /// Returns the store that elects the primary.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the index of the host that has the role.
    pub fn host_of(&self, role_index: usize) -> usize {
        self.role_hosts[role_index]
    }

    fn host_with_role(&self, role_index: usize) -> &Host {
        &self.hosts[self.role_hosts[role_index]]
    }

    /// Queries the status of a replica. Blocks for seconds if the process is stopped.
    pub fn status(&self, role_index: usize) -> Result<ReplicaStatus> {
        Ok(self.launcher.replica(HOST_NAMES[self.role_hosts[role_index]]).status()?)
    }

    /// Sends a signal to the host that has the role.
    pub fn signal(&self, role_index: usize, signal: Signal) -> Result<()> {
        self.signal_host(self.role_hosts[role_index], signal)
    }

    /// Sends a signal to a host by index.
    pub fn signal_host(&self, host: usize, signal: Signal) -> Result<()> {
        let child = self.hosts[host].child.borrow();
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("invalid process ID")?;
        kill_process(pid, signal).with_context(|| format!("cannot signal {}", HOST_NAMES[host]))
    }

    /// Asks the primary to hand the VM over to its backup.
    pub fn request_switchover(&self) -> Result<()> {
        self.request(self.role_hosts[PRIMARY], ReplicaRequest::Switchover { to: None })
    }

    /// Asks the primary to change the replication strategy.
    pub fn request_strategy(&self, strategy: Strategy) -> Result<()> {
        self.request(self.role_hosts[PRIMARY], strategy.request())
    }

    fn request(&self, host: usize, request: ReplicaRequest) -> Result<()> {
        Ok(self.launcher.replica(HOST_NAMES[host]).call(request).map(drop)?)
    }

    /// Sets the fault mode of a replica's disks (see `pollux_storage::fault`).
    pub fn set_disk_fault(&self, role_index: usize, fault: &str) -> Result<()> {
        std::fs::write(self.path(self.role_hosts[role_index], DISK_FAULT_EXTENSION), fault)
            .context("cannot write the disk fault file")
    }

    /// Stops reading a replica's log.
    pub fn stall_log(&self, role_index: usize) -> Result<()> {
        self.host_with_role(role_index).log.stall().context("cannot stall a log")
    }

    /// Makes the store unreachable, for all hosts or for one. The returned thread ends the outage.
    pub fn start_store_outage(&self, outage: StoreOutage) -> Result<JoinHandle<()>> {
        let fault_file = outage.role.map(|role_index| self.path(self.role_hosts[role_index], STORE_FAULT_EXTENSION));
        let store = self.store.clone();
        match &fault_file {
            Some(fault) => std::fs::write(fault, "").context("cannot write the store fault file")?,
            // The parity of the duration serves as a reproducible coin flip.
            None => store.start_outage(if outage.ms.is_multiple_of(2) {
                OutageKind::Killed
            } else {
                OutageKind::Stopped
            })?,
        }
        Ok(std::thread::Builder::new().name("store-outage".into()).spawn(move || {
            std::thread::sleep(Duration::from_millis(outage.ms));
            let _ = match fault_file {
                Some(fault) => std::fs::remove_file(fault).map_err(anyhow::Error::from),
                None => store.end_outage(),
            };
        })?)
    }

    /// Returns the exit status of a replica, if it has exited.
    pub fn exit_status(&self, role_index: usize) -> Option<ExitStatus> {
        self.host_with_role(role_index).child.borrow_mut().try_wait().ok().flatten()
    }

    /// Fails if either replica has exited.
    pub fn ensure_running(&self) -> Result<()> {
        for (role_index, name) in ROLE_NAMES.iter().enumerate() {
            if let Some(status) = self.exit_status(role_index) {
                bail!("the {name} exited early ({status})");
            }
        }
        Ok(())
    }

    /// Clears all faults and restarts exited replicas with their existing disks.
    pub fn recover_all(&mut self) -> Result<()> {
        self.store.restore_member()?;
        for host in 0..self.hosts.len() {
            if let Some(network) = self.network {
                network.set_client_link(host, true)?;
            }
            let _ = std::fs::remove_file(self.path(host, DISK_FAULT_EXTENSION));
            self.hosts[host].log.resume();
        }
        self.restart_exited()
    }

    /// Starts a backup on each host whose replica has exited, for example after its initial sync failed.
    pub fn restart_exited(&self) -> Result<()> {
        for (host, Host { child, log, spec }) in self.hosts.iter().enumerate() {
            if child.borrow_mut().try_wait()?.is_some() {
                child.swap(&self.spawn(host, spec, log, false)?);
            }
        }
        Ok(())
    }

    /// Returns the first host, searching cyclically from `start`, whose status satisfies `predicate`.
    fn find(&self, start: usize, predicate: impl Fn(&ReplicaStatus) -> bool) -> Option<(usize, ReplicaStatus)> {
        let mut hosts = (0..self.hosts.len()).map(|step| (start + step) % self.hosts.len());
        hosts.find_map(|host| Some((host, self.launcher.replica(HOST_NAMES[host]).status().ok().filter(&predicate)?)))
    }

    /// Asks an unprotected primary to start the initial sync (join) of the next waiting backup, unless one is in
    /// progress. Returns the backup's host.
    pub fn start_join(&self) -> Option<usize> {
        let (primary_host, _) = self.find(0, |status| status.role == Role::Unprotected && status.join.is_none())?;
        let (new_backup, status) = self.find(primary_host, |status| status.role == Role::Waiting)?;
        self.request(
            primary_host,
            ReplicaRequest::AddBackup { address: status.listen?, replaces: None, has_boot_files: false },
        )
        .ok()
        .map(|()| new_backup)
    }

    /// Looks for a primary whose backup finished its initial sync at `since_ns` or later. If there is one, records
    /// which hosts have the two roles and returns the primary's status.
    pub fn find_pair(&mut self, since_ns: u64) -> Option<ReplicaStatus> {
        let (primary_host, primary) = self.find(0, |s| s.role == Role::Primary && s.timeline.joined_ns >= since_ns)?;
        let is_its_backup =
            |s: &ReplicaStatus| s.listen.as_ref() == primary.backups.first() && s.generation == primary.generation;
        self.role_hosts = [primary_host, self.find(0, |s| s.role == Role::Backup && is_its_backup(s))?.0];
        Some(primary)
    }
}

impl Drop for Hosts<'_> {
    fn drop(&mut self) {
        for host in &self.hosts {
            let mut child = host.child.borrow_mut();
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}
