//! The cluster's records in its store, as JSON: `hosts/NAME`, `vms/NAME` and `events/NUMBER`. The hosts' reports are
//! heartbeats.
//!
//! Invariant: a record is written only by compare-and-swap on the revision that it was derived from. A request without a
//! response may have been applied, so the caller reads again.

use pollux_api::spec::DiskMode;
use pollux_api::{Error, ErrorCode, LoggedEvent, Spec};
use pollux_arbiter::Arbiter;
use pollux_arbiter::kv::{Entry, KvStore, StoreRevision as Revision, WriteOutcome};
use pollux_cluster::{Event, FORMAT, Host, HostName, HostReport, Requirements, WorkloadName, WorkloadState};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

/// How often a compare-and-swap is attempted.
const ATTEMPTS: u32 = 20;
/// The number of events that are kept at least.
const EVENTS_KEPT: u64 = 1000;
/// Old events are removed after every this many new ones.
const SWEEP_INTERVAL: u64 = 50;

/// A key-value store that is also an arbiter.
pub trait Store: KvStore<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static {}

impl<S: KvStore<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static> Store for S {}

pub(crate) fn unavailable(error: impl Display) -> Error {
    Error::new(ErrorCode::StoreUnavailable, format!("cannot reach the cluster's store: {error}"))
}

pub(crate) fn not_found(name: &str) -> Error {
    Error::new(ErrorCode::NotFound, format!("cannot find workload {name:?}")).hint("`pollux ls` lists the workloads")
}

/// Checks a name from a request. It becomes part of keys and paths.
pub(crate) fn name(name: &str) -> Result<WorkloadName, Error> {
    pollux_arbiter::validate_name(name).map(|()| WorkloadName(name.into())).map_err(|_| not_found(name))
}

/// The record of a workload.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Record {
    /// A random number that distinguishes this workload's directories from those of an earlier one with its name.
    pub(crate) id: u64,
    /// The desired state and the reconciler's decisions.
    pub(crate) state: WorkloadState,
    /// Relative paths name files in the workload's directory, which are the same on every host.
    pub(crate) spec: Spec,
    /// The size in bytes of each of those files.
    pub(crate) files: BTreeMap<PathBuf, u64>,
}

impl Record {
    /// The record of a workload whose files are in `directory`.
    pub(crate) fn new(state: WorkloadState, spec: Spec, directory: &Path) -> io::Result<Self> {
        let size = |file: PathBuf| Ok((file.clone(), directory.join(file).metadata()?.len()));
        let files = own_files(&spec).into_iter().map(size).collect::<io::Result<_>>()?;
        let id = u64::from_le_bytes(pollux_store::random::random_bytes()?);
        Ok(Self { id, state, spec, files })
    }

    /// Whether `file` is in `directory` with the recorded size.
    pub(crate) fn has_file(&self, directory: &Path, file: &Path) -> bool {
        directory.join(file).metadata().is_ok_and(|found| Some(&found.len()) == self.files.get(file))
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
        if format > FORMAT {
            return Ok(Self { state: WorkloadState { format, name, ..WorkloadState::default() }, ..Self::default() });
        }
        let mut record: Self = serde_json::from_slice(&entry.value).map_err(parse_error)?;
        let Self { state, spec, .. } = &mut record;
        // These files are written and removed on every host, so none may lie outside the workload's directory.
        let is_plain = |file: &PathBuf| file.to_str().is_some_and(|file| pollux_arbiter::validate_name(file).is_ok());
        if spec.name != name.0 || !own_files(spec).iter().all(is_plain) {
            return Err("its specification names another workload, or a file outside its directory".into());
        }
        state.requirements = Requirements {
            memory_bytes: spec.memory_bytes(),
            backup: spec.protection.enabled == Some(true),
            prefer: spec.protection.prefer.iter().cloned().map(HostName).collect(),
        };
        Ok(record)
    }
}

/// The boot files and the replicated disks.
pub(crate) fn own_files(spec: &Spec) -> Vec<PathBuf> {
    let disks = spec.machine.disks().into_iter().filter(|disk| disk.mode == DiskMode::Replicated);
    spec.machine.boot_files().into_iter().map(Into::into).chain(disks.map(|disk| disk.path)).collect()
}

/// A name is also that of a directory on each host, so it must be valid and match the key.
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

/// One invalid record must not hide the others.
fn or_warn<T>(entry: &Entry, decoded: Result<T, String>) -> Option<T> {
    decoded.inspect_err(|error| tracing::warn!(key = entry.key, error, "cannot use a record of the cluster")).ok()
}

/// All records except the events.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// Includes removed hosts.
    pub(crate) hosts: Vec<Host>,
    pub(crate) workloads: BTreeMap<WorkloadName, Record>,
    /// The entries that `workloads` were read from.
    pub(crate) entries: BTreeMap<WorkloadName, Entry>,
    pub(crate) reports: BTreeMap<HostName, HostReport>,
    pub(crate) revision: Revision,
}

pub(crate) fn read(store: &mut impl Store) -> Result<Records, Error> {
    let (entries, revision) = store.list("vms/").map_err(unavailable)?;
    let mut records = Records { revision, hosts: hosts(store)?, ..Records::default() };
    for entry in entries {
        let Some(record) = or_warn(&entry, Record::decode(&entry)) else { continue };
        records.entries.insert(record.state.name.clone(), entry);
        records.workloads.insert(record.state.name.clone(), record);
    }
    for (host, report) in store.heartbeats().map_err(unavailable)? {
        records.reports.extend(serde_json::from_slice(&report).ok().map(|report| (HostName(host), report)));
    }
    Ok(records)
}

