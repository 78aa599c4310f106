//! The hosts' processes, each a `pollux` of its own, and the switch, which runs in this process so that its counters can
//! be read: it is the clients' side and outlives every fault.
//!
//! There are two hosts, and they are a pair once; or there are three, and whoever runs the VM alone is given a new backup by
//! itself, for as long as hosts come back ([`Hosts::revive`]). What happens to them is said by part ([`PRIMARY`],
//! [`BACKUP`]), whichever hosts have those when a round begins.

use super::base::{Base, from_reset};
use super::bounds::DISK_HANG_MS;
use super::cable::Cable;
use super::log::Log;
use super::plan::ArbiterLoss;
use super::strategy::Strategy;
use super::umpire::{Kind, Umpire, Way};
use crate::guest_files::{GuestFiles, VOLUME_AT, VOLUME_BYTES};
use crate::processes::{free, spawn_saying_into, status_of, wait_for};
use anyhow::{Context, Result, bail, ensure};
use pollux_host::control::{Request, ask};
use pollux_host::status::Status;
use pollux_switch::{Config, Stats, Stopper, Switch, SwitchAddr};
use pollux_trust::Policy;
use rustix::process::{Pid, Signal, kill_process};
use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

/// The hosts' names, which are those of their instances.
pub const NAMES: [&str; 3] = ["host1", "host2", "host3"];
/// The VM's: that of the instance that it begins in.
pub const VM: &str = NAMES[0];
/// What two of the hosts are when a round begins, by part.
pub const PARTS: [&str; 2] = ["primary", "backup"];
pub const PRIMARY: usize = 0;
pub const BACKUP: usize = 1;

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
    /// Listens, and leads clients as `forward` says.
    pub fn start(listen: SwitchAddr, forward: &str, policy: Policy) -> Result<Self> {
        let mut config = Config::new(listen.clone());
        config.policy = policy;
        config.forwards.push(forward.parse().map_err(|e| anyhow::anyhow!("forward {forward}: {e}"))?);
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
    pub memory: &'a str,
    /// Its harts.
    pub harts: u32,
    /// Between two digests of the first primary.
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
    /// Makes a host's disk.
    fn make_disk(&self, disk: &Path) -> Result<()> {
        if self.guest.program.is_some() {
            return Ok(pollux_host::volume::create(disk, VOLUME_BYTES, None)?);
        }
        let source = self.base.map(|base| &base.disk).or(self.guest.disk.as_ref());
        pollux_image::fresh_disk_copy(source.context("the guest has no disk")?, disk)
            .with_context(|| format!("cannot copy the disk to {}", disk.display()))
    }

    /// What the first primary is told of its guest. It comes last: a program's words end a command.
    fn say_guest(&self, command: &mut Command, disk: &Path) {
        if let Some((root, words)) = &self.guest.program {
            command.args(["--native", "--memory", self.memory, "--root"]).arg(root);
            command.arg("--volume").arg(format!("{}:{VOLUME_AT}", disk.display())).arg("--").args(*words);
            return;
        }
        command.arg("--disk").arg(disk);
        match self.base {
            Some(base) => {
                command.args(["--memory", self.memory, "--snapshot"]).arg(&base.snapshot);
            }
            None => from_reset(command, self.guest, self.memory, self.harts),
        }
    }
}

/// What every replica is told.
struct Words {
    folder: PathBuf,
    net: String,
    arbiter: String,
    /// Hosts of their own speak to each other as hosts do: authenticated. One folder makes all of them known.
    trust: Option<PathBuf>,
    /// Where each host's backup waits.
    addresses: Vec<String>,
}

/// A process of a host, and what it writes.
struct Host {
    child: RefCell<Child>,
    log: Log,
}

/// All of them, and the folder that they work in.
pub struct Hosts<'a> {
    cable: Option<&'a Cable>,
    words: Words,
    hub: Hub,
    umpire: Arc<Umpire>,
    hosts: Vec<Host>,
    /// Which host has which part.
    seats: [usize; PARTS.len()],
}

impl Words {
    fn path(&self, host: usize, what: &str) -> PathBuf {
        self.folder.join(format!("{}{what}", NAMES[host]))
    }

    /// The file that says what a host's disks do.
    fn disk_fault(&self, host: usize) -> PathBuf {
        self.path(host, ".fault")
    }

    /// The file that is there while a host does not reach the arbiter.
    fn arbiter_fault(&self, host: usize) -> PathBuf {
        self.path(host, ".no-arbiter")
    }

