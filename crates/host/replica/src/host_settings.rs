//! The settings of a replica that differ from host to host.

use pollux_api::LabelId;
use pollux_io::clock;
use pollux_io::net::TapConfig;
use pollux_store::StoreUrl;
use pollux_trust::Policy;
use pollux_types::CpuFeatures;
use std::path::PathBuf;

/// The settings of a replica that belong to its host and not to the workload.
#[derive(Clone, Debug)]
pub struct HostSettings {
    /// Where the replica serves the API. Further runtime files get the same name with other extensions.
    pub socket: PathBuf,
    /// The shared store that elects the primary. Without it the workload cannot have a backup.
    pub store: Option<StoreUrl>,
    /// How TCP connections to peers and the store are authenticated.
    pub policy: Policy,
    /// The prefix of this process's name in the store's election records. The default is the host name.
    pub id: Option<String>,
    /// The workload's directory under a daemon. A primary records its exit there, and a backup keeps the guest's memory
    /// there under the `journal` strategy.
    pub state_dir: Option<PathBuf>,
    /// The state directory of the daemon that has started the replica.
    pub host_dir: Option<PathBuf>,
    /// Labels of disk images that are used although they are stale or belong to another workload.
    pub allow_stale: Vec<LabelId>,
    /// The socket to which an interface on the cluster network attaches.
    pub gateway_socket: Option<PathBuf>,
    /// The device that the daemon has created for the workload's floating address.
    pub floating: Option<TapConfig>,
    /// The CPU features that all eligible hosts of the cluster have.
    pub common_cpu: Option<CpuFeatures>,
    /// A directory of boot files that is removed when the replica has exited.
    pub temporary_dir: Option<PathBuf>,
}

impl HostSettings {
    /// Settings for a workload without a store.
    #[must_use]
    pub fn standalone(socket: PathBuf, policy: Policy) -> Self {
        Self {
            socket,
            store: None,
            policy,
            id: None,
            state_dir: None,
            host_dir: None,
            allow_stale: Vec::new(),
            gateway_socket: None,
            floating: None,
            common_cpu: None,
            temporary_dir: None,
        }
    }

    /// The socket of the switch that publishes the ports of a replica without a daemon.
    pub(crate) fn switch_socket(&self) -> PathBuf {
        self.socket.with_extension("ports")
    }

    /// Returns a name for primary elections that no other process on any host has: `ID-PID-NANOSECONDS`.
    pub(crate) fn new_process_name(&self) -> String {
        let id = self.id.clone().unwrap_or_else(|| {
            let host = rustix::system::uname().nodename().to_string_lossy().into_owned();
            host.chars().filter(|c| c.is_ascii_alphanumeric() || *c == '-').take(32).collect()
        });
        format!("{id}-{}-{}", std::process::id(), clock::now().0)
    }
}
