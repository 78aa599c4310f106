//! The checks that precede a change of a workload, while its old version still runs.

use crate::host::files;
use crate::host::space::{SPACE_HINT, SpaceAccount, promised_bytes, volume_image_bytes};
use crate::requests::handler::{Handler, find_record};
use crate::store::records::{self, Store, WorkloadRecord};
use crate::store::{sizes, volumes};
use pollux_api::spec::{MachineKind, Protocol};
use pollux_api::{Error, ErrorCode};
use pollux_cluster::{ClusterView, HostName};
use pollux_fs::copy_with_digest;
use pollux_vmm::ErrorExt;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::net::{TcpListener, UdpSocket};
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
    ) -> Result<(), Error> {
        check_memory(view, old, new)?;
        for (host, _) in view.last_reports(&old.state.name) {
            sizes::check_report(view, host, &new.spec)?;
        }
        self.check_ports(old, new)?;
        let known = old.all_digests();
        let added = new.digests.keys().filter(|file| !known.contains_key(file)).map(|file| new.image_bytes(file));
        // This host has stored the new files already.
        self.check_space(
            &self.shared.locks.space(),
            view,
            old,
            gained_bytes,
            added.fold(gained_bytes, u64::saturating_add),
        )?;
        // This host may have no KVM.
        if needs_restart && new.spec.machine.kind() != MachineKind::Kvm {
            self.check_boot(view, new, staged)?;
        }
        Ok(())
    }

    /// Fails if this host's gateway could not publish a port that `new` adds.
    fn check_ports(&self, old: &WorkloadRecord, new: &WorkloadRecord) -> Result<(), Error> {
        for port in
            new.spec.ports.iter().filter(|port| !old.spec.ports.iter().any(|old_port| old_port.conflicts_with(port)))
        {
            let mut address = port.host;
            if address.ip().is_unspecified() {
                address.set_ip(self.config.network.publish_address.unwrap_or(address.ip()));
            }
            let error = match port.protocol {
                Protocol::Udp => UdpSocket::bind(address).err(),
                Protocol::Tcp | Protocol::ProxyV1 | Protocol::ProxyV2 => TcpListener::bind(address).err(),
            };
            // The address may be another host's.
            if let Some(error) = error.filter(|error| error.kind() != ErrorKind::AddrNotAvailable) {
                let message = format!("{} cannot listen on {address}: {error}", self.config.name);
                return Err(Error::new(ErrorCode::NetworkError, message).hint("choose another port"));
            }
        }
        Ok(())
    }

    /// Fails unless each host with a replica of `record` has more space than it has promised: this host by
    /// `local_bytes`, and the others by `remote_bytes`.
    fn check_space(
        &self,
        space: &SpaceAccount,
        view: &ClusterView,
        record: &WorkloadRecord,
        local_bytes: u64,
        remote_bytes: u64,
    ) -> Result<(), Error> {
        if remote_bytes == 0 {
            return Ok(());
        }
        let state = &record.state;
        for host in view.hosts_in_use(state).into_iter().chain([view.disk_host(state)]) {
            if *host == self.config.name {
                space.require(local_bytes, &format!("{} on {host}", state.name))?;
            } else if let Some(report) = view.reports.get(host).filter(|report| report.unpromised_bytes < remote_bytes)
            {
                let [needed, left] = [remote_bytes, report.unpromised_bytes].map(|bytes| bytes >> 20);
                let cause = format!("it needs {needed} MiB more, and about {left} MiB are free and not promised");
                let message = format!("cannot find space for {} on {host}: {cause}", state.name);
                return Err(Error::new(ErrorCode::NoSpace, message).hint(SPACE_HINT));
            }
        }
        Ok(())
    }

    /// Records that the image of a volume may grow to `image_bytes`. Fails with `NoSpace` if a host lacks the space.
    pub(crate) fn promise_volume(&mut self, name: &str, slot: u8, image_bytes: u64) -> Result<(), Error> {
        let space = self.shared.locks.space();
        let snapshot = self.shared.wait_fresh()?;
        let record = find_record(&snapshot, name)?;
        // The request itself reports that there is no such volume.
        let Some(file) = &record.state.attached.get(usize::from(slot)).map(records::volume_file) else { return Ok(()) };
        let added = promised_bytes(MachineKind::Native, image_bytes.saturating_sub(record.image_bytes(file)));
        if added == 0 {
            return Ok(());
        }
        self.check_space(&space, &snapshot.view, record, added, added)?;
        records::modify_workload(&mut self.store, &self.key, name, |record| {
            record.grown.insert(file.clone(), image_bytes.max(record.image_bytes(file)));
            Ok(())
        })
    }

    /// Promises the space for a new capacity in bytes, which becomes the size of a volume that has one.
    pub(crate) fn prepare_resize(&mut self, name: &str, slot: u8, capacity: u64) -> Result<(), Error> {
        self.promise_volume(name, slot, volume_image_bytes(capacity))?;
        let workload = records::get_known(&mut self.store, &self.key, name)?;
        let Some(attached) = workload.state.attached.get(usize::from(slot)) else { return Ok(()) };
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
            let reader = files::request(&self.dir, &view.hosts[host].address, name, file, record.image_bytes(file));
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
            command.arg(format!("--disk-bytes={}", record.image_bytes(&disk.path).max(1 << 20)));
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
