//! The processes of Pollux in the pods of a `ProtectedSet`. See docs/internals/kubernetes.md.
//!
//! The pods of one set are the hosts of a small cluster with one workload. The first process of a pod, the *agent*, runs
//! in the user's container, where kubelet has provided the image, the environment and the mounts. It starts the daemon,
//! and does what an administrator would do with the `pollux` command.
//!
//! ```text
//!  set, daemon, replica ──► Observation ─┬─► planner ──► Step ──► steps
//!                                        └─► status ──► SetStatus ──► report
//! ```
//!
//! Invariant: a failover needs no agent. The replicas decide it with the store alone.
//!
//! | Module | Job |
//! |---|---|
//! | `observation` | what the agent knows at one moment |
//! | `planner`, `status` | decide the next step and the set's status, without I/O |
//! | `steps`, `report` | carry out the step, and write the status and the Events |
//! | `template`, `container`, `image` | turn the pod's containers into the workload's specification |
//! | `transfer`, `claims` | copy the data from and to the claims of a plain workload |
//! | `host`, `termination` | make the pod a member, run the daemon, and move or stop the replica at the end |
//! | `probes`, `logs`, `mounts` | what kubelet does for a container, for the guest of a local primary |
//! | `http` | `/ready` and `/metrics` |
//! | `runner` | gets the library OS of a workload that is older than this pod |
//! | `set` | a current copy of the `ProtectedSet` |
#![forbid(unsafe_code)]

mod claims;
mod container;
mod host;
mod http;
mod image;
mod logs;
mod mounts;
mod observation;
mod planner;
mod probes;
mod report;
mod runner;
mod set;
mod status;
mod steps;
mod template;
mod termination;
#[cfg(test)]
mod testing;
mod transfer;

pub use claims::serve_claims;
pub use container::record_container;
pub use image::init_pod;

use anyhow::{Context, Result};
use observation::Observation;
use planner::Planner;
use pollux_api::{DaemonClient, Error, HostName, ReplicaStatus, WorkloadClient, paths};
use pollux_daemon::{HostDir, RecordKey};
use pollux_kubernetes::pod::{self, PodConfig};
use pollux_replica::{ErrorExt, error_line};
use pollux_store::kubernetes::{ApiClient, KubernetesUrl};
use status::WriterElection;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// How often the agent looks at the workload.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the local replica may take to respond.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);

/// What the agent's threads share. No thread holds two of its locks.
struct Pod {
    config: PodConfig,
    /// The container's command and arguments.
    args: Vec<String>,
    /// The pod's name, which is its name as a host.
    name: HostName,
    ip: Ipv4Addr,
    node: String,
    store: KubernetesUrl,
    api: ApiClient,
    dir: HostDir,
    daemon: DaemonClient,
    set: Mutex<Option<set::ProtectedSet>>,
    /// The addresses of the other pods, as of the last observation.
    peers: Mutex<Vec<IpAddr>>,
    /// By container.
    probe_results: Mutex<BTreeMap<String, probes::ProbeResult>>,
    /// Why this pod cannot take a replica, if it cannot.
    unready_cause: Mutex<Option<String>>,
    is_terminating: AtomicBool,
    /// Set once the daemon must not be started again.
    has_stopped_daemon: AtomicBool,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn variable(name: &str) -> Result<String> {
    let hint = "this command runs only in a ProtectedSet";
    std::env::var(name)
        .map_err(|error| Error::from_chain(&error).context(format!("cannot read {name}")).hint(hint).into())
}

fn read_config() -> Result<PodConfig> {
    let json = variable(pod::CONFIG_VARIABLE)?;
    serde_json::from_str(&json).with_context(|| format!("cannot parse {}", pod::CONFIG_VARIABLE))
}

fn read_pod_ip() -> Result<Ipv4Addr> {
    variable(pod::POD_IP_VARIABLE)?.parse().context("cannot use the pod's address: Pollux needs IPv4")
}

fn read_record_key() -> Result<RecordKey> {
    let path = Path::new(pod::CREDENTIALS_DIR).join(pod::RECORD_KEY_FILE);
    let context = || format!("cannot read 32 bytes from {}", path.display());
    let bytes = std::fs::read(&path).with_context(context)?;
    Ok(RecordKey(bytes[..].try_into().with_context(context)?))
}

/// Returns the container that a command means if it names none: in a pod of a `ProtectedSet` the first one, as for
/// `kubectl exec`, and elsewhere `None`.
#[must_use]
pub fn default_container() -> Option<String> {
    Some(read_config().ok()?.containers.first()?.name.clone())
}

impl Pod {
    fn from_environment(args: Vec<String>, dir: HostDir) -> Result<Self> {
        let config = read_config()?;
        let api_ip: IpAddr = variable("KUBERNETES_SERVICE_HOST")?.parse().context("cannot find the API server")?;
        let api_port = variable("KUBERNETES_SERVICE_PORT")?.parse().context("cannot find the API server")?;
        let store = KubernetesUrl {
            server: SocketAddr::new(api_ip, api_port).to_string(),
            namespace: variable(pod::NAMESPACE_VARIABLE)?,
            name: config.spec.name.clone(),
            credentials: pod::CREDENTIALS_DIR.into(),
            owner: Some(config.uid.clone()),
        };
        Ok(Self {
            args,
            name: HostName(variable(pod::POD_NAME_VARIABLE)?),
            ip: read_pod_ip()?,
            node: variable(pod::NODE_NAME_VARIABLE)?,
            api: ApiClient::new(&store.server, &store.credentials)?,
            store,
            config,
            daemon: DaemonClient::local(dir.path()),
            dir,
            set: Mutex::default(),
            peers: Mutex::default(),
            probe_results: Mutex::default(),
            unready_cause: Mutex::new(Some("the pod has not joined its set".into())),
            is_terminating: AtomicBool::new(false),
            has_stopped_daemon: AtomicBool::new(false),
        })
    }