    /// Where a host looks for a backup: the next host, then the one behind it.
    fn others(&self, host: usize) -> String {
        let all = self.addresses.iter().cycle().skip(host + 1).take(self.addresses.len() - 1);
        all.map(String::as_str).collect::<Vec<_>>().join(",")
    }

    /// What primary and backup have in common.
    fn say(&self, command: &mut Command, host: usize) {
        command.env(pollux_host::disk_fault::VARIABLE, self.disk_fault(host));
        command.env(pollux_store::fault::VARIABLE, self.arbiter_fault(host));
        command.envs(self.trust.iter().map(|trust| ("POLLUX_TRUST", trust)));
        command.args(["--trust-disks", "--disk-hang-ms", &DISK_HANG_MS.to_string()]);
        command.args(["--net", &self.net, "--arbiter", &self.arbiter]);
        command.arg("--console").arg(format!("file={}", self.path(host, ".console").display()));
    }

    /// Starts a host's half that waits for the VM. Of three hosts, who takes it over looks for the next one by itself.
    fn wait_on(&self, host: usize, wrapper: &[String], log: &Log) -> Result<RefCell<Child>> {
        let said = [Stdio::null(), log.stdio()?];
        let child = spawn_saying_into(&self.folder, NAMES[host], wrapper, said, |c| {
            c.args(["backup", "--listen", &self.addresses[host], "--instance", NAMES[host]]);
            self.say(c, host);
            c.arg("--disk").arg(self.path(host, ".img"));
            if self.addresses.len() > PARTS.len() {
                c.args(["--backup", &self.others(host)]);
            }
        })?;
        let child = RefCell::new(child);
        wait_for(NAMES[host], &child, || status_of(&self.folder, NAMES[host]).ok()?.listen)?;
        Ok(child)
    }
}

