//! A VM under measurement, with its virtual switch and its backup as separate processes. The VM idles at negligible
//! cost between loads, and its replication strategy can change while it runs.

use super::clients::{self, Stream, TIMEOUT, connect, read_line};
use super::link::{Link, LinkShape};
use super::load::{Load, Sample};
use crate::bench::system::Processes;
use crate::pair::{self, LOOPBACK, Launcher, StartAs};
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Machine, Native, Strategy, StrategyKind, VmSpec};
use pollux_api::{ByteSize, Endpoint, Interval, Latency, ReplicaRequest, ReplicaStatus, Role, Spec, Timeline, paths};
use pollux_demo::processes::{command, spawn, status_of, wait_until, wait_until_ready};
use pollux_image::Image;
use std::cell::RefCell;
use std::io::Write;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tempfile::TempDir;

/// Instance names.
pub const PRIMARY: &str = "vm";
pub const BACKUP: &str = "backup";
/// A replica updates its status ten times per second, so a status is at most this old.
const MAX_STATUS_AGE: Duration = Duration::from_millis(110);
/// A backup with less lag than this has caught up.
const CAUGHT_UP_LAG_NS: u64 = 100_000_000;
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
    /// Redis as a native workload, from this root file system.
    Native(&'a Path),
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum BackupKind {
    None,
    Local,
    /// A backup behind an emulated [`Link`].
    Remote,
    /// A backup with the journal strategy and file-backed memory.
    Journal,
}

/// A replication strategy, with its epoch length in instructions or its checkpoint interval in milliseconds.
#[derive(Clone, Copy)]
pub enum StrategyChoice {
    Lockstep,
    EpochOriginal(u32),
    EpochRevised(u32),
    Checkpoints(u32),
    Journal(u32),
    Remus(u32),
}

/// Returns the median and the 99th percentile in milliseconds.
pub fn percentiles_ms(latency: Latency) -> [f64; 2] {
    [latency.p50_ns, latency.p99_ns].map(|ns| ns as f64 / 1e6)
}

pub struct Vm {
    /// The switch and the primary.
    processes: Processes,
    backup_process: Processes,
    launcher: Launcher,
    directory: TempDir,
    addresses: Vec<SocketAddr>,
    link: Option<Link>,
    /// Loads that have already run. The first run of each translates code and fills caches, and is not
    /// counted.
    warmed_up: Mutex<Vec<Load>>,
}

impl Vm {
    /// Starts the VM and waits until redis responds.
    pub fn start(guest: &Guest<'_>, backup: BackupKind) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("pollux-papers").tempdir()?;
        let (launcher, (processes, backup_process, warmed_up)) =
            (Launcher::with_own_store(directory.path())?, Default::default());
        let (addresses, link) = (Vec::new(), None);
        let mut vm = Self { processes, backup_process, launcher, directory, addresses, link, warmed_up };
        vm.boot(guest, backup).with_context(|| vm.log_tails())?;
        Ok(vm)
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Returns the specification of the replica `instance`. Also creates its disk.
    fn spec(&self, guest: &Guest<'_>, instance: &str, backup: BackupKind) -> Result<Spec> {
        let path = |name: &str| self.directory().join(name);
        let machine = match guest {
            Guest::Debian(image) => {
                let disks = vec![pair::copy_disk(&image.disk, path(&format!("{instance}.img")))?];
                Machine::Riscv(VmSpec {
                    disks,
                    ..pair::linux_config(&image.kernel, Some(&image.initrd), &image.command_line)?
                })
            }
            Guest::Native(root) => {
                let command = ["/usr/bin/redis-server", "--protected-mode", "no", "--save", ""].map(Into::into);
                let rootfs = Some(std::path::absolute(root)?);
                Machine::Native(Native { rootfs, command: command.into(), ..Native::default() })
            }
        };
        let console = path(&format!("{instance}-console.log"));
        let mut spec = pair::spec(PRIMARY, ByteSize(1 << 30), machine, "unix:net", console);
        // A host that is busy with a load must not count as failed.
        let (protection, minute) = (&mut spec.protection, Interval::millis(60_000));
        protection.failure_timeout = Interval::millis(5000);
        (protection.stall_timeout, protection.disk_timeout) = (Some(minute), minute);
        if backup == BackupKind::Journal {
            protection.strategy = StrategyKind::Journal;
        }
        Ok(spec)
    }

    fn boot(&mut self, guest: &Guest<'_>, backup: BackupKind) -> Result<()> {
        let switch = RefCell::new(spawn(self.directory(), "switch", |c| {
            c.current_dir(self.directory()).args(["serve", "switch", "--listen", "unix:net"]);
            c.args(PORTS.map(|port| format!("--publish=127.0.0.1:0:{port}")));
        })?);
        let endpoint = Endpoint::new(&paths::socket(self.directory(), "net", paths::SWITCH_EXTENSION));
        self.addresses = wait_until_ready("the switch", &switch, || endpoint.switch_status().ok())?.published;
        self.processes.push(switch.into_inner());
        let role = if backup == BackupKind::None { StartAs::Unprotected } else { StartAs::Primary };
        let (command, spec) = (command(self.directory(), PRIMARY, &[])?, self.spec(guest, PRIMARY, backup)?);
        self.processes.push(self.launcher.start(command, PRIMARY, &spec, role)?);
        if backup != BackupKind::None {
            self.protect(guest, backup)?;
        }
        // Redis is the last service to start.
        let redis = self.address(Service::Redis);
        self.wait_for_status("redis responds", PRIMARY, |_| {
            clients::redis(redis).and_then(|mut client| client()).is_ok()
        })
        .map(drop)
    }

    /// Starts a backup, and returns the primary's status once the initial sync is complete.
    pub fn protect(&mut self, guest: &Guest<'_>, kind: BackupKind) -> Result<ReplicaStatus> {
        let (command, spec) = (command(self.directory(), BACKUP, &[])?, self.spec(guest, BACKUP, kind)?);
        self.backup_process.push(self.launcher.start(command, BACKUP, &spec, StartAs::Backup(LOOPBACK))?);
        let address = self.launcher.listen_address(BACKUP)?.parse()?;
        self.link = (kind == BackupKind::Remote).then(|| Link::relay_to(address)).transpose()?;
        self.launcher.add_backup(PRIMARY, &self.link.as_ref().map_or(address, |link| link.address).to_string())
    }

    /// Detaches and kills the backup. Its disk image is kept for the next backup.
    pub fn unprotect(&mut self) -> Result<()> {
        self.launcher.replica(PRIMARY).call(ReplicaRequest::Unprotect)?;
        self.wait_for_status("the backup is detached", PRIMARY, |status| status.role == Role::Unprotected)?;
        self.backup_process.kill_last();
        Ok(())
    }

    fn wait_for_status(
        &self,
        description: &str,
        instance: &str,
        predicate: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<ReplicaStatus> {
        wait_until(TIMEOUT, || Ok(Some(status_of(self.directory(), instance)?).filter(&predicate)))
            .with_context(|| format!("failed while waiting until {description}"))
    }

    fn log_tails(&self) -> String {
        let read = |name| std::fs::read_to_string(self.directory().join(format!("{name}.log"))).unwrap_or_default();
        let texts = ["vm-console", PRIMARY, BACKUP].map(read);
        let lines = texts.iter().flat_map(|text| text.lines().skip(text.lines().count().saturating_sub(5)));
        format!("last log lines:\n  {}\n", lines.collect::<Vec<_>>().join("\n  "))
    }

    pub fn address(&self, service: Service) -> SocketAddr {
        self.addresses[service as usize]
    }

    /// Sends a request to the guest agent and waits for its acknowledgement.
    pub fn send_to_agent(&self, request: &str) -> Result<Stream> {
        let mut agent = connect(self.address(Service::Agent))?;
        agent.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let response = read_line(&mut agent)?;
        ensure!(response == "0", "`{request}` failed with status {response}; {}", self.log_tails());
        Ok(agent)
    }

    pub fn run_shell(&self, command: &str) -> Result<()> {
        self.send_to_agent(&format!("sh {command}")).map(drop)
    }

    pub fn set_link(&self, shape: LinkShape) {
        self.link.iter().for_each(|link| link.set_shape(shape));
    }

    pub fn set_strategy(&self, choice: StrategyChoice) -> Result<()> {
        let (kind, epoch_length, ms) = match choice {
            StrategyChoice::Lockstep => (StrategyKind::Lockstep, None, None),
            StrategyChoice::EpochOriginal(epoch_length_steps) => {
                (StrategyKind::EpochOriginal, Some(epoch_length_steps), None)
            }
            StrategyChoice::EpochRevised(epoch_length_steps) => (StrategyKind::Epoch, Some(epoch_length_steps), None),
            StrategyChoice::Checkpoints(ms) => (StrategyKind::Checkpoint, None, Some(ms)),
            StrategyChoice::Journal(ms) => (StrategyKind::Journal, None, Some(ms)),
            StrategyChoice::Remus(ms) => (StrategyKind::Remus, None, Some(ms)),
        };
        let checkpoint_interval = ms.map(|ms| Interval::millis(ms.into()));
        let strategy = Strategy { kind, epoch_length, checkpoint_interval };
        self.launcher.replica(PRIMARY).call(ReplicaRequest::SetStrategy { strategy })?;
        self.wait_until_caught_up()?;
        self.wait_for_status("the backup uses the new strategy", BACKUP, |status| status.strategy == strategy).map(drop)
    }

    /// Waits until the backup has caught up, so that one load does not affect the next.
    pub fn wait_until_caught_up(&self) -> Result<ReplicaStatus> {
        std::thread::sleep(MAX_STATUS_AGE);
        let status = self.wait_for_status("the backup catches up", PRIMARY, |status| {
            status.log.lag_ns < CAUGHT_UP_LAG_NS || status.role != Role::Primary
        })?;
        ensure!(status.role == Role::Primary, "the VM lost its backup");
        Ok(status)
    }

    /// Runs a load once, after a warm-up run if it is new.
    pub fn measure(&self, load: Load, duration: Duration) -> Result<Sample> {
        let warmed_up = || self.warmed_up.lock().unwrap_or_else(PoisonError::into_inner);
        if !warmed_up().contains(&load) {
            warmed_up().push(load);
            self.measure(load, duration)?;
        }
        self.with_backup_stats(|| load.run(self, duration)).with_context(|| self.log_tails())
    }

    /// Calls `run` and adds the backup's traffic, checkpoints and CPU time to the sample.
    pub fn with_backup_stats(&self, run: impl FnOnce() -> Result<Sample>) -> Result<Sample> {
        if self.backup_process.pids().is_empty() {
            return run();
        }
        let (before, cpu_s_before) = (status_of(self.directory(), PRIMARY)?, self.backup_cpu_seconds()?);
        let (sample, after) = (run()?, self.wait_until_caught_up()?);
        let (sent_bytes, checkpoints) = (
            after.log.sent_bytes.saturating_sub(before.log.sent_bytes),
            after.checkpoints.count - before.checkpoints.count,
        );
        Ok(Sample { sent_bytes, checkpoints, backup_cpu_s: self.backup_cpu_seconds()? - cpu_s_before, ..sample })
    }

    fn read_backup_proc(&self, file: &str) -> Result<String> {
        let pid = self.backup_process.pids().pop().context("the VM has no backup")?;
        let path = PathBuf::from(format!("/proc/{}/{file}", pid.as_raw_nonzero()));
        std::fs::read_to_string(path).context("the backup has exited")
    }

    /// Returns the sum of `utime` and `stime` from proc_pid_stat(5), in seconds.
    fn backup_cpu_seconds(&self) -> Result<f64> {
        let stat = self.read_backup_proc("stat")?;
        let fields = stat.rsplit(')').next().unwrap_or_default().split_whitespace().skip(11).take(2);
        let ticks: f64 = fields.filter_map(|word| word.parse::<f64>().ok()).sum();
        Ok(ticks / rustix::param::clock_ticks_per_second() as f64)
    }

    /// Returns the backup's anonymous and shared memory (PSS) in MiB.
    pub fn backup_memory_mib(&self) -> Result<f64> {
        let status = self.read_backup_proc("smaps_rollup")?;
        let lines = status.lines().filter(|line| line.starts_with("Pss_Anon") || line.starts_with("Pss_Shmem"));
        Ok(lines.filter_map(|line| line.split_whitespace().nth(1)?.parse::<f64>().ok()).sum::<f64>() / 1024.0)
    }

    /// Kills the primary between two client requests. Returns the milliseconds until the next response, followed by the
    /// parts of that time: failure detection, primary election, log replay, takeover and reply.
    pub fn measure_failover(mut self) -> Result<[f64; 6]> {
        let mut client = clients::redis(self.address(Service::Redis))?;
        client()?;
        let killed_ns = pollux_io::clock::now().0;
        self.processes.kill_last();
        client().with_context(|| self.log_tails())?;
        let replied_ns = pollux_io::clock::now().0;
        let Timeline { suspected_ns, won_ns, replayed_ns, live_ns, .. } =
            self.wait_for_status("the backup has taken over", BACKUP, |status| status.timeline.live_ns > 0)?.timeline;
        let timestamps = [killed_ns, suspected_ns, won_ns, replayed_ns, live_ns, replied_ns];
        let ms = |from: usize, to: usize| timestamps[to].saturating_sub(timestamps[from]) as f64 / 1e6;
        Ok([ms(0, 5), ms(0, 1), ms(1, 2), ms(2, 3), ms(3, 4), ms(4, 5)])
    }
}
