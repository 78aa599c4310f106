//! `pollux apply`: replaces a workload's specification, and restarts the workload only if a changed key requires that.
//!
//! A VM's disks stay as they are, and other volumes are exchanged before the next start. A boot file is compared by its digest, and a changed one gets a new name, so that the
//! running workload and the other hosts keep the old one until they have the new record. The record keeps the previous
//! version, for `pollux rollback` and for a change that fails.

use crate::requests::handler::{Handler, find_record};
use crate::requests::jobs::Goal;
use crate::requests::upload::{Upload, missing_file_error};
use crate::requests::volumes::VolumePlan;
use crate::state::ClusterSnapshot;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store, WorkloadRecord};
use pollux_api::spec::{DiskMode, Machine, Volume};
use pollux_api::{Applied, Change, Error, ErrorCode, Spec};
use pollux_cluster::{ClusterView, DesiredState, Event, EventKind};
use pollux_replica::ErrorExt;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

/// The keys and tables that take effect while the workload runs.
const LIVE_KEYS: [&str; 17] = [
    "labels",
    "ports",
    "aliases",
    "isolate",
    "internal",
    "update",
    "restart",
    "stop-signal",
    "stop-timeout",
    "health",
    "watch",
    "protection.enabled",
    "protection.backups",
    "protection.prefer",
    "protection.strategy",
    "protection.epoch-length",
    "protection.checkpoint-interval",
];
/// The ends of the keys that only say where a client has found files.
const LOCATION_KEYS: [&str; 2] = [".host.path", ".host.machine"];
/// The arrays of tables in `machine.native` or in a container, each with the key that identifies a table.
const KEYED_ARRAYS: [(&str, &str); 4] =
    [(".container", "name"), (".volume", "name"), (".bind", "target"), (".tmpfs", "target")];

fn apply_error(name: &str, code: ErrorCode, cause: impl std::fmt::Display) -> Error {
    Error::new(code, format!("cannot apply the change to {name}: {cause}"))
}

/// Adds each value that is set to `keys`, under its dotted path.
fn flatten(prefix: &str, value: &Value, keys: &mut BTreeMap<String, String>) {
    let is_native = prefix.starts_with("machine.native.");
    let identifier = KEYED_ARRAYS.iter().find(|(end, _)| is_native && prefix.ends_with(end)).map(|(_, key)| *key);
    match value {
        Value::Array(tables) if identifier.is_some() => {
            for table in tables {
                let mut table = table.as_object().cloned().unwrap_or_default();
                let name = identifier.and_then(|key| table.remove(key)).unwrap_or_default();
                table.retain(|_, value| *value != Value::Bool(false));
                flatten(&format!("{prefix}[{}]", name.as_str().unwrap_or_default()), &table.into(), keys);
            }
        }
        Value::Object(table) => {
            for (key, value) in table.iter() {
                flatten(format!("{prefix}.{key}").trim_start_matches('.'), value, keys);
            }
        }
        Value::Array(entries) if is_native && prefix.ends_with(".env") => {
            let variables = entries.iter().filter_map(|entry| entry.as_str()?.split_once('='));
            keys.extend(variables.map(|(name, value)| (format!("{prefix}.{name}"), value.into())));
        }
        Value::Null => {}
        Value::Array(entries) if entries.is_empty() => {}
        _ => _ = keys.insert(prefix.into(), value.to_string()),
    }
}

/// Lists the keys that differ.
fn changes(old: &Spec, new: &Spec) -> Vec<Change> {
    let [old, new] = [old, new].map(|spec| {
        let mut keys = BTreeMap::new();
        let memory = Some(pollux_api::ByteSize(spec.memory_bytes()));
        flatten("", &serde_json::to_value(Spec { memory, ..spec.clone() }).unwrap_or_default(), &mut keys);
        // This table has an effect without any key.
        if spec.watch.is_some() {
            keys.insert("watch".into(), "{}".into());
        }
        keys
    });
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key)).collect();
    let change = |key: &String| {
        let is_within =
            |table: &&str| key.strip_prefix(table).is_some_and(|rest| rest.is_empty() || rest.starts_with('.'));
        let is_secret = key.starts_with("machine.native.") && (key.contains(".env.") || key.ends_with(".secret"));
        let is_location = key.starts_with("machine.native.") && LOCATION_KEYS.iter().any(|end| key.ends_with(end));
        let show = |value: &String| if is_secret { "(hidden)".into() } else { value.clone() };
        Change {
            key: key.clone(),
            old: old.get(key).map(show),
            new: new.get(key).map(show),
            needs_restart: !is_location && !LIVE_KEYS.iter().any(is_within),
        }
    };
    keys.into_iter().map(change).collect()
}

