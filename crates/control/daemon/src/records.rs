//! The cluster's records in its shared store, as JSON: `hosts/NAME`, `vms/NAME` and `events/NUMBER`. Host reports are
//! stored as the payload of the store's heartbeats.
//!
//! Invariant: a record is written only by compare-and-swap on the revision that it was derived from. A request without
//! a response may have been applied, so the caller reads again.

use pollux_api::spec::DiskMode;
use pollux_api::{Error, ErrorCode, LoggedEvent, Spec};
use pollux_arbiter::Arbiter;
use pollux_arbiter::kv::{Entry, KvStore, StoreRevision as Revision, WriteOutcome};
use pollux_cluster::{Event, Host, HostName, HostReport, RECORD_FORMAT, Requirements, WorkloadName, WorkloadState};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// Maximum number of attempts of a compare-and-swap.
const MAX_ATTEMPTS: u32 = 20;
/// Minimum number of events that are retained.
const MIN_EVENTS_RETAINED: u64 = 1000;
/// Old events are removed each time this many new ones have been logged.
const PRUNE_INTERVAL_EVENTS: u64 = 50;

/// The shared store: a key-value store that also provides primary election.
pub trait Store: KvStore<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static {}

impl<S: KvStore<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static> Store for S {}

pub(crate) fn store_unavailable(error: impl Display) -> Error {
    Error::new(ErrorCode::StoreUnavailable, format!("cannot reach the cluster's store: {error}"))
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find workload {name:?}")).hint("`pollux ls` lists the workloads")
}

/// Validates a workload name from a request, because it becomes part of keys and paths.
pub(crate) fn name(name: &str) -> Result<WorkloadName, Error> {
    pollux_arbiter::validate_name(name).map(|()| WorkloadName(name.into())).map_err(|_| not_found(name))
}

/// The record of a workload.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct WorkloadRecord {
    /// A random number that distinguishes this workload's directories from those of an earlier one with its name.
    pub(crate) id: u64,
    /// The desired state and the reconciler's decisions.
    pub(crate) state: WorkloadState,
    /// Relative paths name files in the workload's directory, which are the same on every host.
    pub(crate) spec: Spec,
    /// The size in bytes of each of those files.
    pub(crate) files: BTreeMap<PathBuf, u64>,
    /// The address on the cluster network.
    #[serde(default)]
    pub(crate) address: Option<std::net::Ipv4Addr>,
}

impl WorkloadRecord {
    /// The record of a workload whose files are in `directory`.
    pub(crate) fn new(state: WorkloadState, spec: Spec, directory: &Path) -> io::Result<Self> {
        let size = |file: PathBuf| Ok((file.clone(), directory.join(file).metadata()?.len()));
        let files = local_files(&spec).into_iter().map(size).collect::<io::Result<_>>()?;
        let id = u64::from_le_bytes(pollux_store::random::random_bytes()?);
        Ok(Self { id, state, spec, files, address: None })
    }

    /// Whether `file` is in `directory` with the recorded size.
    pub(crate) fn has_file(&self, directory: &Path, file: &Path) -> bool {
        directory.join(file).metadata().is_ok_and(|metadata| Some(&metadata.len()) == self.files.get(file))
    }

