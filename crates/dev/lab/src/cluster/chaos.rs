//! Random faults, one after another, in three hosts that run etcd, redis and PostgreSQL.
//!
//! Each fault is repaired as a machine would come back. The workloads must then be protected again without a command of
//! an operator. While only one host has a fault, they must also keep serving on the same connections.

use super::client::{Service, call_redis, connect};
use super::testbed::{Layout, Testbed, run_tool};
use super::{sleep_up_to, summarize};
use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use pollux_api::{Role, WorkloadInfo};
use pollux_demo::cluster::{LocalCluster, Signal};
use pollux_demo::processes::wait_until;
use pollux_sim::Rng;
use rustix::process::{Pid, kill_process};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const SERVICES: [Service; 2] = [Service::Redis, Service::Postgres];
const ALL_HOSTS: [usize; 3] = [0, 1, 2];
/// A longer time without responses during the fault of one host counts as an outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// A clone that was not seen within this time has finished between two queries.
const CLONE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an operator repeats a command that fails.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the cluster must ask for `pollux cluster recover` after a restore before the operator runs it.
const RECOVER_DELAY: Duration = Duration::from_secs(30);

#[derive(Args, Debug)]
pub struct ChaosArgs {
    /// Start no further fault after this time
    #[arg(long, default_value_t = 60.0)]
    minutes: f64,
    /// Inject only these faults [default: all, in a new random order each time]
    #[arg(long, value_delimiter = ',')]
    faults: Vec<Fault>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Fault {
    PowerOff,
    PowerOffAll,
    /// SIGTERM to every process of a host
    Terminate,
    TerminateAll,
    /// `pollux serve daemon --shutdown`
    ShutDown,
    ShutDownAll,
    KillReplica,
    KillDaemon,
    CrashGuest,
    /// A host loses the cluster's network, or both networks
    Partition,
    /// A host loses the clients' network
    ClientNetwork,
    FullDisk,
    /// A host returns without its workloads' directories
    LostDisk,
    /// All hosts are off, and etcd is restored from an earlier snapshot
    RestoreStore,
    /// A backup is killed, and the host of its replacement loses power during the clone
    CloneTarget,
    /// An operator's command without a fault. Other faults are sometimes combined with one too
    Command,
}

impl Fault {
    fn keeps_connections(self) -> bool {
        !matches!(
            self,
            Self::PowerOffAll | Self::TerminateAll | Self::ShutDownAll | Self::CrashGuest | Self::RestoreStore
        )
    }
}

struct Chaos<'a> {
    testbed: &'a mut Testbed,
    random: Rng,
    round: u64,
    recoveries: BTreeMap<Fault, Vec<Duration>>,
    commands: BTreeMap<String, u64>,
    manual_recoveries: u64,
    /// The `CloneTarget` rounds in which no clone was seen, so that only the backup was killed.
    missed_clones: u64,
    interruptions: Vec<String>,
}

/// Returns the results, and the interruptions that no fault justifies.
pub fn run(args: &ChaosArgs, random: Rng) -> Result<(Value, Vec<String>)> {
    // Without a store, a primary that is handing over cannot stop its guest, and waits for the whole stop timeout.
    let layout = Layout {
        hosts: 3,
        has_tmpfs: true,
        services: &SERVICES,
        flags: &["--stop-timeout=10s"],
        pause: Duration::from_millis(20),
    };
    Testbed::run(layout, |testbed| {
        let (recoveries, commands, interruptions) = Default::default();
        let mut chaos = Chaos {
            testbed,
            random,
            round: 0,
            recoveries,
            commands,
            manual_recoveries: 0,
            missed_clones: 0,
            interruptions,
        };
        let mut workloads = chaos.testbed.recover()?;
        chaos.save_snapshot()?;
        let (started, mut faults) = (Instant::now(), Vec::new());
        while started.elapsed().as_secs_f64() < args.minutes * 60.0 {
            if faults.is_empty() {
                faults = if args.faults.is_empty() { Fault::value_variants().to_vec() } else { args.faults.clone() };
            }
            let fault = faults.swap_remove(chaos.choose(faults.len()));
            chaos.round += 1;
            workloads =
                chaos.run_round(fault, &workloads).with_context(|| format!("round {}, {fault:?}", chaos.round))?;
        }
        let mut results = json!({
            "seconds": started.elapsed().as_secs(),
            "faults": chaos.round,
            "commands": chaos.commands,
            "manual_recoveries": chaos.manual_recoveries,
            "missed_clones": chaos.missed_clones,
        });
        for (fault, times) in chaos.recoveries {
            results["repair_to_protected"][format!("{fault:?}")] = summarize(times);
        }
        for client in &chaos.testbed.clients {
            let seen = client.observations()?;
            results[client.service.name()] = json!({ "responses": seen.responses, "disconnects": seen.disconnects });
        }
        Ok((results, chaos.interruptions))
    })
}