/// The members, and removed hosts.
pub(crate) fn hosts(store: &mut impl Store) -> Result<Vec<Host>, Error> {
    let entries = store.list("hosts/").map_err(unavailable)?.0;
    Ok(entries.iter().filter_map(|entry| or_warn(entry, decode_host(entry))).collect())
}

/// The record of one workload.
pub(crate) fn get(store: &mut impl Store, workload: &str) -> Result<Record, Error> {
    let entry = store.get(&format!("vms/{}", name(workload)?)).map_err(unavailable)?;
    entry.and_then(|entry| or_warn(&entry, Record::decode(&entry))).ok_or_else(|| not_found(workload))
}

/// Adds `host`, or updates its record.
pub(crate) fn register_host(store: &mut impl Store, host: &Host) -> Result<(), Error> {
    let (name, key) = (&host.name, format!("hosts/{}", host.name));
    if create(store, &key, host)? {
        return Ok(());
    }
    change(store, &key, decode_host, |old| {
        if !old.is_removed && old.key != host.key {
            return Err(Error::new(
                ErrorCode::AlreadyExists,
                format!("cannot add host {name}: another host has this name"),
            )
            .hint(format!("choose another name, or run `pollux cluster remove {name}`")));
        }
        // A switch announces itself only when it starts.
        let has_switch = host.has_switch || (old.has_switch && old.key == host.key);
        *old = Host { has_switch, ..host.clone() };
        Ok(())
    })
}

/// Replaces `before`. Returns false if the entry has changed since it was read.
pub(crate) fn replace(store: &mut impl Store, before: &Entry, value: &impl Serialize) -> Result<bool, Error> {
    Ok(matches!(store.replace(before, &encode(value)?).map_err(unavailable)?, WriteOutcome::Committed(_)))
}

/// Returns false if the key exists.
fn create(store: &mut impl Store, key: &str, value: &impl Serialize) -> Result<bool, Error> {
    Ok(matches!(store.create(key, &encode(value)?).map_err(unavailable)?, WriteOutcome::Committed(_)))
}

/// Returns false if the name is taken.
pub(crate) fn create_workload(store: &mut impl Store, record: &Record) -> Result<bool, Error> {
    create(store, &format!("vms/{}", record.state.name), record)
}

/// Applies `modify` to the current record until the compare-and-swap succeeds.
pub(crate) fn change_workload<O>(
    store: &mut impl Store,
    workload: &str,
    mut modify: impl FnMut(&mut Record) -> Result<O, Error>,
) -> Result<O, Error> {
    let changed = change(store, &format!("vms/{}", name(workload)?), Record::decode, |record| {
        if record.state.format > FORMAT {
            let message = format!("cannot change {workload}: its record has a newer format");
            return Err(Error::new(ErrorCode::Unsupported, message).hint("upgrade Pollux on this host"));
        }
        modify(record)
    });
    changed.map_err(|error| if error.code == ErrorCode::NotFound { not_found(workload) } else { error })
}

/// Like [`change_workload`], for a host.
pub(crate) fn change_host(store: &mut impl Store, host: &HostName, modify: impl Fn(&mut Host)) -> Result<(), Error> {
    change(store, &format!("hosts/{host}"), decode_host, |host| {
        modify(host);
        Ok(())
    })
}

fn change<T: Serialize, O>(
    store: &mut impl Store,
    key: &str,
    decode: fn(&Entry) -> Result<T, String>,
    mut modify: impl FnMut(&mut T) -> Result<O, Error>,
) -> Result<O, Error> {
    let change_error = |code, cause: &str| Error::new(code, format!("cannot change the record {key}: {cause}"));
    for _ in 0..ATTEMPTS {
        let entry = store
            .get(key)
            .map_err(unavailable)?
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
    let mut exists = |number| store.get(&event_key(number)).map(|found| found.is_some()).map_err(unavailable);
    if after > 0 && exists(after)? && !exists(after.saturating_add(1))? {
        return Ok(Vec::new());
    }
    let entries = store.list("events/").map_err(unavailable)?.0;
    let newer = entries.iter().filter(|entry| *entry.key > *event_key(after));
    Ok(newer.filter_map(|entry| or_warn(entry, decode(entry))).collect())
}

/// Appends an event about the workload or host `subject`.
pub(crate) fn log_event(store: &mut impl Store, subject: &str, event: &Event) -> Result<(), Error> {
    let entries = store.list("events/").map_err(unavailable)?.0;
    let newest: u64 = entries.last().and_then(|entry| entry.key.rsplit('/').next()?.parse().ok()).unwrap_or(0);
    let at_ms = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64;
    for number in (1..=ATTEMPTS).map(|step| newest.saturating_add(step.into())) {
        if !create(
            store,
            &event_key(number),
            &LoggedEvent { number, at_ms, subject: subject.into(), event: event.clone() },
        )? {
            continue;
        }
        if number.is_multiple_of(SWEEP_INTERVAL) {
            let oldest_kept = event_key(number.saturating_sub(EVENTS_KEPT));
            for entry in entries.iter().filter(|entry| entry.key < oldest_kept) {
                store.remove(entry).map_err(unavailable)?;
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
            let record = Record {
                state: WorkloadState { name: WorkloadName(name.into()), ..WorkloadState::default() },
                spec,
                ..Record::default()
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
