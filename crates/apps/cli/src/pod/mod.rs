//! `pollux serve pod`: the first process in a pod of a `ProtectedSet`.
//!
//! The pods of one set are the hosts of a small cluster with one workload. This process, the *agent*, runs in the user's
//! container, where kubelet has provided the image, the environment and the mounts. It starts the daemon, and does what an
//! administrator would do with the `pollux` command.
//!
//! Invariant: a failover needs no agent. The replicas decide it with the store alone.
//!
//! | Module | Job |
//! |---|---|
//! | [`host`] | makes the pod a member, runs the daemon, and drains the pod before it terminates |
//! | [`workload`] | creates, changes and starts the workload |
//! | [`container`] | turns this container into the workload's specification |
//! | [`status`] | writes the set's status and Events |
//! | [`probes`], [`logs`], [`mounts`] | what kubelet does for a container, for the guest of a local primary |
//! | [`http`] | `/ready` and `/metrics` |
//! | [`runner`] | gets the library OS of a workload that is older than this pod |
//! | [`set`] | a current copy of the `ProtectedSet` |
//! | [`image`] | the init container |

mod container;
mod host;
mod http;
mod image;
mod logs;
mod mounts;
mod probes;
mod runner;
mod set;
mod status;
mod workload;

pub use image::init;

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use pollux_api::{
    DaemonClient, Error, ErrorCode, HostInfo, HostName, HostState, ReplicaStatus, WorkloadClient, WorkloadInfo, paths,
};
use pollux_daemon::HostDir;
use pollux_kubernetes::pod::{self, PodConfig};
use pollux_store::kubernetes::{ApiClient, KubernetesUrl};
use pollux_vmm::{ErrorExt, error_line};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// How often the agent looks at the workload.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the local replica may take to respond.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(5);

/// What the agent's threads share.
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
    global: GlobalArgs,
    set: Mutex<Option<set::ProtectedSet>>,
    readiness: Mutex<Option<probes::Readiness>>,
    /// Why this pod cannot take a replica, if it cannot.
    unready_cause: Mutex<Option<String>>,
    is_terminating: AtomicBool,
    /// Set once the daemon must not be started again.
    has_stopped_daemon: AtomicBool,
}

/// The cluster as the daemon sees it.
struct Observation {
    hosts: Vec<HostInfo>,
    /// `None` before it is created.
    workload: Option<WorkloadInfo>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn variable(name: &str) -> Result<String> {
    let hint = "this command runs only in a ProtectedSet";
    std::env::var(name)
        .map_err(|error| Error::from_chain(&error).context(format!("cannot read {name}")).hint(hint).into())
}

impl Pod {
    fn from_environment(args: Vec<String>, global: &GlobalArgs) -> Result<Self> {
        let config: PodConfig = serde_json::from_str(&variable(pod::CONFIG_VARIABLE)?)
            .with_context(|| format!("cannot parse {}", pod::CONFIG_VARIABLE))?;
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
            ip: variable(pod::POD_IP_VARIABLE)?.parse().context("cannot use the pod's address: Pollux needs IPv4")?,
            node: variable(pod::NODE_NAME_VARIABLE)?,
            api: ApiClient::new(&store.server, &store.credentials)?,
            store,
            config,
            dir: global.host_state_dir(),
            daemon: global.client().daemon(),
            global: global.clone(),
            set: Mutex::default(),
            readiness: Mutex::default(),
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

    /// Returns `None` while the daemon or the store does not respond. The daemon logs that itself.
    fn observe(&self) -> Option<Observation> {
        let hosts = self.daemon.hosts().ok().filter(|list| list.stale.is_none())?.hosts;
        let workload = match self.daemon.workload(self.workload_name()) {
            Ok(info) if !info.is_stale => Some(info),
            Err(error) if error.code == ErrorCode::NotFound => None,
            _ => return None,
        };
        Some(Observation { hosts, workload })
    }

    /// Runs `work` in a thread of its own.
    fn spawn(self: &Arc<Self>, name: &str, work: impl FnOnce(&Self) + Send + 'static) -> Result<()> {
        let pod = self.clone();
        std::thread::Builder::new().name(name.into()).spawn(move || work(&pod)).context("cannot start a thread")?;
        Ok(())
    }
}

impl Observation {
    fn hosts_up(&self) -> impl Iterator<Item = &HostInfo> {
        self.hosts.iter().filter(|host| host.state != HostState::Down)
    }

    fn primary(&self) -> Option<&HostName> {
        self.workload.as_ref()?.primary.as_ref()
    }

    /// Whether `pod` acts for the set: it has the primary, or none has, and it is the first that is up.
    fn is_leader(&self, pod: &Pod) -> bool {
        self.primary().or(self.hosts_up().map(|host| &host.name).min()) == Some(&pod.name)
    }

    /// Whether most pods are up. A pod that sees fewer may be cut off from a workload that runs.
    fn sees_majority(&self, pod: &Pod) -> bool {
        2 * self.hosts_up().count() > usize::from(pod.config.pods)
    }
}

/// Runs the agent until the pod terminates. `args` are the container's command and arguments.
pub fn run(args: Vec<String>, global: &GlobalArgs) -> Result<()> {
    let pod = Arc::new(Pod::from_environment(args, global)?);
    let signals = host::stop_signals()?;
    pod.spawn("termination", move |pod| host::terminate_on_signal(pod, signals))?;
    pod.spawn("set", set::watch)?;
    host::join(&pod)?;
    pod.spawn("daemon", host::supervise_daemon)?;
    http::serve(&pod)?;
    pod.spawn("logs", logs::print_output)?;
    pod.spawn("mounts", mounts::pass_on_changes)?;
    pod.spawn("probes", probes::run)?;
    let mut workload = workload::Reconciler::default();
    let mut reporter = status::Reporter::default();
    loop {
        let set = lock(&pod.set).clone();
        if let (Some(set), Some(observation)) = (set, pod.observe()) {
            let cause = http::unready_cause(&pod, &observation, runner::import(&pod, &observation));
            *lock(&pod.unready_cause) = cause;
            if !pod.is_terminating.load(Ordering::Relaxed) {
                host::end_stale_drain(&pod, &observation);
                workload.reconcile(&pod, &set, &observation);
            }
            if let Err(error) = reporter.report(&pod, &set, &observation, workload.failure()) {
                tracing::warn!("cannot write the status of {}: {}", pod.workload_name(), error_line(error.as_ref()));
            }
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
