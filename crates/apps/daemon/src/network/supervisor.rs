//! Starts and restarts this host's gateway process.
//!
//! Like a replica, the gateway outlives the daemon and holds a lock while it runs.

use super::ROUTE_TIMEOUT;
use super::plan::{self, API_SOCKET, PLAN_FILE, Plan};
use crate::host::config::HostDir;
use pollux_api::{Endpoint, Error, ErrorCode, GatewayStatus, HostConnections, Request};
use pollux_cluster::{HostFault, HostName, WorkloadName};
use rustix::fs::{FlockOperation, flock};
use rustix::process::{Pid, Signal, kill_process};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum time between two starts, in case the gateway cannot start.
const RESTART_INTERVAL: Duration = Duration::from_millis(500);
/// After this many consecutive status requests without a response, the gateway is reported as down; and then killed.
const MISSES_UNTIL_FAULT: u32 = 2;
const MISSES_UNTIL_KILL: u32 = 5;
/// A larger log is renamed when the gateway starts.
const MAX_LOG_BYTES: u64 = 4 << 20;

/// Requests the state of this host's gateway, which first applies a changed plan.
pub(super) fn gateway_status(dir: &HostDir) -> Result<GatewayStatus, Error> {
    let endpoint = Endpoint::new(&plan::path(dir, API_SOCKET)).with_timeout(Some(STATUS_TIMEOUT));
    endpoint.query(Request::GatewayStatus)
}

/// Requests the connections of this host's gateway. A host without a plan has none.
pub(crate) fn gateway_connections(dir: &HostDir) -> Result<HostConnections, Error> {
    if !plan::path(dir, PLAN_FILE).exists() {
        return Ok(HostConnections::default());
    }
    let endpoint = Endpoint::new(&plan::path(dir, API_SOCKET)).with_timeout(Some(2 * STATUS_TIMEOUT));
    endpoint.query(Request::GatewayConnections)
}

/// Returns the process ID of this host's gateway, if it runs.
pub(super) fn find_gateway(dir: &HostDir) -> Option<Pid> {
    let lock = File::open(plan::path(dir, "lock")).ok()?;
    // Without the lock's holder, the saved process ID may be that of another program.
    if flock(&lock, FlockOperation::NonBlockingLockExclusive).is_ok() {
        return None;
    }
    Pid::from_raw(fs::read_to_string(plan::path(dir, "pid")).ok()?.parse().ok()?)
}

/// Kills this host's gateway, if it runs.
pub fn kill_gateway(dir: &HostDir) {
    if let Some(pid) = find_gateway(dir) {
        _ = kill_process(pid, Signal::KILL);
    }
}

/// Makes this host's gateway reset its connections and exit, and kills it after five seconds. The daemon must not run, or
/// it would start another.
///
/// Fails if the gateway has not exited after five more seconds.
pub fn stop_gateway(dir: &HostDir) -> Result<(), Error> {
    for signal in [Signal::TERM, Signal::KILL] {
        let Some(pid) = find_gateway(dir) else { break };
        _ = kill_process(pid, signal);
        let started = Instant::now();
        while find_gateway(dir).is_some() && started.elapsed() < EXIT_TIMEOUT {
            std::thread::sleep(super::POLL_INTERVAL);
        }
    }
    let Some(pid) = find_gateway(dir) else { return Ok(()) };
    let message = format!("cannot stop the gateway: process {} was killed, and has not exited", pid.as_raw_pid());
    Err(Error::new(ErrorCode::Failed, message).hint("check the disk of the state directory"))
}

/// Since when the gateway has reported each host as relayed or unreachable.
#[derive(Debug, Default)]
struct MissingLinks(BTreeMap<String, Instant>);

impl MissingLinks {
    /// Removes from `status` the links that are missing for less than [`ROUTE_TIMEOUT`]. They are no fault: a gateway
    /// that starts gets its links one by one, and the first one relays for the others meanwhile.
    fn hide_recent(&mut self, status: &mut GatewayStatus, now: Instant) {
        let earlier = std::mem::take(&mut self.0);
        let unreachable = status.unreachable.iter().map(|(host, _)| host);
        for host in unreachable.chain(&status.relayed) {
            let since = earlier.get(host).copied().unwrap_or(now);
            self.0.insert(host.clone(), since);
        }
        let is_fault = |host: &String| now - self.0[host] >= ROUTE_TIMEOUT;
        status.relayed.retain(is_fault);
        status.unreachable.retain(|(host, _)| is_fault(host));
    }
}

