//! What a host keeps of itself: its name, its addresses, where the cluster's store is. One folder a host:
//!
//! ```text
//!  host.json     this
//!  trust/        keys, and whom this host knows
//!  vms/NAME/     a VM's file, images and log, and the lock that its process holds
//!  run/          control and console sockets of the VMs, where `pollux status` looks, too
//!  orders.sock   where `pollux vm` and `pollux host` find the daemon
//! ```

use crate::process::{Post, write_whole};
use pollux_cluster::{HostName, VmName};
use serde::{Deserialize, Serialize};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Where the folder is for root.
const ROOT_FOLDER: &str = "/var/lib/pollux/host";
/// The longest folder name: a socket's whole path has at most 107 bytes, and VMs have names.
const FOLDER_BYTES_MAX: usize = 60;

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Config {
    /// This host's name in its cluster.
    pub name: HostName,
    /// Where other hosts reach it: `HOST:PORT` of its daemon; its backups listen at the same address.
    pub address: String,
    /// The cluster's store, and the arbiter of its VMs.
    pub store: String,
    /// What fails together with this host.
    #[serde(default)]
    pub rack: Option<String>,
    /// Memory for VMs, in bytes, if it is not nearly all that there is.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// What `pollux backup` is told of the journals that it keeps here, as words.
    #[serde(default)]
    pub journal: Vec<String>,
}

/// A host's folder.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Folder(PathBuf);

impl Folder {
    /// This one, or what `POLLUX_HOST_DIR` names, or the user's own.
    #[must_use]
    pub fn find(named: Option<&Path>) -> Self {
        let set = |name: &str| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        if let Some(folder) = named.map(Into::into).or_else(|| set("POLLUX_HOST_DIR")) {
            return Self(folder);
        }
        if rustix::process::geteuid().is_root() {
            return Self(ROOT_FOLDER.into());
        }
        let state = set("XDG_STATE_HOME").or_else(|| Some(set("HOME")?.join(".local/state")));
        Self(state.unwrap_or_else(|| "/tmp".into()).join("pollux/host"))
    }

    /// Its path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Makes what is missing of it.
    pub fn make(&self) -> io::Result<()> {
        if self.0.as_os_str().len() > FOLDER_BYTES_MAX {
            let what = format!("{} is too long a name: {FOLDER_BYTES_MAX} bytes at most", self.0.display());
            return Err(io::Error::new(io::ErrorKind::InvalidFilename, what));
        }
        for folder in [self.0.clone(), self.run(), self.0.join("vms")] {
            DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
        }
        Ok(())
    }

    /// What the host keeps of itself; `None`: it belongs to no cluster.
    pub fn config(&self) -> io::Result<Option<Config>> {
        match std::fs::read(self.0.join("host.json")) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => Ok(Some(serde_json::from_slice(&read?)?)),
        }
    }

    /// Keeps it.
    pub fn set_config(&self, config: &Config) -> io::Result<()> {
        self.make()?;
        write_whole(&self.0.join("host.json"), config)
    }

    /// The host belongs to no cluster any more.
    pub fn forget_config(&self) -> io::Result<()> {
        std::fs::remove_file(self.0.join("host.json"))
    }

    /// Where the daemon takes orders.
    #[must_use]
    pub fn socket(&self) -> PathBuf {
        self.0.join("orders.sock")
    }

    /// Where the VMs' sockets are.
    #[must_use]
    pub fn run(&self) -> PathBuf {
        self.0.join("run")
    }

    /// A VM's place here.
    #[must_use]
    pub fn post(&self, vm: &VmName) -> Post {
        Post::new(vm.clone(), self.0.join("vms").join(&vm.0), self.run())
    }

    /// The VMs that have a folder here.
    pub fn vms(&self) -> io::Result<Vec<VmName>> {
        let entries = std::fs::read_dir(self.0.join("vms"))?;
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        Ok(names.filter(|name| pollux_arbiter::validate_name(name).is_ok()).map(VmName).collect())
    }
}