/// Makes `new` refer to the disks of `old`. Fails if it is a VM with other disks.
fn keep_disks(old: &Spec, new: &mut Spec) -> Result<(), &'static str> {
    match (&old.machine, &mut new.machine) {
        (Machine::Native(old), Machine::Native(new)) => {
            new.inherit_volume_names(old);
            // The order of the volumes has no meaning, and another one would need an exchange.
            let slot = |volume: &Volume| old.volumes.iter().position(|earlier| earlier.name == volume.name);
            new.volumes.sort_by_key(|volume| slot(volume).unwrap_or(usize::MAX));
            if old.snapshot.is_some() != new.snapshot.is_some() {
                return Err("a snapshot cannot be added or removed");
            }
            new.snapshot.clone_from(&old.snapshot);
        }
        (Machine::Riscv(old), Machine::Riscv(new)) | (Machine::Kvm(old), Machine::Kvm(new)) => {
            if !old.disks.iter().map(|disk| disk.mode).eq(new.disks.iter().map(|disk| disk.mode)) {
                return Err("disks cannot be added or removed, or change their mode");
            }
            for (old, new) in old.disks.iter().zip(&mut new.disks) {
                let is_replaced = old.mode == DiskMode::Shared && new.path != old.path;
                if old.readonly != new.readonly || is_replaced {
                    return Err("a disk cannot be replaced, or change whether it is read-only");
                }
                new.path.clone_from(&old.path);
            }
            if old.snapshot.is_none() && new.snapshot.is_some() {
                return Err("a snapshot cannot be added");
            }
            new.snapshot.clone_from(&old.snapshot);
        }
        _ => return Err("the kind of machine cannot change"),
    }
    Ok(())
}

/// Gives the uploaded boot files that differ from those of `old` new names, and makes `new` name them.
fn import_boot_files(
    old: &WorkloadRecord,
    new: &mut WorkloadRecord,
    upload: &Upload,
    key: &RecordKey,
) -> Result<(), Error> {
    let staged = upload.directory.path();
    // Several containers can name one file, which is imported once.
    let mut names = BTreeMap::new();
    for path in new.spec.machine.boot_files() {
        let digest = if old.spec.machine.snapshot() != Some(&path) { upload.digests.get(&path) } else { None };
        let Some(digest) = digest else {
            old.digests.get(&path).ok_or_else(|| missing_file_error(&path))?;
            continue;
        };
        let content = upload.contents.get(&path);
        let has_same_files = |name: &&PathBuf| content.is_some() && old.contents.get(*name) == content;
        if let Some(same) = old.digests.keys().find(has_same_files).filter(|same| old.digests[*same] != *digest) {
            // Only the times of the files differ.
            names.insert(path, same.clone());
            continue;
        }
        let copy = staged.join(&path);
        let is_version_of_path = |name: &Path| name == path || name.with_extension("") == path;
        let name = match old.digests.iter().find(|(name, old)| *old == digest && is_version_of_path(name)) {
            Some((unchanged, _)) => unchanged.clone(),
            // A token with the role `read` sees the name, and must not be able to check a guess of a secret.
            None => path.with_added_extension(format!("{:016x}", key.tag(digest.as_bytes()))),
        };
        let size = copy.metadata().and_then(|found| std::fs::rename(&copy, staged.join(&name)).map(|()| found.len()));
        new.files.insert(name.clone(), size.map_err(|error| Error::from_chain(&error))?);
        new.digests.insert(name.clone(), digest.clone());
        new.contents.extend(content.map(|content| (name.clone(), content.clone())));
        names.insert(path, name);
    }
    for file in new.spec.machine.boot_files_mut() {
        if let Some(name) = names.get(file.path) {
            file.path.clone_from(name);
        }
    }
    let used = records::own_files(&new.spec);
    new.files.retain(|file, _| used.contains(file));
    new.digests.retain(|file, _| used.contains(file));
    new.contents.retain(|file, _| used.contains(file) || old.all_digests().contains_key(file));
    Ok(())
}