#[derive(Debug)]
pub(super) struct Supervisor {
    dir: HostDir,
    /// The content of the plan's file.
    plan: Option<Plan>,
    child: Option<Child>,
    started_at: Option<Instant>,
    /// Whether the gateway has responded since `started_at`.
    has_responded: bool,
    status_at: Instant,
    misses: u32,
    missing_links: MissingLinks,
    pub(super) faults: Vec<HostFault>,
    /// The hosts that the gateway reaches neither directly nor through a relay.
    pub(super) unrouted: BTreeSet<HostName>,
}

impl Supervisor {
    /// Continues with the last daemon's plan, so that the gateway also runs while the store is unreachable.
    pub(super) fn new(dir: HostDir) -> Self {
        let plan = Plan::read(&dir).ok();
        Self {
            dir,
            plan,
            child: None,
            started_at: None,
            has_responded: false,
            status_at: Instant::now(),
            misses: 0,
            missing_links: MissingLinks::default(),
            faults: Vec::new(),
            unrouted: BTreeSet::new(),
        }
    }

    /// Writes or removes the plan's file.
    pub(super) fn set_plan(&mut self, plan: Option<Plan>) -> io::Result<()> {
        let path = plan::path(&self.dir, PLAN_FILE);
        match &plan {
            _ if plan == self.plan => return Ok(()),
            Some(plan) => {
                DirBuilder::new().recursive(true).mode(0o700).create(plan::path(&self.dir, ""))?;
                pollux_fs::replace(&path, 0o600, &serde_json::to_vec(plan)?)?;
            }
            None => fs::remove_file(path)?,
        }
        self.plan = plan;
        self.status_at = Instant::now();
        Ok(())
    }

    /// Starts the gateway if it is needed and does not run, and updates the faults.
    pub(super) fn poll(&mut self) -> io::Result<()> {
        self.child.take_if(|child| !matches!(child.try_wait(), Ok(None)));
        if self.plan.is_none() {
            self.faults.clear();
            self.unrouted.clear();
            return Ok(());
        }
        let lock = plan::path(&self.dir, "lock");
        // A gateway that runs is also supervised on a read-only file system.
        let file = File::open(&lock).or_else(|_| File::options().create(true).append(true).mode(0o600).open(&lock))?;
        let is_running = flock(&file, FlockOperation::NonBlockingLockExclusive).is_err();
        if is_running && Instant::now() >= self.status_at {
            self.check_status();
        } else if !is_running && self.started_at.is_none_or(|at| at.elapsed() >= RESTART_INTERVAL) {
            self.record_miss("it has exited");
            self.start(file)?;
        }
        Ok(())
    }

    fn start(&mut self, lock: File) -> io::Result<()> {
        let log = plan::path(&self.dir, "log");
        if log.metadata().is_ok_and(|metadata| metadata.len() > MAX_LOG_BYTES) {
            fs::rename(&log, log.with_extension("1"))?;
        }
        self.started_at = Some(Instant::now());
        self.has_responded = false;
        self.missing_links = MissingLinks::default();
        self.status_at = Instant::now() + STATUS_INTERVAL;
        // The binary may have been replaced by an upgrade; this path still names the running build.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").args(["serve", "gateway", "--host-dir"]).arg(self.dir.path()).process_group(0);
        // With fixed settings, glibc maps each TCP buffer anew instead of clearing heap memory, so that an idle
        // connection's buffers are not resident (mallopt(3)).
        command.env("MALLOC_MMAP_THRESHOLD_", "131072").env("MALLOC_MMAP_MAX_", "131072");
        let log = File::options().create(true).append(true).mode(0o600).open(log)?;
        let child = self.child.insert(command.stdin(lock).stdout(Stdio::null()).stderr(log).spawn()?);
        tracing::info!(pid = child.id(), "started the gateway");
        fs::write(plan::path(&self.dir, "pid"), child.id().to_string())
    }

    fn record_miss(&mut self, cause: &str) {
        self.misses += 1;
        if self.misses > MISSES_UNTIL_FAULT {
            let hint = format!("see {}", plan::path(&self.dir, "log").display());
            self.faults = vec![HostFault::new(None, format!("the gateway is down: {cause}"), hint)];
            self.set_routed(&[]);
        }
    }

