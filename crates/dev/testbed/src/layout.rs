//! What a test bed consists of: its hosts, their network and their store.

use crate::{HostNetwork, StoreKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

/// The description of a [`crate::Testbed`].
#[derive(Clone, Debug)]
pub struct Layout {
    pub hosts: Vec<HostLayout>,
    /// The hosts' namespaces. With `None`, all hosts are on the loopback interface.
    pub network: Option<Arc<HostNetwork>>,
    pub store: StoreKind,
    /// Further flags of `cluster init` and `cluster join`.
    pub flags: Vec<String>,
    /// Where the cluster's directory is created. The path must be short, because that of a socket has at most 107
    /// bytes.
    pub parent_directory: PathBuf,
}

/// One host of a [`Layout`].
#[derive(Clone, Debug)]
pub struct HostLayout {
    /// The binary of the host's commands, daemon, gateway and replicas.
    pub pollux: PathBuf,
    /// A command that executes its further arguments, such as `env NAME=VALUE`. It starts every process of the host.
    /// May be empty.
    pub wrapper: Vec<String>,
    /// Whether it has memory for replicas. Without, it only publishes ports.
    pub runs_replicas: bool,
}

impl Layout {
    /// `hosts` hosts on the loopback interface that all run `pollux`, with a directory as their store.
    #[must_use]
    pub fn loopback(pollux: &Path, hosts: usize) -> Self {
        let host = HostLayout { pollux: pollux.into(), wrapper: Vec::new(), runs_replicas: true };
        Self {
            hosts: vec![host; hosts],
            network: None,
            store: StoreKind::Directory,
            flags: Vec::new(),
            parent_directory: "/tmp".into(),
        }
    }

    /// Like [`Self::loopback`], with one host in each host namespace of `network`.
    #[must_use]
    pub fn namespaces(pollux: &Path, network: Arc<HostNetwork>) -> Self {
        let loopback = Self::loopback(pollux, network.hub());
        Self { network: Some(network), ..loopback }
    }
}
