//! Entry point for fuzzing: interprets the contents of a store as a daemon would, without acting on them.

use crate::config::HostDir;
use crate::info;
use crate::records::{self, ClusterRecords, Store};
use pollux_api::Error;
use pollux_cluster::{ClusterView, HostName, Reconciler};
use std::path::PathBuf;
use std::time::Duration;

/// Returns the files that the daemon of `local_host` would read or write for the records in `store`.
pub fn records(store: &mut impl Store, dir: &HostDir, local_host: &HostName) -> Result<Vec<PathBuf>, Error> {
    let ClusterRecords { hosts, workloads, reports, .. } = records::read(store)?;
    let hosts = hosts.into_iter().map(|host| (host.name.clone(), host)).collect();
    let states = workloads.iter().map(|(name, record)| (name.clone(), record.state.clone())).collect();
    let (mut view, mut reconciler) = (
        ClusterView { hosts, workloads: states, reports, ..ClusterView::default() },
        Reconciler::new(local_host.clone()),
    );
    reconciler.observe(Duration::ZERO, &mut view);
    let mut files = Vec::new();
    for (name, record) in &workloads {
        let _ = (
            reconciler.next_step(&view, &record.state),
            info::workload_info(&view, record),
            record.spec.validate_managed(),
        );
        let process = dir.replica(name);
        files.push(process.directory().join("log"));
        files.extend(records::local_files(&record.spec).iter().map(|file| process.directory().join(file)));
    }
    view.hosts.values().for_each(|host| drop(info::host(&view, host)));
    records::events(store, 0).map(|_| files)
}