    /// The name of the set and of its workload.
    fn workload_name(&self) -> &str {
        &self.config.spec.name
    }

    /// Returns a client for this pod's replica, which needs neither the daemon nor the store.
    fn replica(&self) -> WorkloadClient {
        let socket = paths::socket(&paths::host_run_dir(self.dir.path()), self.workload_name());
        WorkloadClient::for_socket(&socket).with_timeout(Some(REPLICA_TIMEOUT))
    }

    /// Returns the status of this pod's replica, if that is the primary.
    fn local_primary(&self) -> Option<ReplicaStatus> {
        self.replica().status().ok().filter(|status| status.role.is_primary())
    }

    /// Runs `work` in a thread of its own.
    fn spawn(self: &Arc<Self>, name: &str, work: impl FnOnce(&Arc<Self>) + Send + 'static) -> Result<()> {
        let pod = self.clone();
        std::thread::Builder::new().name(name.into()).spawn(move || work(&pod)).context("cannot start a thread")?;
        Ok(())
    }
}

/// Runs the agent until the pod terminates, and then exits the process. `args` are the container's command and
/// arguments, and `dir` is the daemon's state directory.
///
/// # Errors
///
/// Fails outside a pod of a `ProtectedSet`, or if the pod cannot become a host.
pub fn run(args: Vec<String>, dir: HostDir) -> Result<()> {
    let pod = Arc::new(Pod::from_environment(args, dir)?);
    let signals = termination::stop_signals()?;
    pod.spawn("termination", move |pod| termination::terminate_on_signal(pod, signals))?;
    pod.spawn("set", |pod| set::watch(pod))?;
    host::join(&pod)?;
    pod.spawn("daemon", |pod| host::supervise_daemon(pod))?;
    http::serve(&pod)?;
    pod.spawn("logs", |pod| logs::print_output(pod))?;
    pod.spawn("mounts", |pod| mounts::pass_on_changes(pod))?;
    probes::start(&pod)?;
    reconcile(&pod)
}

/// Observes, plans and reports for ever. A step runs in a thread of its own, because it may take hours.
fn reconcile(pod: &Arc<Pod>) -> Result<()> {
    let mut planner = Planner::default();
    let mut election = WriterElection::default();
    let (result_sender, results) = channel();
    loop {
        std::thread::sleep(POLL_INTERVAL);
        // The next observation shows the effect of the step.
        if let Ok(result) = results.try_recv() {
            planner.handle_result(result, Instant::now());
        }
        let Some(observation) = Observation::read(pod) else { continue };
        *lock(&pod.peers) = observation.peer_addresses();
        let cause = http::unready_cause(pod, &observation, runner::import(pod, &observation));
        *lock(&pod.unready_cause) = cause;
        if !pod.is_terminating.load(Ordering::Relaxed) {
            host::end_stale_drain(pod, &observation);
            if let Some(step) = planner.handle_observation(&pod.config, &observation, Instant::now()) {
                let sender = result_sender.clone();
                // The receiver lives as long as the process.
                pod.spawn("step", move |pod| _ = sender.send(steps::execute(pod, &step)))?;
            }
        }
        if election.handle_observation(&pod.config, &observation, Instant::now()) {
            match report::write(pod, &observation, planner.failure()) {
                Ok(true) => election.handle_written(&observation),
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(
                        "cannot write the status of {}: {}",
                        pod.workload_name(),
                        error_line(error.as_ref())
                    );
                }
            }
        }
    }
}
