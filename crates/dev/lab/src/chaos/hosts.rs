//! The hosts' processes, each a `pollux` of its own, and the switch, which runs in this process so that its counters can
//! be read: it is the clients' side and outlives every fault.
//!
//! Two hosts are a pair once. With three, the harness restarts replicas that have exited ([`Hosts::revive`]) and adds a
//! new backup ([`Hosts::start_join`]). A fault names a part ([`PRIMARY`], [`BACKUP`]): the host that has this role when
//! the round starts.

use super::base::Base;
use super::bounds::DISK_HANG_MS;
use super::cable::Cable;
use super::log::Log;
use super::plan::ArbiterLoss;
use super::store::{Kind, Store, Way};
use super::strategy::Strategy;
use crate::pair::{self, LOOPBACK, Launcher, StartAs};
use anyhow::{Context, Result, bail};
use pollux_api::spec::{Machine, Native, Riscv, Volume};
use pollux_api::{ByteSize, Interval, ReplicaRequest, ReplicaStatus, Role, Spec};
use pollux_demo::guest_files::{GuestFiles, VOLUME_AT, VOLUME_BYTES};
use pollux_demo::processes::command;
use pollux_switch::{Stats, Stopper, Switch, SwitchAddr};
use pollux_trust::Policy;
use rustix::process::{Pid, Signal, kill_process};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The hosts' names, which are those of their instances.
pub const NAMES: [&str; 3] = ["host1", "host2", "host3"];
/// The VM's: that of the instance that it begins in.
pub const VM: &str = NAMES[0];
/// What two of the hosts are when a round begins, by part.
pub const PARTS: [&str; 2] = ["primary", "backup"];
pub const ROLES: [Role; 2] = [Role::Primary, Role::Backup];
pub const PRIMARY: usize = 0;
pub const BACKUP: usize = 1;

/// The extensions of a host's files that control its fault hooks.
const DISK_FAULT: &str = "fault";
const STORE_FAULT: &str = "no-store";

/// The switch, in a thread.
pub struct Hub {
    stopper: Stopper,
    stats: Stats,
    thread: Option<JoinHandle<()>>,
    address: SwitchAddr,
    /// Where redis is reached.
    pub service: SocketAddr,
}

impl Hub {
    /// Listens, and publishes `port`.
    pub fn start(listen: SwitchAddr, port: &str, policy: Policy) -> Result<Self> {
        let port = port.parse().map_err(anyhow::Error::msg)?;
        let mut config = pollux_vmm::publish::switch_config(listen.clone(), &[port]);
        config.policy = policy;
        // What it has to say is said by the replicas as well, in their logs.
        let quiet = tracing::subscriber::NoSubscriber::default();
        let switch = tracing::subscriber::with_default(quiet, || Switch::bind(config))?;
        let service = *switch.bound().forwards.first().context("the switch forwards nothing")?;
        let (stopper, stats) = (Stopper::new()?, switch.stats());
        let stop = stopper.clone();
        let thread = std::thread::Builder::new().name("switch".into()).spawn(move || {
            let quiet = tracing::subscriber::NoSubscriber::default();
            let _ = tracing::subscriber::with_default(quiet, || switch.run(&stop));
        })?;
        Ok(Self { stopper, stats, thread: Some(thread), address: listen, service })
    }
}

impl Drop for Hub {
    fn drop(&mut self) {
        self.stopper.stop();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// How the hosts are set up.
pub struct Setup<'a> {
    /// The guest.
    pub guest: &'a GuestFiles,
    /// Its RAM.
    pub memory: ByteSize,
    /// Its harts.
    pub harts: u32,
    /// Between two digests.
    pub digest_ms: u64,
    /// What the guest starts from, unless it boots.
    pub base: Option<&'a Base>,
    /// How many there are.
    pub hosts: usize,
    /// The hosts' networks, unless all is on the loopback device.
    pub cable: Option<&'a Cable>,
    /// What decides between them.
    pub arbiter: Kind,
}

impl Setup<'_> {
    /// The specification of a host's replica, with its files in `directory`. Creates its disk.
    pub fn spec(&self, directory: &Path, host: usize, hub: &Hub) -> Result<Spec> {
        let (guest, path) = (self.guest, |extension| directory.join(NAMES[host]).with_extension(extension));
        let machine = if let Some((rootfs, command)) = &guest.program {
            let volume =
                Volume { source: path("img"), target: VOLUME_AT.into(), size: Some(ByteSize(VOLUME_BYTES)) };
            let (rootfs, command) = (Some(rootfs.clone()), command.iter().map(ToString::to_string).collect());
            Machine::Native(Native { rootfs, command, volumes: vec![volume], ..Native::default() })
        } else {
            let kernel = guest.kernel.as_ref().context("the guest has no kernel")?;
            let boots = pair::linux(kernel, guest.initrd.as_deref(), &guest.command_line)?;
            let machine = self.base.map_or(boots, |base| base.machine.clone());
            let source = machine.disks.first().map(|disk| &disk.path).or(guest.disk.as_ref());
            let disk = pair::own_disk(source.context("the guest has no disk")?, path("img"))?;
            Machine::Riscv(Riscv { cpus: self.harts, disks: vec![disk], ..machine })
        };
        let mut spec = pair::spec(VM, self.memory, machine, &hub.address.to_string(), path("console"));
        spec.protection.digest_interval = Interval::millis(self.digest_ms);
        spec.protection.disk_timeout = Interval::millis(DISK_HANG_MS);
        Ok(spec)
    }
}

