//! The checks that precede a change of a workload, while its old version still runs.

use crate::host::files;
use crate::host::space::{Reservation, SPACE_HINT, SpaceRequest};
use crate::requests::handler::Handler;
use crate::requests::volume_files::storage_error;
use crate::state::ClusterSnapshot;
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::{sizes, volumes};
use pollux_api::spec::{MachineKind, Port, Protocol};
use pollux_api::{ByteSize, Error, ErrorCode, Spec};
use pollux_cluster::space::volume_bytes;
use pollux_cluster::{ClusterView, DesiredState, HostName};
use pollux_fs::copy_with_digest;
use pollux_replica::ErrorExt;
use pollux_storage::volume::{self, VolumeError};
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

/// Fails unless the primary's host, and as many others as the workload has backups, have the memory for `new`.
fn check_memory(view: &ClusterView, old: &WorkloadRecord, new: &WorkloadRecord) -> Result<(), Error> {
    let needed = new.spec.memory_bytes();
    if needed <= old.spec.memory_bytes() {
        return Ok(());
    }
    let refuse = |cause: String| {
        let message = format!("it needs {} MiB of memory, and {cause}", needed >> 20);
        Err(Error::new(ErrorCode::InvalidSpec, message)
            .hint("choose less memory; `pollux cluster hosts` shows the hosts"))
    };
    let primary = view.disk_host(&old.state);
    let available = view.memory_for(primary, &old.state);
    if available < needed {
        return refuse(format!("{primary} has {} MiB for it", available >> 20));
    }
    let fits =
        |host: &&HostName| *host != primary && view.is_alive(host) && view.memory_for(host, &old.state) >= needed;
    let wanted = if new.spec.protection.enabled == Some(true) { new.spec.protection.backups.into() } else { 0 };
    if view.hosts.keys().filter(fits).count() < view.backup_hosts(&old.state).len().min(wanted) {
        return refuse("too few other hosts have that for its backups".into());
    }
    Ok(())
}

impl<S: Store> Handler<S> {
    /// Checks what can be checked before `new` replaces `old`. `staged` has the files of the request, and
    /// `gained_bytes` is the space for the volumes that the workload gains.
    pub(crate) fn check_change(
        &self,
        view: &ClusterView,
        (old, new): (&WorkloadRecord, &WorkloadRecord),
        staged: &Path,
        needs_restart: bool,
        gained_bytes: u64,
    ) -> Result<Reservation, Error> {
        check_memory(view, old, new)?;
        for (host, _) in view.last_reports(&old.state.name) {
            sizes::check_report(view, host, &new.spec)?;
        }
        let is_new = |port: &Port| !old.spec.ports.iter().any(|old_port| old_port.conflicts_with(port));
        crate::network::check_ports(&self.config, &self.dir, new.spec.ports.iter().copied().filter(is_new))?;
        let known = old.all_digests();
        let added = new.digests.keys().filter(|file| !known.contains_key(file)).map(|file| new.file_bytes(file));
        // This host has stored the new files already.
        let space = self.reserve_space(view, old, gained_bytes, added.fold(gained_bytes, u64::saturating_add))?;
        // This host may have no KVM.
        if needs_restart && new.spec.machine.kind() != MachineKind::Kvm {
            self.check_boot(view, new, staged)?;
        }
        Ok(space)
    }

    /// Fails if this host could not publish a port of the new workload `spec`.
    pub(crate) fn check_new_ports(&self, snapshot: &ClusterSnapshot, spec: &Spec) -> Result<(), Error> {
        let mut ports = spec.ports.clone();
        // The reservation of the ports reports those that another workload has.
        for other in snapshot.records.known_workloads() {
            if other.state.requested.desired != DesiredState::Deleted {
                ports.retain(|port| !other.spec.ports.iter().any(|taken| taken.conflicts_with(port)));
            }
        }
        self.check_ports_for_start(ports)
    }

    /// Fails if another program of this host has taken a port of the stopped workload `spec`.
    pub(crate) fn check_stopped_ports(&self, spec: &Spec) -> Result<(), Error> {
        let mut ports = spec.ports.clone();
        // The gateway keeps the UDP ports bound.
        ports.retain(|port| port.protocol != Protocol::Udp);
        self.check_ports_for_start(ports)
    }

    fn check_ports_for_start(&self, ports: Vec<Port>) -> Result<(), Error> {
        // On Kubernetes, the clients of a Service arrive through the nodes' gateways, and need no port of the pod.
        if self.config.network.ingress_port.is_some() {
            return Ok(());
        }
        crate::network::check_ports(&self.config, &self.dir, ports.into_iter())
    }

    /// Fails unless each host with a replica of `record` has more space than it has promised: this host by
    /// `local_bytes`, and the others by `remote_bytes`.
    fn reserve_space(
        &self,
        view: &ClusterView,
        record: &WorkloadRecord,
        local_bytes: u64,
        remote_bytes: u64,
    ) -> Result<Reservation, Error> {
        let mut request = SpaceRequest::default();
        let state = &record.state;
        for host in view.hosts_in_use(state).into_iter().chain([view.disk_host(state)]) {
            if *host == self.config.name {
                request.bytes = local_bytes;
            } else if let Some(report) = view.reports.get(host).filter(|report| report.unpromised_bytes < remote_bytes)
            {
                let [needed, left] = [remote_bytes, report.unpromised_bytes].map(|bytes| bytes >> 20);
                let cause = format!("it needs {needed} MiB more, and about {left} MiB are free and not promised");
                let message = format!("cannot find space for {} on {host}: {cause}", state.name);
                return Err(Error::new(ErrorCode::NoSpace, message).hint(SPACE_HINT));
            }
        }
        self.shared.space.reserve(request, &format!("{} on {}", state.name, self.config.name))
    }