    /// Parses an entry. A record of a newer format keeps only its format and name.
    fn decode(entry: &Entry) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct Header {
            format: u32,
            name: WorkloadName,
        }
        #[derive(Deserialize)]
        struct AnyFormat {
            state: Header,
        }
        let parse_error = |error: serde_json::Error| error.to_string();
        let Header { format, name } = serde_json::from_slice::<AnyFormat>(&entry.value).map_err(parse_error)?.state;
        check_key(entry, &name.0)?;
        if format > RECORD_FORMAT {
            return Ok(Self { state: WorkloadState { format, name, ..WorkloadState::default() }, ..Self::default() });
        }
        let mut record: Self = serde_json::from_slice(&entry.value).map_err(parse_error)?;
        let Self { state, spec, .. } = &mut record;
        // These files are written and removed on every host, so none may lie outside the workload's directory.
        let is_simple_file_name =
            |file: &PathBuf| file.to_str().is_some_and(|file| pollux_arbiter::validate_name(file).is_ok());
        if spec.name != name.0 || !local_files(spec).iter().all(is_simple_file_name) {
            return Err("its specification names another workload, or a file outside its directory".into());
        }
        state.requirements = Requirements {
            memory_bytes: spec.memory_bytes(),
            needs_backup: spec.protection.enabled == Some(true),
            preferred_hosts: spec.protection.prefer.iter().cloned().map(HostName).collect(),
        };
        Ok(record)
    }
}

/// Returns the files that each host keeps in the workload's directory: the boot files and the replicated disks.
pub(crate) fn local_files(spec: &Spec) -> Vec<PathBuf> {
    let disks = spec.machine.disks().into_iter().filter(|disk| disk.mode == DiskMode::Replicated);
    spec.machine.boot_files().into_iter().map(Into::into).chain(disks.map(|disk| disk.path)).collect()
}

/// Checks that `name` is valid and matches the entry's key, because it is also used as a directory name on each host.
fn check_key(entry: &Entry, name: &str) -> Result<(), String> {
    let matches = entry.key.rsplit_once('/').is_some_and(|(_, key)| key == name);
    let is_valid = matches && pollux_arbiter::validate_name(name).is_ok();
    if is_valid { Ok(()) } else { Err(format!("it has the name {name:?}")) }
}

fn decode_host(entry: &Entry) -> Result<Host, String> {
    let host: Host = decode(entry)?;
    check_key(entry, &host.name.0).map(|()| host)
}

fn decode<T: DeserializeOwned>(entry: &Entry) -> Result<T, String> {
    serde_json::from_slice(&entry.value).map_err(|error| error.to_string())
}

fn encode(value: &impl Serialize) -> Result<Vec<u8>, Error> {
    serde_json::to_vec(value)
        .map_err(|error| Error::new(ErrorCode::InvalidSpec, format!("cannot store the record: {error}")))
}

/// Logs and skips an invalid record, so that it does not hide the others.
fn ok_or_warn<T>(entry: &Entry, decoded: Result<T, String>) -> Option<T> {
    decoded.inspect_err(|error| tracing::warn!(key = entry.key, error, "cannot use a record of the cluster")).ok()
}

/// All records except the events.
#[derive(Debug, Default)]
pub(crate) struct ClusterRecords {
    /// Includes removed hosts.
    pub(crate) hosts: Vec<Host>,
    pub(crate) workloads: BTreeMap<WorkloadName, WorkloadRecord>,
    /// The entries that `workloads` were read from.
    pub(crate) entries: BTreeMap<WorkloadName, Entry>,
    pub(crate) reports: BTreeMap<HostName, HostReport>,
    pub(crate) revision: Revision,
}

pub(crate) fn read(store: &mut impl Store) -> Result<ClusterRecords, Error> {
    let (entries, revision) = store.list("vms/").map_err(store_unavailable)?;
    let mut records = ClusterRecords { revision, hosts: hosts(store)?, ..ClusterRecords::default() };
    for entry in entries {
        let Some(record) = ok_or_warn(&entry, WorkloadRecord::decode(&entry)) else { continue };
        records.entries.insert(record.state.name.clone(), entry);
        records.workloads.insert(record.state.name.clone(), record);
    }
    for (host, report) in store.heartbeats().map_err(store_unavailable)? {
        records.reports.extend(serde_json::from_slice(&report).ok().map(|report| (HostName(host), report)));
    }
    Ok(records)
}