/// A process of a host, and what it writes.
struct Host {
    child: RefCell<Child>,
    log: Log,
    spec: Spec,
}

/// All of them, and the directory that they work in.
pub struct Hosts<'a> {
    cable: Option<&'a Cable>,
    launcher: Launcher,
    /// Hosts in namespaces authenticate each other. One shared trust directory makes all of them known.
    trust: Option<PathBuf>,
    hub: Hub,
    store: Arc<Store>,
    hosts: Vec<Host>,
    /// Which host has which part.
    parts: [usize; PARTS.len()],
}

impl<'a> Hosts<'a> {
    /// Starts everything in `directory`, on fresh copies of the disk.
    pub fn start(setup: &Setup<'a>, directory: &Path) -> Result<Self> {
        let (directory, cable) = (directory.to_owned(), setup.cable);
        let trust = cable.map(|_| directory.join("trust"));
        let address = match cable {
            Some(cable) => cable.switch_listen(),
            None => format!("unix:{}", directory.join("switch.sock").display()),
        };
        let listen = address.parse().map_err(|e| anyhow::anyhow!("{address}: {e}"))?;
        let hub = Hub::start(listen, setup.guest.port, Policy::new(trust.clone(), false))?;
        let store = Arc::new(Store::start(setup.arbiter, &directory, cable, trust.as_ref())?);
        let launcher = Launcher { directory, store: store.place().to_string() };
        let mut this = Self { cable, launcher, trust, hub, store, hosts: Vec::new(), parts: [0, 1] };
        for host in 0..setup.hosts {
            let spec = setup.spec(&this.launcher.directory, host, &this.hub)?;
            let log = Log::start(&this.path(host, "log"))?;
            let child = this.spawn(host, &spec, &log, host == 0)?;
            this.hosts.push(Host { child, log, spec });
        }
        this.launcher.add_backup(NAMES[0], &this.launcher.listen_address(NAMES[1])?)?;
        Ok(this)
    }

    fn path(&self, host: usize, extension: &str) -> PathBuf {
        self.launcher.directory.join(NAMES[host]).with_extension(extension)
    }

    fn spawn(&self, host: usize, spec: &Spec, log: &Log, is_primary: bool) -> Result<RefCell<Child>> {
        let prefix = self.cable.map(|cable| cable.wrapper(host)).unwrap_or_default();
        let mut command = command(&self.launcher.directory, NAMES[host], &prefix)?;
        command.env(pollux_storage::fault::VARIABLE, self.path(host, DISK_FAULT));
        command.env(pollux_store::fault::VARIABLE, self.path(host, STORE_FAULT));
        command.envs(self.trust.iter().map(|trust| ("POLLUX_TRUST", trust)));
        command.stdout(Stdio::null()).stderr(log.stdio()?);
        let listen = self.cable.map_or_else(|| LOOPBACK.into(), |cable| cable.backup_listen(host));
        let role = if is_primary { StartAs::Primary } else { StartAs::Backup(&listen) };
        self.launcher.start(command, NAMES[host], spec, role).map(RefCell::new)
    }

    /// Where clients reach redis.
    pub fn service(&self) -> SocketAddr {
        self.hub.service
    }

    /// The switch's counters.
    pub fn stats(&self) -> Stats {
        self.hub.stats.clone()
    }

