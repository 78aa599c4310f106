//! A Debian VM with services, or a native redis, under measurement. The guest idles at negligible cost between loads,
//! and its replication strategy can change while it runs.

use super::clients::{self, Client, Stream, TIMEOUT, connect, read_line};
use super::load::{Load, Sample};
use super::workload::{self, Side, Workload};
use crate::process::kill;
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Strategy, StrategyKind};
use pollux_api::{Interval, Latency, ReplicaStatus, Role, Timeline};
use pollux_image::Image;
use pollux_testbed::{HostNetwork, free_address, wait_until};
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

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
    /// Redis as a native workload.
    Native {
        root: &'a Path,
        cpus: u32,
    },
    /// A native workload whose shell script serves on the port of Redis, with a volume at `/data`.
    Server {
        root: &'a Path,
        script: &'a str,
        client: fn(SocketAddr) -> Result<Client>,
    },
    /// `busy.c`, compiled statically, on the port of Redis.
    Busy {
        program: &'a Path,
        cpus: u32,
    },
}

pub enum BackupKind {
    None,
    Local,
    /// Each replica has a network namespace, so that their link can be slow. The caller must be in the hub.
    Remote(Arc<HostNetwork>),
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

impl StrategyChoice {
    fn strategy(self) -> Strategy {
        let epochs = |kind, length| Strategy { kind, epoch_length: Some(length), checkpoint_interval: None };
        let checkpoints = |kind, ms: u32| Strategy {
            kind,
            epoch_length: None,
            checkpoint_interval: Some(Interval::millis(ms.into())),
        };
        match self {
            Self::Lockstep => Strategy::default(),
            Self::EpochOriginal(length) => epochs(StrategyKind::EpochOriginal, length),
            Self::EpochRevised(length) => epochs(StrategyKind::Epoch, length),
            Self::Checkpoints(ms) => checkpoints(StrategyKind::Checkpoint, ms),
            Self::Journal(ms) => checkpoints(StrategyKind::Journal, ms),
            Self::Remus(ms) => checkpoints(StrategyKind::Remus, ms),
        }
    }
}

/// Returns the median and the 99th percentile in milliseconds.
pub fn percentiles_ms(latency: Latency) -> [f64; 2] {
    [latency.p50_ns, latency.p99_ns].map(|ns| ns as f64 / 1e6)
}

pub struct Vm {
    pub workload: Workload,
    /// The address of each [`Service`].
    addresses: Vec<SocketAddr>,
    /// Loads that have already run. The first run of each translates code and fills caches, and is not
    /// counted.
    warmed_up: Mutex<Vec<Load>>,
}

impl Vm {
    /// Starts the VM and waits until redis responds.
    pub fn start(guest: &Guest<'_>, backup: BackupKind) -> Result<Self> {
        let mut args = vec!["--memory=1G".to_owned()];
        let mut host_ports = Vec::new();
        for guest_port in PORTS {
            let host_port = free_address()?.parse::<SocketAddr>()?.port();
            args.push(format!("--publish={host_port}:{guest_port}"));
            host_ports.push(host_port);
        }
        let is_protected = !matches!(backup, BackupKind::None);
        let mut network = None;
        match backup {
            BackupKind::None | BackupKind::Local => {}
            BackupKind::Remote(hosts) => network = Some(hosts),
            BackupKind::Journal => args.push("--strategy=journal".into()),
        }
        match guest {
            Guest::Debian(image) => args.extend(super::image_args(image)),
            Guest::Busy { program, cpus } => {
                args.extend((*cpus > 1).then(|| format!("--parallel-threads={cpus}")));
                args.extend(["--".into(), program.display().to_string(), PORTS[Service::Redis as usize].to_string()]);
            }
            Guest::Server { root, script, .. } => {
                args.extend([format!("--rootfs={}", root.display()), "--volume=data:/data".into()]);
                args.extend(["--", "/bin/sh", "-c", script].map(String::from));
            }
            Guest::Native { root, cpus } => {
                args.extend((*cpus > 1).then(|| format!("--parallel-threads={cpus}")));
                args.push(format!("--rootfs={}", root.display()));
                args.extend(["--", "/usr/bin/redis-server", "--protected-mode", "no", "--save", ""].map(String::from));
            }
        }
        let workload = Workload::start(workload::layout(network)?, is_protected, &args)?;
        let addresses = host_ports.into_iter().map(|port| workload.published(port)).collect();
        let vm = Self { workload, addresses, warmed_up: Mutex::default() };
        // Redis is the last service to start.
        let redis = vm.address(Service::Redis);
        let open = if let Guest::Server { client, .. } = guest { *client } else { clients::redis };
        vm.wait_for_status("the service responds", Side::Primary, |_| {
            open(redis).and_then(|mut client| client()).is_ok()
        })?;
        Ok(vm)
    }