    /// Keeps `space` until the reconcile loop has saved the record with the promise that replaces it.
    pub(crate) fn release_when_saved(&self, space: Reservation) {
        // The second round starts after the first one has ended.
        self.shared.wait_fresh_or_stale();
        self.shared.wait_fresh_or_stale();
        drop(space);
    }

    /// Reserves the space for a new capacity of the volume `name` of `record`, of which this host has already stored `staged_bytes`. Fails with
    /// `NoSpace` if a host lacks it.
    pub(crate) fn reserve_capacity(
        &self,
        record: &WorkloadRecord,
        name: &str,
        capacity: u64,
        staged_bytes: u64,
    ) -> Result<Reservation, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let mut added_bytes = 0;
        if let Some(volume) = record.spec.machine.volumes().iter().find(|volume| volume.name.as_deref() == Some(name)) {
            let mut old = record.capacity_of(volume, None);
            old.stored = self.volume_usage(&snapshot, name).map(|usage| usage.capacity);
            added_bytes = volume_bytes(capacity.saturating_sub(old.promised(false)));
        }
        self.reserve_space(&snapshot.view, record, added_bytes.saturating_sub(staged_bytes), added_bytes)
    }

    /// Promises the space for a new capacity in bytes, which becomes the size of a volume that has one.
    pub(crate) fn prepare_resize(&mut self, workload: &WorkloadRecord, name: &str, capacity: u64) -> Result<(), Error> {
        let Some(attached) = workload.attachment(name) else { return Ok(()) };
        // A capacity that the resize would refuse must not be recorded.
        volume::image_bytes(capacity).map_err(|error| storage_error(&error))?;
        if self.volume_usage(&self.shared.wait_fresh()?, name).is_some_and(|usage| usage.used > capacity) {
            return Err(storage_error(&VolumeError::Full(ByteSize(capacity))));
        }
        let space = self.reserve_capacity(workload, name, capacity, 0)?;
        records::modify_workload(&mut self.store, &self.key, &workload.spec.name, |record| {
            record.capacities.insert(attached.id, capacity);
            Ok(())
        })?;
        self.release_when_saved(space);
        volumes::modify(&mut self.store, &self.key, &attached.name, |_, record| {
            if let Some(volume) = record.as_mut().filter(|volume| volume.size.is_some()) {
                volume.size = Some(capacity);
                volume.mark_changed(records::now_ms());
            }
            Ok(())
        })
    }

    /// Puts the boot file `file` of `record` into `directory`, from this host or from another one.
    fn collect_file(
        &self,
        view: &ClusterView,
        record: &WorkloadRecord,
        file: &Path,
        directory: &Path,
    ) -> io::Result<()> {
        let name = &record.state.name;
        let process = self.dir.replica(name);
        if process.belongs_to(record.id) && record.has_file(process.directory(), file) {
            return fs::hard_link(process.directory().join(file), directory.join(file));
        }
        if self.dir.link_image(record, directory, file) {
            return Ok(());
        }
        let mut result = Err(io::Error::other("no host that is up has it"));
        for (host, _) in view.replicas(name).filter(|(host, _)| **host != self.config.name) {
            let reader = files::request(&self.dir, &view.hosts[host].address, name, file, record.file_bytes(file));
            result = reader.and_then(|reader| copy_with_digest(reader, File::create(directory.join(file))?));
            if result.as_ref().is_ok_and(|digest| Some(digest) == record.digests.get(file)) {
                return Ok(());
            }
        }
        result.and(Err(io::Error::other("it is damaged")))
    }

    /// Builds the machine of `record` as a start does, without running it. Another process does that, because the
    /// failure of a native workload's sandbox ends its process.
    fn check_boot(&self, view: &ClusterView, record: &WorkloadRecord, staged: &Path) -> Result<(), Error> {
        let failed = |error: io::Error| Error::from_chain(&error);
        let directory = self.dir.create_staging_dir().map_err(failed)?;
        let mut spec = record.spec.clone();
        spec.machine.clear_snapshot();
        for file in &spec.machine.boot_files() {
            let linked = fs::hard_link(staged.join(file), directory.path().join(file));
            if let Err(error) = linked.or_else(|_| self.collect_file(view, record, file, directory.path())) {
                let message = format!("cannot find its file {}: {error}", file.display());
                let hint = "bring back a host that has run the workload, or apply the file again";
                return Err(Error::new(ErrorCode::NotFound, message).hint(hint));
            }
        }
        let mut command = Command::new("/proc/self/exe");
        command.arg0("pollux").args(["serve", "check-boot", "--host-dir"]).arg(self.dir.path());
        for disk in spec.machine.disks() {
            // This host may have no access to a shared disk, whose size does not matter here.
            command.arg(format!("--disk-bytes={}", record.file_bytes(&disk.path).max(1 << 20)));
        }
        spec.resolve_paths(directory.path());
        self.config.add_mounts(&mut spec);
        let spec_file = directory.path().join("spec.json");
        serde_json::to_vec(&spec)
            .map_err(io::Error::from)
            .and_then(|json| fs::write(&spec_file, json))
            .map_err(failed)?;
        let output = command.arg(spec_file).stdin(Stdio::null()).output().map_err(failed)?;
        serde_json::from_slice(&output.stdout).unwrap_or_else(|_| {
            let cause = String::from_utf8_lossy(&output.stderr);
            Err(Error::new(ErrorCode::Failed, format!("the check has ended with {}: {}", output.status, cause.trim())))
        })
    }
}
