//! What other hosts and the cluster's store may say, judged as a daemon judges it, but for doing anything. For fuzzing.

use crate::config::Folder;
use crate::records::{self, RecordError, Records, Store};
use crate::{orders, peers, turn};
use pollux_cluster::{HostName, Steward, View};
use std::path::PathBuf;
use std::time::Duration;

/// The file that another host's question opens here.
#[must_use]
pub fn question(folder: &Folder, bytes: &[u8]) -> Option<PathBuf> {
    peers::file_of_bytes(folder, bytes)
}

/// Reads all that stands in `store`, and makes of it what the daemon of host `me` and its desk would. Gives the files of the
/// VMs that it would look at, or write.
pub fn records(store: &mut impl Store, folder: &Folder, me: &HostName) -> Result<Vec<PathBuf>, RecordError> {
    let Records { hosts, vms, reports, .. } = records::read(store)?;
    let hosts = hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let (mut view, mut steward) = (View { hosts, vms, reports, ..View::default() }, Steward::new(me.clone()));
    steward.hear(Duration::ZERO, &mut view);
    let mut files = Vec::new();
    for vm in view.vms.values() {
        let _ = (steward.next(&view, vm), orders::shown(&view, vm));
        let post = folder.post(&vm.name);
        files.push(post.log());
        if let Ok(machine) = turn::machine_of(vm) {
            let _ = machine.backup_arguments(post.folder());
            files.extend(machine.own_files().map(|name| post.folder().join(name)));
        }
    }
    let _ = orders::hosts(&view, None);
    records::events(store, 0).map(|_| files)
}