impl Chaos<'_> {
    fn choose(&mut self, count: usize) -> usize {
        self.random.below(count as u64) as usize
    }

    fn run_round(&mut self, fault: Fault, workloads: &[WorkloadInfo]) -> Result<Vec<WorkloadInfo>> {
        let index = self.choose(SERVICES.len());
        let (service, placement) = (SERVICES[index], self.testbed.placement(&workloads[index])?);
        let host = [placement[0], placement[0], placement[1], 3 - placement[0] - placement[1]][self.choose(4)];
        tracing::info!("round {}: {fault:?} of host{}; {} is on {placement:?}", self.round, host + 1, service.name());
        let disconnects = self.testbed.disconnects()?;
        let (mut keeps_connections, mut undo) = (fault.keeps_connections(), None);
        if fault == Fault::Command || fault != Fault::LostDisk && self.choose(4) == 0 {
            let restarts;
            (restarts, undo) = self.run_command(service);
            // A handover leaves the workload without a backup for a moment.
            keeps_connections &= fault == Fault::Command && !restarts;
            sleep_up_to(&mut self.random, 500);
        }
        let primaries = self.inject(fault, service, host, &placement)?;
        let is_outage = keeps_connections && !self.testbed.is_serving(OUTAGE_TIMEOUT)?;
        sleep_up_to(&mut self.random, if fault == Fault::FullDisk { 8000 } else { 4000 });
        self.repair(fault, host, is_outage)?;
        if let Some(command) = undo {
            let args: Vec<_> = command.split(' ').collect();
            let run = || Ok(self.testbed.start_daemon(0).and_then(|()| self.testbed.cluster.run(0, &args)).ok());
            wait_until(COMMAND_TIMEOUT, run).with_context(|| format!("cannot run `pollux {command}`"))?;
        }
        let (repaired_at, mut manual_recoveries) = (Instant::now(), 0);
        let workloads = self.testbed.recover_with(|testbed, error| {
            let is_due = repaired_at.elapsed() > RECOVER_DELAY;
            for (name, host) in
                primaries.iter().filter(|(name, _)| is_due && error.contains(&format!("recover {name}")))
            {
                tracing::warn!("  manual recovery: {error}");
                let args = ["cluster", "recover", name, "--yes", "--from", &LocalCluster::host_name(*host).0];
                manual_recoveries += u64::from(testbed.cluster.run(0, &args).is_ok());
            }
        })?;
        self.manual_recoveries += manual_recoveries;
        self.recoveries.entry(fault).or_default().push(repaired_at.elapsed());
        let gaps: Vec<_> = self.testbed.clients.iter().map(|client| client.take_gap()).collect();
        tracing::info!("  protected {:.1?} after the repair; gaps {gaps:.1?}", repaired_at.elapsed());
        if is_outage || keeps_connections && self.testbed.disconnects()? > disconnects {
            let what = if is_outage { "an outage" } else { "a lost connection" };
            tracing::warn!("  unexpected: {what}");
            self.interruptions.push(format!("round {}, {fault:?}: {what}", self.round));
        }
        if self.choose(8) == 0 {
            self.save_snapshot()?;
        }
        Ok(workloads)
    }

    /// Runs a random command, and does not wait for its effect. Returns whether it restarts the workload, and the command
    /// that reverses it.
    fn run_command(&mut self, service: Service) -> (bool, Option<String>) {
        let (name, host) = (service.name(), LocalCluster::host_name(self.choose(3)));
        let (command, restarts, undo) = match self.choose(8) {
            0 => (format!("switchover {name}"), false, None),
            1 => (format!("migrate {name} --to {host}"), false, None),
            2 => (format!("migrate {name} --backup --to {host}"), false, None),
            3 => (format!("cluster drain {host}"), false, Some(format!("cluster drain {host} --undo"))),
            4 => (format!("restart {name}"), true, None),
            5 => (format!("stop {name}"), true, Some(format!("start {name} --no-wait"))),
            6 => (format!("apply --name {name} --env ROUND={}", self.round), true, None),
            _ => (format!("apply --name {name} --stop-timeout {}s", 10 + self.round % 3), false, None),
        };
        let (args, via): (Vec<_>, _) = (command.split(' ').chain(["--no-wait"]).collect(), self.choose(3));
        match self.testbed.cluster.run(via, &args) {
            Ok(_) => *self.commands.entry(args[usize::from(args[0] == "cluster")].into()).or_default() += 1,
            Err(error) => tracing::info!("  {error}"),
        }
        tracing::info!("  pollux {command}");
        (restarts, undo)
    }

    /// Starts a fault. After a restore of the store, returns the host that ran each workload last.
    fn inject(
        &mut self,
        fault: Fault,
        service: Service,
        host: usize,
        placement: &[usize],
    ) -> Result<Vec<(&'static str, usize)>> {
        let coin = self.choose(2);
        let testbed = &mut *self.testbed;
        let kill_replica = |testbed: &Testbed, host| {
            testbed.replicas(service).filter(|(own, _)| *own == host).for_each(|(_, status)| kill(status.pid as i32));
        };
        match fault {
            Fault::PowerOff | Fault::LostDisk => testbed.power_off(&[host])?,
            Fault::PowerOffAll => testbed.power_off(&ALL_HOSTS)?,
            Fault::Terminate | Fault::ShutDown => shut_down(testbed, &[host], fault == Fault::ShutDown)?,
            Fault::TerminateAll | Fault::ShutDownAll => shut_down(testbed, &ALL_HOSTS, fault == Fault::ShutDownAll)?,
            Fault::KillReplica => kill_replica(testbed, placement[coin]),
            Fault::KillDaemon => {
                let is_daemon = |pid: &i32| {
                    std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|args| args.ends_with(b"serve\0daemon\0"))
                };
                testbed.cluster.processes(host).into_iter().filter(is_daemon).for_each(kill);
            }
            // Both requests fail, because the guest exits before it responds.
            Fault::CrashGuest if service == Service::Redis => {
                _ = connect(service.address()).map(|mut stream| call_redis(&mut stream, "DEBUG SEGFAULT"));
            }
            Fault::CrashGuest => {
                let script = "read pid < /data/pg/postmaster.pid; kill -KILL $pid";
                _ = testbed.cluster.run(host, &["exec", service.name(), "--", "bash", "-c", script]);
            }
            Fault::Partition => testbed.network.set_links(&[host], &[0, 1][..=coin], false)?,
            Fault::ClientNetwork => testbed.network.set_links(&[host], &[1], false)?,
            Fault::FullDisk => {
                testbed.set_disk_full(host, true)?;
                // The full host is then a candidate for the next backup.
                if coin == 0 && host != placement[0] {
                    kill_replica(testbed, placement[1]);
                }
            }
            Fault::RestoreStore => {
                testbed.network.set_links(&ALL_HOSTS, &[0, 1], false)?;
                let primary = |service: Service| {
                    let rank = |role| !matches!(role, Role::Waiting | Role::Joining);
                    let replicas = testbed.replicas(service).filter(|(_, status)| rank(status.role));
                    let newest = replicas.max_by_key(|(_, status)| (status.generation, status.role.is_primary()));
                    newest.map(|(host, _)| (service.name(), host))
                };
                let primaries = SERVICES.into_iter().filter_map(primary).collect();
                return testbed.power_off(&ALL_HOSTS).map(|()| primaries);
            }
            Fault::CloneTarget => {
                kill_replica(testbed, placement[1]);
                // A clone without its image has only a few MiB, and may end between two queries.
                match testbed.wait_for_clone(service, self.random.pick(&[0, 1, 1 << 20]), CLONE_TIMEOUT) {
                    Ok(target) => {
                        tracing::info!("  the target is host{}", target + 1);
                        testbed.power_off(&[target])?;
                    }
                    Err(_) => self.missed_clones += 1,
                }
            }
            Fault::Command => {}
        }
        Ok(Vec::new())
    }

    /// Ends a fault. `is_outage` says that the workloads have not continued on the other hosts.
    fn repair(&mut self, fault: Fault, host: usize, is_outage: bool) -> Result<()> {
        match fault {
            Fault::FullDisk => self.testbed.set_disk_full(host, false)?,
            Fault::LostDisk if !is_outage => {
                for entry in std::fs::read_dir(self.testbed.cluster.host_dir(host).join("vms"))? {
                    std::fs::remove_dir_all(entry?.path())?;
                }
            }
            Fault::RestoreStore => self.restore_snapshot()?,
            _ => {}
        }
        let mut order = ALL_HOSTS.to_vec();
        while !order.is_empty() {
            let host = order.swap_remove(self.choose(order.len()));
            self.testbed.power_on(host)?;
            // The first host has no store yet, unless that was restored. A long delay lets it act without the others.
            if !fault.keeps_connections() && fault != Fault::CrashGuest && !order.is_empty() {
                if fault == Fault::RestoreStore || order.len() == 1 {
                    ALL_HOSTS.iter().filter(|on| !order.contains(on)).for_each(|on| _ = self.testbed.start_daemon(*on));
                }
                let limit = [500, 8000][self.choose(2)];
                sleep_up_to(&mut self.random, limit);
            }
        }
        Ok(())
    }

    fn snapshot_path(&self) -> String {
        self.testbed.cluster.directory().join("snapshot").display().to_string()
    }

    fn save_snapshot(&self) -> Result<()> {
        tracing::info!("  saving a snapshot of the store");
        run_tool("etcdctl", &["--endpoints", &self.testbed.etcd.endpoint(0), "snapshot", "save", &self.snapshot_path()])
    }

    /// Restores etcd as its manual describes, and initializes the store again. No daemon runs.
    fn restore_snapshot(&mut self) -> Result<()> {
        let (token, members) = (format!("restored-{}", self.round), self.testbed.etcd.initial_cluster());
        self.testbed.etcd.set_token(&token);
        for (host, member) in members.split(',').enumerate() {
            let (name, peer) = member.split_once('=').context("cannot parse the list of members")?;
            let data = self.testbed.etcd.data_directory(host);
            std::fs::remove_dir_all(&data)?;
            let flags = format!(
                "snapshot restore {} --data-dir {} --name {name} --initial-cluster {members} \
                 --initial-cluster-token {token} --initial-advertise-peer-urls {peer}",
                self.snapshot_path(),
                data.display()
            );
            run_tool("etcdctl", &flags.split(' ').collect::<Vec<_>>())?;
        }
        ALL_HOSTS.into_iter().try_for_each(|host| self.testbed.power_on(host))?;
        ALL_HOSTS.into_iter().try_for_each(|host| self.testbed.etcd.wait_until_healthy(host))?;
        let init = ["cluster", "store", "init", &self.testbed.store_url()];
        wait_until(COMMAND_TIMEOUT, || Ok(self.testbed.cluster.run(0, &init).ok().map(drop)))
    }
}

fn kill(pid: i32) {
    _ = Pid::from_raw(pid).map(|pid| kill_process(pid, Signal::KILL));
}

/// Shuts `hosts` down at the same time. With `uses_daemon`, etcd keeps running until the host's replicas have exited.
fn shut_down(testbed: &mut Testbed, hosts: &[usize], uses_daemon: bool) -> Result<()> {
    let (cluster, started) = (&testbed.cluster, Instant::now());
    let shut_down = |host: usize| {
        if uses_daemon {
            cluster.run(host, &["serve", "daemon", "--shutdown"])?;
        }
        cluster.signal_host(host, Signal::TERM).map(drop)
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = hosts.iter().map(|host| scope.spawn(|| shut_down(*host))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().ok().context("cannot shut a host down")?)
    })?;
    tracing::info!("  shut down in {:.1?}", started.elapsed());
    testbed.power_off(hosts)
}