    fn set_routed(&mut self, routed: &[String]) {
        let peers = self.plan.iter().flat_map(|plan| plan.peers.keys());
        self.unrouted = peers.filter(|host| !routed.contains(host)).cloned().map(HostName).collect();
    }

    fn is_starting(&self) -> bool {
        !self.has_responded && self.started_at.is_some_and(|at| at.elapsed() < ROUTE_TIMEOUT)
    }

    fn check_status(&mut self) {
        let status = gateway_status(&self.dir);
        self.status_at = Instant::now() + STATUS_INTERVAL;
        match status {
            Ok(mut status) => {
                self.has_responded = true;
                self.misses = 0;
                self.set_routed(&[&status.links[..], &status.relayed].concat());
                self.missing_links.hide_recent(&mut status, Instant::now());
                self.faults = faults_of(status);
            }
            // Each change of the plan causes a request, so their number says little about a gateway that is starting.
            Err(_) if self.is_starting() => {}
            Err(error) => self.record_miss(&error.message),
        }
        if self.misses >= MISSES_UNTIL_KILL {
            tracing::warn!("the gateway does not respond; killing it");
            kill_gateway(&self.dir);
            self.misses = 0;
        }
    }
}

const FIREWALL_HINT: &str = "allow TCP between the hosts at their daemons' port, which `pollux cluster hosts` shows";
/// The hint of a port that cannot be published.
const PORT_HINT: &str = "stop the program that has the port, or publish another; hosts on one machine need \
    --publish-address, and ports without an IP address";

pub(super) fn faults_of(status: GatewayStatus) -> Vec<HostFault> {
    let mut faults = Vec::new();
    for (name, cause) in status.unpublished {
        let workload = Some(WorkloadName(name));
        faults.push(HostFault {
            workload,
            cause,
            hint: PORT_HINT.into(),
            is_port_unpublished: true,
            unreachable_host: None,
        });
    }
    for (host, cause) in status.unreachable {
        let cause = format!("cannot connect to the gateway of {host}: {cause}");
        faults.push(HostFault::new(None, cause, FIREWALL_HINT.into()));
    }
    for host in status.relayed {
        let cause = format!("the gateway has no link to {host}, and reaches it through another host");
        faults.push(HostFault::new(None, cause, FIREWALL_HINT.into()));
    }
    if status.connections >= pollux_gateway::connection_share(status.max_connections, status.connections) {
        let cause = format!("the gateway is near its limit of {} connections", status.max_connections);
        let hint = "spread the clients over the hosts, or raise the daemon's limit of open files".into();
        faults.push(HostFault::new(None, cause, hint));
    }
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_is_not_down_while_it_starts() {
        let directory = tempfile::tempdir().unwrap();
        let mut supervisor = Supervisor::new(HostDir(directory.path().into()));
        let mut count_faults = |started_at: Instant| {
            supervisor.started_at = Some(started_at);
            for _ in 0..=MISSES_UNTIL_FAULT {
                supervisor.check_status();
            }
            supervisor.faults.len()
        };
        // A start in the future is recent however slowly this test runs.
        assert_eq!(count_faults(Instant::now() + Duration::from_secs(3600)), 0);
        assert_eq!(count_faults(Instant::now() - ROUTE_TIMEOUT), 1);
    }

    #[test]
    fn missing_link_is_a_fault_only_when_it_lasts() {
        let linked = GatewayStatus { max_connections: 1, ..GatewayStatus::default() };
        let relayed = GatewayStatus { relayed: vec!["host1".into()], ..linked.clone() };
        let unreachable = GatewayStatus { unreachable: vec![("host1".into(), "refused".into())], ..linked.clone() };
        let start = Instant::now();
        let mut links = MissingLinks::default();
        let mut count_faults = |status: &GatewayStatus, elapsed: Duration| {
            let mut status = status.clone();
            links.hide_recent(&mut status, start + elapsed);
            faults_of(status).len()
        };
        assert_eq!(count_faults(&relayed, Duration::ZERO), 0);
        assert_eq!(count_faults(&unreachable, ROUTE_TIMEOUT / 2), 0);
        assert_eq!(count_faults(&relayed, ROUTE_TIMEOUT), 1);
        assert_eq!(count_faults(&unreachable, ROUTE_TIMEOUT), 1);
        assert_eq!(count_faults(&linked, ROUTE_TIMEOUT * 2), 0);
        assert_eq!(count_faults(&relayed, ROUTE_TIMEOUT * 3), 0);
    }
}
