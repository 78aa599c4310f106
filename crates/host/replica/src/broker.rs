//! The *broker* (`pollux broker`): the child of a replica or of the gateway that keeps what their sandboxes forbid.
//!
//! | [`Service`] | The broker | The process gets |
//! |---|---|---|
//! | `Files` | binds, connects and opens the paths of its settings | descriptors |
//! | `Trust` | reads the host's key | a signature for one session and one [`Scope`] |
//! | `Store` | holds the store's credentials | the claims of one workload |
//! | `Device` | holds `CAP_NET_ADMIN`, and runs the address hook | the descriptor of its own device |
//! | `History` | starts the writers of a history | pipes |
//! | `OomScore` | writes to /proc | an orbit task that the kernel kills first |
//!
//! It reads nothing from a guest or from a client. It does not need the daemon, so neither does a takeover.
//!
//! Invariant: a process and its broker end together. The broker exits when its control socket is closed, and a process
//! whose broker has died kills itself, which its backup or its daemon handles like any crash.

#[doc(hidden)]
pub mod fuzz;

use crate::election::store::StoreServer;
use crate::history::writer_launcher::{self, WriterSettings};
use crate::sys::fork;
use anyhow::{Context, Result};
use pollux_fs::broker::files::AllowedPaths;
use pollux_fs::broker::{self, Channel, Service};
use pollux_io::net::{DeviceGrant, serve_devices};
use pollux_sandbox::{CapabilitySet, Job, Sandbox};
use pollux_store::StoreUrl;
use pollux_trust::{ConnectionLimit, Policy, Scope};
use rustix::process::{Signal, getpid, getppid, kill_process};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// Far more than the handshakes and the threads of one process.
const MAX_CHANNELS: usize = 1024;
/// How long a process that exits waits for its broker, which may wait for a disk.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

const DIRECTORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// All that a broker does for its process.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub(crate) scope: Scope,
    pub(crate) trust_dir: PathBuf,
    pub(crate) paths: AllowedPaths,
    pub(crate) store: Option<StoreSettings>,
    pub(crate) devices: Vec<DeviceGrant>,
    pub(crate) history: Option<WriterSettings>,
    /// A directory that the broker removes when it exits.
    pub(crate) temporary_dir: Option<PathBuf>,
    /// The workload's directory. The broker kills its replica when the daemon has removed that.
    pub(crate) state_dir: Option<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct StoreSettings {
    pub(crate) url: StoreUrl,
    /// Whether a witness on a loopback address is authenticated too.
    pub(crate) always_authenticates: bool,
    pub(crate) host_dir: Option<PathBuf>,
}

/// A process's handle of its broker. Dropping it ends the broker.
#[derive(Debug)]
pub struct Broker {
    control: &'static Channel,
    /// `None` once a thread waits for it.
    child: Option<Child>,
    is_exiting: Arc<AtomicBool>,
    has_exited: Option<Receiver<()>>,
}

impl Broker {
    /// Starts this process's broker, and waits until it serves. It starts no thread.
    pub(crate) fn start(settings: &Settings) -> Result<Self> {
        let (control, other) = Channel::pair()?;
        // The binary may have been replaced by an upgrade; this path still names the running build.
        let mut command = Command::new("/proc/self/exe");
        let name = if settings.scope == Scope::Gateway { "gateway" } else { settings.workload() };
        command.arg0("pollux").args(["broker", "--", name]).stdin(OwnedFd::from(other)).stdout(Stdio::inherit());
        command.env_remove("POLLUX_HOST").env_remove("POLLUX_CONTEXT");
        // A signal from the terminal must reach only the process, which needs its broker to shut down.
        let child = command.process_group(0).spawn()?;
        drop(command);
        control.call::<()>(settings)?;
        Ok(Self { control: broker::install(control), child: Some(child), is_exiting: Arc::default(), has_exited: None })
    }

    /// Starts the thread that kills this process if the broker dies.
    pub(crate) fn watch(&mut self) -> io::Result<()> {
        let mut child = self.child.take().expect("one thread waits for the broker");
        let is_exiting = self.is_exiting.clone();
        let (sender, has_exited) = channel();
        self.has_exited = Some(has_exited);
        let wait = move || {
            // It also fails only when the broker has exited: if this process ignores `SIGCHLD`.
            let status = child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
            if is_exiting.load(Ordering::SeqCst) {
                return drop(sender);
            }
            // The logger's thread would not run. Neither failure could be reported anywhere.
            let _ = writeln!(io::stderr(), "error: this process cannot continue without its broker ({status})");
            pollux_io::console::restore_terminal();
            let _ = kill_process(getpid(), Signal::KILL);
        };
        std::thread::Builder::new().name("broker".into()).spawn(wait).map(drop)
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        self.is_exiting.store(true, Ordering::SeqCst);
        self.control.shut_down();
        if let Some(has_exited) = &self.has_exited {
            // After the timeout, init reaps the broker.
            let _ = has_exited.recv_timeout(EXIT_TIMEOUT);
        }
    }
}

struct Server {
    settings: Settings,
    policy: Policy,
    store: Option<StoreServer>,
}