/// The members, and removed hosts.
pub(crate) fn hosts(store: &mut impl Store) -> Result<Vec<Host>, Error> {
    let entries = store.list("hosts/").map_err(store_unavailable)?.0;
    Ok(entries.iter().filter_map(|entry| ok_or_warn(entry, decode_host(entry))).collect())
}

/// The record of one workload.
pub(crate) fn get(store: &mut impl Store, workload: &str) -> Result<WorkloadRecord, Error> {
    let entry = store.get(&format!("vms/{}", name(workload)?)).map_err(store_unavailable)?;
    entry.and_then(|entry| ok_or_warn(&entry, WorkloadRecord::decode(&entry))).ok_or_else(|| not_found(workload))
}

/// Adds `host`, or updates its record.
pub(crate) fn register_host(store: &mut impl Store, host: &Host) -> Result<(), Error> {
    let (name, key) = (&host.name, format!("hosts/{}", host.name));
    if create(store, &key, host)? {
        return Ok(());
    }
    modify_record(store, &key, decode_host, |old| {
        if !old.is_removed && old.key != host.key {
            return Err(Error::new(
                ErrorCode::AlreadyExists,
                format!("cannot add host {name}: another host has this name"),
            )
            .hint(format!("choose another name, or run `pollux cluster remove {name}`")));
        }
        *old = host.clone();
        Ok(())
    })
}

/// Replaces `expected`. Returns false if the entry has changed since it was read.
pub(crate) fn replace(store: &mut impl Store, expected: &Entry, value: &impl Serialize) -> Result<bool, Error> {
    Ok(matches!(store.replace(expected, &encode(value)?).map_err(store_unavailable)?, WriteOutcome::Committed(_)))
}

/// Creates an entry. Returns false if the key exists.
fn create(store: &mut impl Store, key: &str, value: &impl Serialize) -> Result<bool, Error> {
    Ok(matches!(store.create(key, &encode(value)?).map_err(store_unavailable)?, WriteOutcome::Committed(_)))
}

/// Creates a workload's record. Returns false if the name is taken.
pub(crate) fn create_workload(store: &mut impl Store, record: &WorkloadRecord) -> Result<bool, Error> {
    create(store, &format!("vms/{}", record.state.name), record)
}

/// Applies `modify` to the current record until the compare-and-swap succeeds.
pub(crate) fn modify_workload<O>(
    store: &mut impl Store,
    workload: &str,
    mut modify: impl FnMut(&mut WorkloadRecord) -> Result<O, Error>,
) -> Result<O, Error> {
    let changed = modify_record(store, &format!("vms/{}", name(workload)?), WorkloadRecord::decode, |record| {
        if record.state.format > RECORD_FORMAT {
            let message = format!("cannot change {workload}: its record has a newer format");
            return Err(Error::new(ErrorCode::Unsupported, message).hint("upgrade Pollux on this host"));
        }
        modify(record)
    });
    changed.map_err(|error| if error.code == ErrorCode::NotFound { not_found(workload) } else { error })
}

/// Like [`modify_workload`], for a host.
pub(crate) fn modify_host(store: &mut impl Store, host: &HostName, modify: impl Fn(&mut Host)) -> Result<(), Error> {
    modify_record(store, &format!("hosts/{host}"), decode_host, |host| {
        modify(host);
        Ok(())
    })
}

fn modify_record<T: Serialize, O>(
    store: &mut impl Store,
    key: &str,
    decode: fn(&Entry) -> Result<T, String>,
    mut modify: impl FnMut(&mut T) -> Result<O, Error>,
) -> Result<O, Error> {
    let change_error = |code, cause: &str| Error::new(code, format!("cannot change the record {key}: {cause}"));
    for _ in 0..MAX_ATTEMPTS {
        let entry = store
            .get(key)
            .map_err(store_unavailable)?
            .ok_or_else(|| change_error(ErrorCode::NotFound, "it does not exist"))?;
        let mut record = decode(&entry).map_err(|cause| change_error(ErrorCode::Failed, &cause))?;
        let outcome = modify(&mut record)?;
        if replace(store, &entry, &record)? {
            return Ok(outcome);
        }
    }
    Err(change_error(ErrorCode::Failed, "other hosts keep changing it").hint("try again"))
}