impl<'a> Hosts<'a> {
    /// Starts everything in `folder`, on fresh copies of the disk.
    pub fn start(setup: &Setup<'a>, folder: &Path) -> Result<Self> {
        let (folder, cable) = (folder.to_owned(), setup.cable);
        let trust = cable.map(|_| folder.join("trust"));
        let address = match cable {
            Some(cable) => cable.switch_listen(),
            None => format!("unix:{}", folder.join("switch.sock").display()),
        };
        let listen = address.parse().map_err(|e| anyhow::anyhow!("{address}: {e}"))?;
        let hub = Hub::start(listen, setup.guest.forward, Policy::new(trust.clone(), false))?;
        let umpire = Arc::new(Umpire::start(setup.arbiter, &folder, cable, trust.as_ref())?);
        let address = |host| cable.map_or_else(free, |cable| Ok(cable.backup_listen(host)));
        let words = Words {
            net: format!("switch={}", hub.address),
            arbiter: umpire.place().to_string(),
            addresses: (0..setup.hosts).map(address).collect::<Result<_>>()?,
            folder,
            trust,
        };
        let mut logs = Vec::new();
        for host in 0..setup.hosts {
            setup.make_disk(&words.path(host, ".img"))?;
            logs.push(Log::start(&words.path(host, ".log"))?);
        }
        let wrapper = |host| cable.map(|cable| cable.wrapper(host)).unwrap_or_default();
        let waiting = (1..setup.hosts).map(|host| words.wait_on(host, &wrapper(host), &logs[host]));
        let waiting = waiting.collect::<Result<Vec<_>>>()?;
        let said = [Stdio::null(), logs[0].stdio()?];
        let first = spawn_saying_into(&words.folder, VM, &wrapper(0), said, |c| {
            c.args(["run", "--name", VM, "--backup", &words.others(0)]);
            words.say(c, 0);
            c.args(["--digest-s", &(setup.digest_ms as f64 / 1e3).to_string()]);
            setup.say_guest(c, &words.path(0, ".img"));
        })?;
        let children = [RefCell::new(first)].into_iter().chain(waiting);
        let hosts = children.zip(logs).map(|(child, log)| Host { child, log }).collect();
        Ok(Self { cable, words, hub, umpire, hosts, seats: [0, 1] })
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
    pub fn umpire(&self) -> &Umpire {
        &self.umpire
    }

    /// The host that has a part.
    pub fn seat(&self, part: usize) -> usize {
        self.seats[part]
    }

    fn at(&self, part: usize) -> &Host {
        &self.hosts[self.seats[part]]
    }

    /// What a part says of itself. One that is stopped does not answer for seconds.
    pub fn status(&self, part: usize) -> Result<Status> {
        status_of(&self.words.folder, NAMES[self.seats[part]])
    }

    /// Sends a signal.
    pub fn signal(&self, part: usize, signal: Signal) -> Result<()> {
        self.signal_host(self.seats[part], signal)
    }

    /// The same to a host, whatever it is.
    pub fn signal_host(&self, host: usize, signal: Signal) -> Result<()> {
        let child = self.hosts[host].child.borrow();
        let pid = i32::try_from(child.id()).ok().and_then(Pid::from_raw).context("no process id")?;
        kill_process(pid, signal).with_context(|| format!("cannot signal {}", NAMES[host]))
    }

    /// Tells the primary to give the VM to its backup.
    pub fn order_switchover(&self) -> Result<()> {
        let socket = self.words.path(self.seats[PRIMARY], ".sock");
        let answer = ask(&socket, Request::Switchover)?;
        ensure!(answer.get("error").is_none(), "the VM is not handed over: {answer}");
        Ok(())
    }

    /// Tells the primary how to keep the two sides one VM from now on.
    pub fn order_strategy(&self, strategy: Strategy) -> Result<()> {
        let answer = ask(&self.words.path(self.seats[PRIMARY], ".sock"), strategy.request())?;
        ensure!(answer.get("error").is_none(), "the strategy is not changed: {answer}");
        Ok(())
    }

    /// From now on a part's disks do this (`pollux_host::disk_fault`).
    pub fn set_disk_fault(&self, part: usize, fault: &str) -> Result<()> {
        std::fs::write(self.words.disk_fault(self.seats[part]), fault)
            .context("cannot say what a disk is to do")
    }

    /// From now on nobody reads a part's log.
    pub fn stall_log(&self, part: usize) -> Result<()> {
        self.at(part).log.stall().context("cannot stall a log")
    }

    /// The arbiter is gone for so long: for everybody, or for one part alone.
    pub fn lose_arbiter(&self, loss: ArbiterLoss) -> Result<JoinHandle<()>> {
        let of_part = loss.side.map(|part| self.words.arbiter_fault(self.seats[part]));
        let umpire = self.umpire.clone();
        match &of_part {
            Some(fault) => std::fs::write(fault, "").context("cannot take the arbiter away")?,
            // As good as chance, and the same for the same plan.
            None => umpire.lose(if loss.ms.is_multiple_of(2) { Way::Killed } else { Way::Stopped })?,
        }
        Ok(std::thread::Builder::new().name("arbiter-away".into()).spawn(move || {
            std::thread::sleep(Duration::from_millis(loss.ms));
            let _ = match of_part {
                Some(fault) => std::fs::remove_file(fault).map_err(anyhow::Error::from),
                None => umpire.bring_back(),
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
        self.umpire.mend_member()?;
        for host in 0..self.hosts.len() {
            if let Some(cable) = self.cable {
                cable.plug_service(host, true)?;
            }
            let _ = std::fs::remove_file(self.words.disk_fault(host));
            self.hosts[host].log.go_on();
            if self.hosts[host].child.borrow_mut().try_wait()?.is_some() {
                let wrapper = self.cable.map(|cable| cable.wrapper(host)).unwrap_or_default();
                let child = self.words.wait_on(host, &wrapper, &self.hosts[host].log)?;
                self.hosts[host].child = child;
            }
        }
        Ok(())
    }

    /// The host whose backup a live side is about to take. It tries dead ones, too, which does not count.
    pub fn joiner(&self, live: usize) -> Option<usize> {
        let join = status_of(&self.words.folder, NAMES[live]).ok()?.join?;
        let host = self.words.addresses.iter().position(|address| *address == join.backup)?;
        let is_alive = self.hosts[host].child.borrow_mut().try_wait().is_ok_and(|ended| ended.is_none());
        is_alive.then_some(host)
    }

    /// Who has which part, if the VM is protected by a backup that it has had at this instant or later; and what the live side
    /// says.
    pub fn find_seats(&mut self, since_ns: u64) -> Option<Status> {
        let status = |host: usize| status_of(&self.words.folder, NAMES[host]).ok();
        for live in 0..self.hosts.len() {
            let Some(says) = status(live).filter(|says| says.role == PARTS[PRIMARY]) else { continue };
            let backup = self.words.addresses.iter().position(|address| says.peer.as_ref() == Some(address));
            // Who was the backup before is still named for a moment.
            let is_backup = |host: &usize| {
                status(*host).is_some_and(|s| s.role == PARTS[BACKUP] && s.generation == says.generation)
            };
            if let Some(backup) = backup.filter(is_backup)
                && says.timeline.joined_ns >= since_ns
            {
                self.seats = [live, backup];
                return Some(says);
            }
        }
        None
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
