//! A VM that is measured, with its switch and its backup, each a process. It waits, which costs next to nothing, until it is
//! given a load; its strategy is changed while it runs.

use super::clients::{self, PATIENCE, Stream, connect, line};
use super::link::{Link, Shape};
use super::load::{Load, Sample};
use crate::bench::system::Processes;
use crate::processes::{spawn, status_of, wait_for};
use anyhow::{Context, Result, ensure};
use pollux_host::control::{Request, ask};
use pollux_host::status::{Status, Timeline};
use pollux_image::Image;
use pollux_store::FileArbiter;
use pollux_types::{Checkpoints, Epochs};
use std::cell::RefCell;
use std::io::Write;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};
use tempfile::TempDir;

/// The instances.
pub const PRIMARY: &str = "vm";
pub const BACKUP: &str = "backup";
/// An instance brings its status up to date ten times a second.
const STATUS_AGE: Duration = Duration::from_millis(110);
/// A backup that is no further behind has caught up.
const LAG_NS: u64 = 100_000_000;
/// The guest's port of each [`Service`].
const PORTS: [u16; 4] = [7000, 6379, 80, 5432];

#[derive(Clone, Copy)]
pub enum Service {
    Agent,
    Redis,
    Web,
    Database,
}

pub enum Guest<'a> {
    Debian(&'a Image),
    /// redis alone, from this root file system.
    Native(&'a Path),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Backup {
    None,
    Plain,
    /// Behind a [`Link`].
    Far,
    /// With its memory in a file; the same with `--warm`.
    Cold,
    Warm,
}

/// How a VM and its backup are kept one; intervals are in milliseconds.
#[derive(Clone, Copy)]
pub enum Way {
    Lockstep,
    Original(u32),
    Revised(u32),
    Checkpoints(u32),
    Journal(u32),
}

pub struct Vm {
    /// The switch, the backup, the VM.
    processes: Processes,
    folder: TempDir,
    addresses: Vec<SocketAddr>,
    backup_pid: Option<u32>,
    link: Option<Link>,
    /// Loads that it has had: the first run of each translates code and fills caches, and is not counted.
    known: Mutex<Vec<Load>>,
}

impl Vm {
    /// Starts it, and waits until it answers.
    pub fn start(guest: &Guest<'_>, backup: Backup) -> Result<Self> {
        let folder = tempfile::Builder::new().prefix("pollux-papers").tempdir()?;
        let (processes, known) = Default::default();
        let mut vm = Self { processes, folder, addresses: Vec::new(), backup_pid: None, link: None, known };
        vm.boot(guest, backup).with_context(|| vm.last_words())?;
        Ok(vm)
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn start_one<T>(
        &mut self,
        name: &str,
        words: impl FnOnce(&mut Command),
        ready: impl Fn(&Path) -> Option<T>,
    ) -> Result<T> {
        let child =
            RefCell::new(spawn(self.folder(), name, |command| words(command.current_dir(self.folder())))?);
        let found = wait_for(name, &child, || ready(self.folder()));
        self.processes.push(child.into_inner());
        found
    }

    /// What both sides are told. A host that is busy with a load is not to be taken for dead.
    fn side(&self, guest: &Guest<'_>, name: &str) -> Result<Vec<String>> {
        let mut words =
            "--net switch=unix:switch --arbiter arbiter --disk-hang-ms 60000 --trust-disks".to_owned();
        if let Guest::Debian(image) = guest {
            let copy = self.folder().join(format!("{name}.img"));
            pollux_image::fresh_disk_copy(&image.disk, &copy)?;
            // Or the guest's first flush would have all of it to write.
            std::fs::File::open(copy)?.sync_all()?;
            words += &format!(" --disk {name}.img");
        }
        Ok(words.split(' ').map(str::to_owned).collect())
    }

    fn boot(&mut self, guest: &Guest<'_>, backup: Backup) -> Result<()> {
        FileArbiter::init(&self.folder().join("arbiter"))?;
        let words = |c: &mut Command| {
            c.args(["switch", "--listen", "unix:switch", "--bound", "bound"]);
            c.args(PORTS.map(|port| format!("--forward=tcp:127.0.0.1:0-:{port}")));
        };
        self.addresses = self.start_one("switch", words, |folder| {
            let text = std::fs::read_to_string(folder.join("bound")).ok()?;
            let all: Vec<_> = text.lines().filter_map(|line| line.parse().ok()).collect();
            (all.len() == PORTS.len()).then_some(all)
        })?;
        let backup = (backup != Backup::None).then(|| self.start_backup(guest, backup)).transpose()?;
        let side = self.side(guest, PRIMARY)?;
        let whole = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.into());
        let words = |c: &mut Command| {
            c.args(["run", "--name", PRIMARY, "--console", "file=console.log", "--memory", "1G"]).args(side);
            c.args(["--failure-ms", "5000", "--stall-ms", "60000"])
                .args(backup.map(|at| format!("--backup={at}")));
            match guest {
                Guest::Debian(image) => {
                    c.arg("--kernel").arg(whole(&image.kernel)).arg("--initrd").arg(whole(&image.initrd));
                    c.args(["--append", &image.command_line]);
                }
                Guest::Native(root) => {
                    c.args(["--native", "--root"]).arg(whole(root));
                    c.args(["--", "/usr/bin/redis-server", "--protected-mode", "no", "--save", ""]);
                }
            }
        };
        self.start_one(PRIMARY, words, |folder| status_of(folder, PRIMARY).ok())?;
        // It is the last to be started.
        let redis = self.address(Service::Redis);
        self.until("redis answers", PRIMARY, |_| {
            clients::redis(redis).and_then(|mut client| client()).is_ok()
        })
        .map(drop)
    }

    fn start_backup(&mut self, guest: &Guest<'_>, kind: Backup) -> Result<SocketAddr> {
        let side = self.side(guest, BACKUP)?;
        let words = |c: &mut Command| {
            c.args(["backup", "--listen", "127.0.0.1:0", "--instance", BACKUP]).args(side);
            c.args(matches!(kind, Backup::Cold | Backup::Warm).then_some("--memory-folder=."));
            c.args((kind == Backup::Warm).then_some("--warm"));
        };
        let address =
            self.start_one(BACKUP, words, |folder| status_of(folder, BACKUP).ok()?.listen?.parse().ok())?;
        self.backup_pid = Some(status_of(self.folder(), BACKUP)?.pid);
        self.link = (kind == Backup::Far).then(|| Link::to(address)).transpose()?;
        Ok(self.link.as_ref().map_or(address, |link| link.address))
    }

    fn until(&self, what: &str, instance: &str, is_so: impl Fn(&Status) -> bool) -> Result<Status> {
        let begun = Instant::now();
        loop {
            let status = status_of(self.folder(), instance)?;
            if is_so(&status) {
                return Ok(status);
            }
            ensure!(begun.elapsed() < PATIENCE, "not within {PATIENCE:?}: {what}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn last_words(&self) -> String {
        let read =
            |name| std::fs::read_to_string(self.folder().join(format!("{name}.log"))).unwrap_or_default();
        let texts = ["console", PRIMARY, BACKUP].map(read);
        let lines = texts.iter().flat_map(|text| text.lines().skip(text.lines().count().saturating_sub(5)));
        format!("the VM said last:\n  {}\n", lines.collect::<Vec<_>>().join("\n  "))
    }

    pub fn address(&self, service: Service) -> SocketAddr {
        self.addresses[service as usize]
    }

    /// Gives the agent an order, and waits until it is ready for it.
    pub fn agent(&self, order: &str) -> Result<Stream> {
        let mut agent = connect(self.address(Service::Agent))?;
        agent.get_mut().write_all(format!("{order}\n").as_bytes())?;
        let answer = line(&mut agent)?;
        ensure!(answer == "0", "`{order}` has failed with {answer}; {}", self.last_words());
        Ok(agent)
    }

    pub fn shell(&self, command: &str) -> Result<()> {
        self.agent(&format!("sh {command}")).map(drop)
    }

    pub fn set_link(&self, shape: Shape) {
        self.link.iter().for_each(|link| link.set(shape));
    }

    pub fn set_way(&self, way: Way) -> Result<()> {
        let of = |steps, wait| NonZeroU32::new(steps).map(|steps| Epochs { steps, wait });
        let every = |ms, cold| NonZeroU32::new(ms).map(|every_ms| Checkpoints { every_ms, cold });
        let (epochs, checkpoints) = match way {
            Way::Lockstep => (None, None),
            Way::Original(steps) => (of(steps, true), None),
            Way::Revised(steps) => (of(steps, false), None),
            Way::Checkpoints(ms) => (None, every(ms, false)),
            Way::Journal(ms) => (None, every(ms, true)),
        };
        ask(&self.folder().join(format!("{PRIMARY}.sock")), Request::Strategy { epochs, checkpoints })?;
        let strategy = self.settle()?.strategy;
        self.until("the backup follows", BACKUP, |status| status.strategy == strategy).map(drop)
    }

    /// Waits until its backup has caught up, so that nothing of this load falls into the next one's time.
    pub fn settle(&self) -> Result<Status> {
        std::thread::sleep(STATUS_AGE);
        let status = self
            .until("the backup catches up", PRIMARY, |status| status.lag_ns < LAG_NS || !status.protected)?;
        ensure!(status.protected, "it has lost its backup");
        Ok(status)
    }

    /// One run of a load.
    pub fn measure(&self, load: Load, time: Duration) -> Result<Sample> {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        if !known().contains(&load) {
            known().push(load);
            self.measure(load, time)?;
        }
        self.count(|| load.run(self, time)).with_context(|| self.last_words())
    }

    /// Adds what a run has meant for the backup.
    pub fn count(&self, run: impl FnOnce() -> Result<Sample>) -> Result<Sample> {
        if self.backup_pid.is_none() {
            return run();
        }
        let (before, spent_s) = (status_of(self.folder(), PRIMARY)?, self.backup_s()?);
        let (sample, after) = (run()?, self.settle()?);
        let (sent_bytes, checkpoints) =
            (after.log_bytes.saturating_sub(before.log_bytes), after.checkpoints - before.checkpoints);
        Ok(Sample { sent_bytes, checkpoints, backup_s: self.backup_s()? - spent_s, ..sample })
    }

    fn of_backup(&self, file: &str) -> Result<String> {
        let path = PathBuf::from(format!("/proc/{}/{file}", self.backup_pid.context("it has no backup")?));
        std::fs::read_to_string(path).context("the backup is gone")
    }

    /// `utime` and `stime` of proc_pid_stat(5).
    fn backup_s(&self) -> Result<f64> {
        let stat = self.of_backup("stat")?;
        let words = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        let ticks: f64 = words.filter_map(|word| word.parse::<f64>().ok()).sum();
        Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
    }

    /// Memory of the backup's that no disk stands behind.
    pub fn backup_mib(&self) -> Result<f64> {
        let status = self.of_backup("smaps_rollup")?;
        let lines =
            status.lines().filter(|line| line.starts_with("Pss_Anon") || line.starts_with("Pss_Shmem"));
        Ok(lines.filter_map(|line| line.split_whitespace().nth(1)?.parse::<f64>().ok()).sum::<f64>() / 1024.0)
    }

    /// Kills the primary between two requests of a client. Milliseconds until its next answer, and of those: until the primary was
    /// missed, the arbiter, the rest of the log, going live, the answer.
    pub fn kill(mut self) -> Result<[f64; 6]> {
        let mut client = clients::redis(self.address(Service::Redis))?;
        client()?;
        let killed_ns = pollux_host::clock::now().0;
        self.processes.kill_last();
        client().with_context(|| self.last_words())?;
        let answered_ns = pollux_host::clock::now().0;
        let Timeline { suspected_ns, won_ns, replayed_ns, live_ns, .. } =
            self.until("the backup is live", BACKUP, |status| status.timeline.live_ns > 0)?.timeline;
        let at = [killed_ns, suspected_ns, won_ns, replayed_ns, live_ns, answered_ns];
        let ms = |from: usize, to: usize| at[to].saturating_sub(at[from]) as f64 / 1e6;
        Ok([ms(0, 5), ms(0, 1), ms(1, 2), ms(2, 3), ms(3, 4), ms(4, 5)])
    }
}