impl Server {
    fn new(settings: Settings) -> Self {
        let policy = Policy::new(Some(settings.trust_dir.clone()));
        let store = settings.store.clone().map(|store| StoreServer {
            workload: settings.workload().into(),
            url: store.url,
            policy: if store.always_authenticates { policy.clone() } else { Policy::default() },
            host_dir: store.host_dir,
            opened: Default::default(),
        });
        Self { settings, policy, store }
    }

    fn serve(&self, service: Service, channel: &Channel) -> io::Result<()> {
        let settings = &self.settings;
        match service {
            Service::Files => settings.paths.serve(channel),
            Service::Trust => self.policy.trust().serve_delegate(&settings.scope, channel),
            Service::Store => self.store.as_ref().ok_or_else(|| broker::refusal(&service))?.serve(channel),
            Service::Device => serve_devices(&settings.devices, settings.workload(), channel),
            Service::History => {
                writer_launcher::serve(settings.history.as_ref().ok_or_else(|| broker::refusal(&service))?, channel)
            }
            Service::OomScore => fork::serve_oom_score(channel),
        }
    }
}

impl Settings {
    fn workload(&self) -> &str {
        match &self.scope {
            Scope::Replica(workload) => workload,
            Scope::Gateway => "",
        }
    }

    /// Returns the broker's own sandbox. It has no rules for files, because the store can move to any directory.
    fn sandbox(&self) -> Option<Sandbox> {
        // The operator's program would inherit it.
        if self.devices.iter().any(|device| device.config.hook.is_some()) {
            return None;
        }
        // Only root has this one. A store or a history may be in another user's directory.
        let mut capabilities = CapabilitySet::DAC_OVERRIDE;
        if !self.devices.is_empty() {
            capabilities |= CapabilitySet::NET_ADMIN | CapabilitySet::NET_RAW | CapabilitySet::MKNOD;
        }
        Some(Sandbox { job: Job::Broker, files: None, capabilities })
    }
}

/// A compromised replica can hide from its daemon. It must not use its claims and its name for a later workload.
struct WorkloadDirectory {
    path: PathBuf,
    /// Keeps the number of the inode from being used again.
    file: File,
}

impl WorkloadDirectory {
    fn is_removed(&self) -> bool {
        match (self.path.metadata(), self.file.metadata()) {
            (Ok(current), Ok(own)) => current.dev() == own.dev() && current.ino() != own.ino(),
            // A disk that fails, or is no longer mounted, is no reason to give up a workload.
            (Err(error), _) => error.kind() == io::ErrorKind::NotFound && self.path.parent().is_some_and(Path::exists),
            (Ok(_), Err(_)) => false,
        }
    }

    /// Waits until `control` has a message or is closed. Returns false if the directory is removed first.
    fn wait_for(&self, control: &Channel) -> bool {
        loop {
            let is_ready = control.is_ready_within(DIRECTORY_CHECK_INTERVAL);
            if self.is_removed() {
                return false;
            }
            if is_ready {
                return true;
            }
        }
    }
}

/// Runs a broker on the control socket that is the standard input, until its process has exited.
///
/// Fails if that is no control socket, or if the broker cannot confine itself.
pub fn run_broker() -> Result<()> {
    let control = Channel::from(io::stdin().as_fd().try_clone_to_owned()?);
    let (settings, _): (Settings, _) = control.receive().context("cannot read the broker's settings")?;
    // An init system sends these signals to every process. A replica then needs its broker to hand over.
    let _signals = pollux_io::signals::termination_signals()?;
    if let Some(sandbox) = settings.sandbox() {
        sandbox.enter().context("cannot confine the broker")?;
    }
    let replica = getppid();
    let open = |path: PathBuf| File::open(&path).map(|file| WorkloadDirectory { path, file });
    let directory = settings.state_dir.clone().map(open).transpose().context("cannot open the workload's directory")?;
    let server = Arc::new(Server::new(settings));
    control.respond(Ok(()), &[])?;
    let limit = ConnectionLimit::new(MAX_CHANNELS);
    loop {
        if directory.as_ref().is_some_and(|directory| !directory.wait_for(&control)) {
            // Another parent means that the replica has exited.
            if let Some(replica) = replica.filter(|replica| getppid() == Some(*replica)) {
                kill_process(replica, Signal::KILL)?;
            }
            anyhow::bail!("the workload's directory was removed");
        }
        let (service, channel) = match control.accept() {
            Ok(accepted) => accepted,
            // The kernel has dropped the descriptor, for lack of room.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => continue,
            Err(_) => break,
        };
        // Without a permit or a thread, the request fails because its channel is closed.
        let Some(permit) = limit.try_acquire() else { continue };
        let server = server.clone();
        let _ = std::thread::Builder::new().name("request".into()).spawn(move || {
            let _permit = permit;
            // Each channel ends with an error, and the process reports those that matter.
            let _ = server.serve(service, &channel);
        });
    }
    if let Some(directory) = &server.settings.temporary_dir {
        std::fs::remove_dir_all(directory).with_context(|| format!("cannot remove {}", directory.display()))?;
    }
    Ok(())
}