    fn wait_for_status(
        &self,
        description: &str,
        side: Side,
        predicate: impl Fn(&ReplicaStatus) -> bool,
    ) -> Result<ReplicaStatus> {
        wait_until(TIMEOUT, || Ok(Some(self.workload.status(side)?).filter(&predicate)))
            .with_context(|| format!("failed while waiting until {description}; {}", self.workload.log_tails()))
    }

    pub fn address(&self, service: Service) -> SocketAddr {
        self.addresses[service as usize]
    }

    /// Sends a request to the guest agent and waits for its acknowledgement.
    pub fn send_to_agent(&self, request: &str) -> Result<Stream> {
        let mut agent = connect(self.address(Service::Agent))?;
        agent.get_mut().write_all(format!("{request}\n").as_bytes())?;
        let response = read_line(&mut agent)?;
        ensure!(response == "0", "`{request}` failed with status {response}; {}", self.workload.log_tails());
        Ok(agent)
    }

    pub fn run_shell(&self, command: &str) -> Result<()> {
        self.send_to_agent(&format!("sh {command}")).map(drop)
    }

    pub fn set_strategy(&self, choice: StrategyChoice) -> Result<()> {
        let strategy = choice.strategy();
        let kind = clap::ValueEnum::to_possible_value(&strategy.kind).context("the strategy has no name")?;
        let mut flags = vec![format!("--strategy={}", kind.get_name())];
        if let Some(length) = strategy.epoch_length {
            flags.push(format!("--epoch-length={length}"));
        }
        if let Some(interval) = strategy.checkpoint_interval {
            flags.push(format!("--checkpoint-interval={interval}"));
        }
        self.workload.protect(&flags)?;
        self.wait_until_caught_up()?;
        self.wait_for_status("the backup uses the new strategy", Side::Backup, |status| status.strategy == strategy)?;
        Ok(())
    }

    /// Waits until the backup has caught up, so that one load does not affect the next.
    pub fn wait_until_caught_up(&self) -> Result<ReplicaStatus> {
        std::thread::sleep(MAX_STATUS_AGE);
        let status = self.wait_for_status("the backup catches up", Side::Primary, |status| {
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
        self.with_backup_stats(|| load.run(self, duration)).with_context(|| self.workload.log_tails())
    }

    /// Calls `run` and adds the backup's traffic, checkpoints and CPU time to the sample.
    pub fn with_backup_stats(&self, run: impl FnOnce() -> Result<Sample>) -> Result<Sample> {
        if !self.workload.is_protected() {
            return run();
        }
        let before = self.workload.status(Side::Primary)?;
        let cpu_s_before = self.backup_cpu_seconds()?;
        let mut sample = run()?;
        let after = self.wait_until_caught_up()?;
        ensure!(after.generation == before.generation, "the VM has lost a backup during the load");
        sample.sent_bytes = after.log.sent_bytes.saturating_sub(before.log.sent_bytes);
        sample.checkpoints = after.checkpoints.count - before.checkpoints.count;
        sample.backup_cpu_s = self.backup_cpu_seconds()? - cpu_s_before;
        Ok(sample)
    }

    fn read_backup_proc(&self, file: &str) -> Result<String> {
        let pid = self.workload.status(Side::Backup)?.pid;
        std::fs::read_to_string(format!("/proc/{pid}/{file}")).context("the backup has exited")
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
    pub fn measure_failover(self) -> Result<[f64; 6]> {
        let mut client = clients::redis(self.address(Service::Redis))?;
        client()?;
        let pid = self.workload.status(Side::Primary)?.pid;
        let killed_ns = pollux_io::clock::now().0;
        kill(pid)?;
        client().with_context(|| self.workload.log_tails())?;
        let replied_ns = pollux_io::clock::now().0;
        let Timeline { suspected_ns, won_ns, replayed_ns, live_ns, .. } = self
            .wait_for_status("the backup has taken over", Side::Backup, |status| status.timeline.live_ns > 0)?
            .timeline;
        let timestamps = [killed_ns, suspected_ns, won_ns, replayed_ns, live_ns, replied_ns];
        let ms = |from: usize, to: usize| timestamps[to].saturating_sub(timestamps[from]) as f64 / 1e6;
        Ok([ms(0, 5), ms(0, 1), ms(1, 2), ms(2, 3), ms(3, 4), ms(4, 5)])
    }
}