impl<S: Store> Handler<S> {
    /// Moves the boot files of `new` that this host needs from `staged` to the workload's directory.
    fn install_boot_files(
        &self,
        view: &ClusterView,
        old: &WorkloadRecord,
        new: &WorkloadRecord,
        staged: &Path,
    ) -> io::Result<()> {
        let process = self.dir.replica(&old.state.name);
        // The only host that had the files of an earlier change may have failed.
        let may_be_lost = process.belongs_to(old.id)
            || view.last_reports(&old.state.name).any(|(_, replica)| replica.lacks_boot_files);
        let is_needed = |file: &Path| {
            let is_missing = staged.join(file).exists() && !old.has_file(process.directory(), file);
            let is_new = !old.digests.contains_key(file) && staged.join(file).exists();
            let is_lost = may_be_lost && is_missing;
            is_new || is_lost
        };
        self.dir.add_images(new, staged);
        for file in new.digests.keys().filter(|file| is_needed(file)) {
            self.shared.locks.directories().prepare(old, None)?;
            self.dir.link_image(new, staged, file);
            let target = process.directory().join(file);
            std::fs::rename(staged.join(file), &target).and_then(|()| pollux_fs::sync_parent(&target))?;
        }
        Ok(())
    }

    pub(crate) fn apply(&mut self, name: &str, upload: Upload, is_dry_run: bool) -> Result<Applied, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let mut spec = upload.spec.clone();
        let old = find_record(&snapshot, name)?;
        if spec.name != name {
            return Err(apply_error(
                name,
                ErrorCode::InvalidSpec,
                format_args!("the specification is for {:?}", spec.name),
            ));
        }
        spec.protection.enabled = spec.protection.enabled.or(old.spec.protection.enabled);
        if spec.protection.enabled == Some(false) && spec.protection.backups > old.spec.protection.backups {
            let error = apply_error(name, ErrorCode::InvalidSpec, "it is unprotected, and so gets no backups");
            return Err(error.hint("add --protect"));
        }
        keep_disks(&old.spec, &mut spec).map_err(|cause| {
            apply_error(name, ErrorCode::InvalidSpec, cause).hint("run another workload, and copy the data into it")
        })?;
        self.complete_spec(&snapshot, &mut spec)?;
        let volumes = self.plan_volumes(&snapshot, Some(old), &mut spec, Some(&upload))?;
        let mut new = WorkloadRecord { spec, ..old.clone() };
        import_boot_files(old, &mut new, &upload, &self.key)?;
        self.change(&snapshot, new, &volumes, upload.directory.path(), is_dry_run)
    }

    /// Returns a workload to its previous version. The current one becomes the previous one.
    pub(crate) fn roll_back(&mut self, name: &str) -> Result<Applied, Error> {
        let snapshot = self.shared.wait_fresh()?;
        let old = find_record(&snapshot, name)?;
        let Some(mut new) = old.reverted() else {
            let message = format!("cannot roll {name} back: it has no previous specification");
            return Err(Error::new(ErrorCode::WrongState, message).hint("change it with `pollux apply`"));
        };
        let empty = self.dir.create_staging_dir().map_err(|error| Error::from_chain(&error))?;
        let volumes = self.plan_volumes(&snapshot, Some(old), &mut new.spec, None)?;
        self.change(&snapshot, new, &volumes, empty.path(), false)
    }

    /// Checks the version in `new`, whose new files are in `staged`, and makes it the current one.
    fn change(
        &mut self,
        snapshot: &ClusterSnapshot,
        mut new: WorkloadRecord,
        volumes: &VolumePlan,
        staged: &Path,
        is_dry_run: bool,
    ) -> Result<Applied, Error> {
        let name = &new.spec.name.clone();
        let old = find_record(snapshot, name)?;
        let io_error =
            |error: io::Error| apply_error(name, Error::from_chain(&error).code, &error).with_hint_of(&error);
        let reservation = crate::network::reserve(&self.store, &self.key, &mut new.spec)?;
        new.address = reservation.address;
        let changes = changes(&old.spec, &new.spec);
        let needs_restart = changes.iter().any(|change| change.needs_restart);
        let mut bootable = new.spec.clone();
        bootable.machine.clear_snapshot();
        if needs_restart && bootable.validate().is_err() {
            return Err(apply_error(name, ErrorCode::WrongState, "it runs from a snapshot, and could not start again"));
        }
        let space = self
            .check_change(&snapshot.view, (old, &new), staged, needs_restart, volumes.gained_bytes)
            .map_err(|error| Error { hint: error.hint, ..apply_error(name, error.code, error.message) })?;
        if is_dry_run {
            return Ok(Applied { changes, job: None });
        }
        self.install_boot_files(&snapshot.view, old, &new, staged).map_err(io_error)?;
        if changes.is_empty() {
            self.shared.notify_replica_changed(&old.state.name);
            return Ok(Applied { changes, job: None });
        }
        let may_fail = needs_restart || old.spec.health != new.spec.health;
        let has_primary = snapshot.view.primary_host(&old.state.name).is_some();
        let write_change = |record: &mut WorkloadRecord| {
            if (record.id, &record.spec) != (old.id, &old.spec)
                || record.state.requested.desired == DesiredState::Deleted
            {
                return Err(
                    apply_error(name, ErrorCode::WrongState, "another command has just changed it").hint("try again")
                );
            }
            // A version that has not proved itself is no way back.
            let pending = record.state.pending_rollout().cloned();
            let previous = if pending.is_some() { record.previous.clone() } else { Some(record.version()) };
            let has_way_back =
                pending.as_ref().map_or(has_primary && !record.state.is_crash_looping(), |rollout| rollout.reverts);
            let state = snapshot.view.with_current_number(&record.state);
            let capacities = record.capacities.clone();
            *record = WorkloadRecord { state, previous, capacities, ..new.clone() };
            let state = &mut record.state;
            state.requested.is_removal_requested = false;
            if state.requested.desired != DesiredState::Running {
                state.rollout = None;
                return Ok(Goal::Configured);
            }
            if needs_restart {
                state.request_start();
            }
            if !may_fail && pending.is_none() {
                state.rollout = None;
                return Ok(Goal::Running);
            }
            let reverts = has_way_back && new.spec.update.unwrap_or_default().auto_revert;
            Ok(Goal::Changed(state.start_rollout(reverts, needs_restart)))
        };
        let goal = self.with_new_volumes(volumes, |handler| {
            records::modify_workload(&mut handler.store, &handler.key, name, write_change)
        })?;
        if volumes.gained_bytes > 0 {
            self.release_when_saved(space);
        }
        let keys: Vec<_> = changes.iter().map(|change| &*change.key).collect();
        let event = Event::new(EventKind::Applied, format!("{name} has a new specification: {}", keys.join(", ")));
        events::log(&mut self.store, name, &event)?;
        Ok(Applied { changes, job: Some(self.jobs.submit("change", name, goal, None)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::Native;

    #[test]
    fn empty_watch_is_a_change_without_a_restart() {
        let found = changes(&Spec::default(), &Spec { watch: Some(Default::default()), ..Spec::default() });
        assert_eq!(Vec::from_iter(found.iter().map(|change| (&*change.key, change.needs_restart))), [("watch", false)]);
    }

    #[test]
    fn changes_hide_variables_and_name_what_needs_a_restart() {
        let spec = |env: &[&str]| {
            let native = Native { env: env.iter().map(|entry| (*entry).into()).collect(), ..Native::default() };
            Spec { machine: Machine::Native(native), ..Spec::default() }
        };
        let mut new = Spec { memory: Some(pollux_api::ByteSize(2 << 30)), ..spec(&["A=0", "A=1", "B=secret"]) };
        new.protection.backups = 2;
        let found = changes(&spec(&["A=1", "B=old"]), &new);
        let found: Vec<_> =
            found.iter().map(|change| (&*change.key, change.new.as_deref(), change.needs_restart)).collect();
        assert_eq!(found, [("machine.native.env.B", Some("(hidden)"), true), ("protection.backups", Some("2"), false)]);
    }
}