fn event_key(number: u64) -> String {
    format!("events/{number:012}")
}

/// The retained events with numbers above `after`, oldest first.
pub(crate) fn events(store: &mut impl Store, after: u64) -> Result<Vec<LoggedEvent>, Error> {
    // A client that follows the log usually has the newest event, which two reads can confirm.
    let mut exists = |number| store.get(&event_key(number)).map(|entry| entry.is_some()).map_err(store_unavailable);
    if after > 0 && exists(after)? && !exists(after.saturating_add(1))? {
        return Ok(Vec::new());
    }
    let entries = store.list("events/").map_err(store_unavailable)?.0;
    let newer = entries.iter().filter(|entry| *entry.key > *event_key(after));
    Ok(newer.filter_map(|entry| ok_or_warn(entry, decode(entry))).collect())
}

/// Appends an event about the workload or host `subject`.
pub(crate) fn log_event(store: &mut impl Store, subject: &str, event: &Event) -> Result<(), Error> {
    let entries = store.list("events/").map_err(store_unavailable)?.0;
    let newest: u64 = entries.last().and_then(|entry| entry.key.rsplit('/').next()?.parse().ok()).unwrap_or(0);
    let at_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    for number in (1..=MAX_ATTEMPTS).map(|step| newest.saturating_add(step.into())) {
        if !create(
            store,
            &event_key(number),
            &LoggedEvent { number, at_ms, subject: subject.into(), event: event.clone() },
        )? {
            continue;
        }
        if number.is_multiple_of(PRUNE_INTERVAL_EVENTS) {
            let oldest_kept = event_key(number.saturating_sub(MIN_EVENTS_RETAINED));
            for entry in entries.iter().filter(|entry| entry.key < oldest_kept) {
                store.remove(entry).map_err(store_unavailable)?;
            }
        }
        return Ok(());
    }
    Err(Error::new(ErrorCode::Failed, "cannot log an event: other hosts keep taking the next number"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::spec::{Disk, Machine, Riscv};
    use pollux_store::DirectoryStore;

    #[test]
    fn record_with_a_path_outside_its_directory_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        DirectoryStore::init(directory.path()).unwrap();
        let mut store = DirectoryStore::open(directory.path()).unwrap();
        for (key, name, kernel, disk) in [
            ("a", "a", "kernel", "disk0.img"),
            ("b", "a", "kernel", "disk0.img"),
            ("c", "../../..", "kernel", "disk0.img"),
            ("d", "d", "/etc/passwd", "disk0.img"),
            ("e", "e", "kernel", "../a/disk0.img"),
        ] {
            let disks = vec![Disk { path: disk.into(), ..Disk::default() }];
            let machine = Machine::Riscv(Riscv { kernel: Some(kernel.into()), disks, ..Riscv::default() });
            let spec = Spec { name: name.into(), machine, ..Spec::default() };
            let record = WorkloadRecord {
                state: WorkloadState { name: WorkloadName(name.into()), ..WorkloadState::default() },
                spec,
                ..WorkloadRecord::default()
            };
            assert!(create(&mut store, &format!("vms/{key}"), &record).unwrap());
            assert!(
                create(&mut store, &format!("hosts/{key}"), &Host { name: HostName(name.into()), ..Host::default() })
                    .unwrap()
            );
        }
        let records = read(&mut store).unwrap();
        assert_eq!(records.workloads.into_keys().collect::<Vec<_>>(), [WorkloadName("a".into())]);
        assert_eq!(records.hosts.into_iter().map(|host| host.name.0).collect::<Vec<_>>(), ["a", "d", "e"]);
    }
}
