//! Entry point for fuzzing: interprets the contents of a store as a daemon would, without acting on them.

use crate::config::HostDir;
use crate::info;
use crate::records::{self, Records, Store};
use pollux_api::Error;
use pollux_cluster::{ClusterView, HostName, Reconciler};
use std::path::PathBuf;
use std::time::Duration;

/// Returns the files that the daemon of host `me` would read or write for the records in `store`.
pub fn records(store: &mut impl Store, dir: &HostDir, me: &HostName) -> Result<Vec<PathBuf>, Error> {
    let Records { hosts, workloads, reports, .. } = records::read(store)?;
    let hosts = hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let vms = workloads.iter().map(|(name, record)| (name.clone(), record.state.clone())).collect();
    let (mut view, mut reconciler) =
        (ClusterView { hosts, vms, reports, ..ClusterView::default() }, Reconciler::new(me.clone()));
    reconciler.observe(Duration::ZERO, &mut view);
    let mut files = Vec::new();
    for (name, record) in &workloads {
        let _ = (reconciler.next(&view, &record.state), info::workload(&view, record), record.spec.validate_managed());
        let process = dir.replica(name);
        files.push(process.directory().join("log"));
        files.extend(records::own_files(&record.spec).iter().map(|file| process.directory().join(file)));
    }
    view.hosts.values().for_each(|host| drop(info::host(&view, host)));
    records::events(store, 0).map(|_| files)
}