    /// The hosts' networks.
    pub fn cable(&self) -> Option<&'a Cable> {
        self.cable
    }

    /// What decides between them.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// The host that has a part.
    pub fn host_of(&self, part: usize) -> usize {
        self.parts[part]
    }

    fn at(&self, part: usize) -> &Host {
        &self.hosts[self.parts[part]]
    }

    /// What a part says of itself. One that is stopped does not answer for seconds.
    pub fn status(&self, part: usize) -> Result<ReplicaStatus> {
        Ok(self.launcher.replica(NAMES[self.parts[part]]).status()?)
    }

    /// Sends a signal.
    pub fn signal(&self, part: usize, signal: Signal) -> Result<()> {
        self.signal_host(self.parts[part], signal)
    }

    /// The same to a host, whatever it is.
    pub fn signal_host(&self, host: usize, signal: Signal) -> Result<()> {
        let child = self.hosts[host].child.borrow();
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("no process id")?;
        kill_process(pid, signal).with_context(|| format!("cannot signal {}", NAMES[host]))
    }

    /// Tells the primary to give the VM to its backup.
    pub fn order_switchover(&self) -> Result<()> {
        self.request(self.parts[PRIMARY], ReplicaRequest::Switchover)
    }

    /// Tells the primary how to keep the two sides one VM from now on.
    pub fn order_strategy(&self, strategy: Strategy) -> Result<()> {
        self.request(self.parts[PRIMARY], strategy.request())
    }

    fn request(&self, host: usize, request: ReplicaRequest) -> Result<()> {
        Ok(self.launcher.replica(NAMES[host]).call(request).map(drop)?)
    }

    /// From now on a part's disks do this (`pollux_storage::fault`).
    pub fn set_disk_fault(&self, part: usize, fault: &str) -> Result<()> {
        std::fs::write(self.path(self.parts[part], DISK_FAULT), fault)
            .context("cannot say what a disk is to do")
    }

    /// From now on nobody reads a part's log.
    pub fn stall_log(&self, part: usize) -> Result<()> {
        self.at(part).log.stall().context("cannot stall a log")
    }

    /// The arbiter is gone for so long: for everybody, or for one part alone.
    pub fn lose_arbiter(&self, loss: ArbiterLoss) -> Result<JoinHandle<()>> {
        let of_part = loss.side.map(|part| self.path(self.parts[part], STORE_FAULT));
        let store = self.store.clone();
        match &of_part {
            Some(fault) => std::fs::write(fault, "").context("cannot take the arbiter away")?,
            // As good as chance, and the same for the same plan.
            None => store.lose(if loss.ms.is_multiple_of(2) { Way::Killed } else { Way::Stopped })?,
        }
        Ok(std::thread::Builder::new().name("arbiter-away".into()).spawn(move || {
            std::thread::sleep(Duration::from_millis(loss.ms));
            let _ = match of_part {
                Some(fault) => std::fs::remove_file(fault).map_err(anyhow::Error::from),
                None => store.bring_back(),
            };
        })?)
    }

    /// How a part has ended, if it has.
    pub fn ended(&self, part: usize) -> Option<ExitStatus> {
        self.at(part).child.borrow_mut().try_wait().ok().flatten()
    }

    /// Fails if one of the two parts has ended.
    pub fn check(&self) -> Result<()> {
        for (part, name) in PARTS.iter().enumerate() {
            if let Some(status) = self.ended(part) {
                bail!("the {name} ended too early ({status})");
            }
        }
        Ok(())
    }

    /// Nothing is wrong any more with any host, and those that have died are back, with the disks that they had.
    pub fn revive(&mut self) -> Result<()> {
        self.store.mend_member()?;
        for host in 0..self.hosts.len() {
            if let Some(cable) = self.cable {
                cable.plug_service(host, true)?;
            }
            let _ = std::fs::remove_file(self.path(host, DISK_FAULT));
            self.hosts[host].log.go_on();
        }
        self.restart_exited()
    }

    /// Starts a backup on each host whose replica has exited, as one does after a failed join.
    pub fn restart_exited(&self) -> Result<()> {
        for (host, Host { child, log, spec }) in self.hosts.iter().enumerate() {
            if child.borrow_mut().try_wait()?.is_some() {
                child.swap(&self.spawn(host, spec, log, false)?);
            }
        }
        Ok(())
    }

    /// The first host from `start` on, in a circle, whose status meets the condition.
    fn find(&self, start: usize, holds: impl Fn(&ReplicaStatus) -> bool) -> Option<(usize, ReplicaStatus)> {
        let mut hosts = (0..self.hosts.len()).map(|step| (start + step) % self.hosts.len());
        hosts.find_map(|host| Some((host, self.launcher.replica(NAMES[host]).status().ok().filter(&holds)?)))
    }

    /// Starts a copy to the next waiting host, if the workload has no backup and no copy is in progress. Returns that host.
    pub fn start_join(&self) -> Option<usize> {
        let (live, _) = self.find(0, |status| status.role == Role::Solo && status.join.is_none())?;
        let (joiner, status) = self.find(live, |status| status.role == Role::Waiting)?;
        self.request(live, ReplicaRequest::AddBackup { address: status.listen? }).ok().map(|()| joiner)
    }

    /// Assigns the parts and returns the primary's status, if a backup has joined at `since_ns` or later.
    pub fn find_pair(&mut self, since_ns: u64) -> Option<ReplicaStatus> {
        let (live, primary) =
            self.find(0, |s| s.role == Role::Primary && s.timeline.joined_ns >= since_ns)?;
        let is_its_backup =
            |s: &ReplicaStatus| s.listen == primary.peer && s.generation == primary.generation;
        self.parts = [live, self.find(0, |s| s.role == Role::Backup && is_its_backup(s))?.0];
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
