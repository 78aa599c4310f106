//! The cluster's records in its store: `hosts/NAME`, `vms/NAME` and `events/NUMBER`, as JSON, and the hosts' reports as
//! beats.
//!
//! Invariant: a record is written only over what it was made from. No answer is not "no": whoever gets none reads again.

use pollux_arbiter::Arbiter;
use pollux_arbiter::registry::{Change, Entry, Mark, Registry};
use pollux_cluster::{Event, Host, HostName, Report, Vm, VmName};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::{SystemTime, UNIX_EPOCH};

/// How often a change is tried again that somebody else was faster with.
const TRIES: u32 = 20;
/// Events that are kept, at least.
const EVENTS_KEPT: u64 = 1000;
/// Old events are looked for at every so-manieth.
const SWEEP_EVERY: u64 = 50;

/// A store of records that is an arbiter, too.
pub trait Store: Registry<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static {}

impl<S: Registry<Error: Display> + Arbiter<Error: Display> + Clone + Send + 'static> Store for S {}

/// Why an order cannot be carried out, or nothing is known.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecordError {
    /// The store has not answered: it may have been done, or not.
    #[error("the cluster's store does not answer: {0}")]
    Unknown(String),
    /// Others are always faster.
    #[error("{0} is being changed by others all the time; try again")]
    Busy(String),
    /// There is none.
    #[error("there is no {0}")]
    Missing(String),
    /// It cannot be.
    #[error("{0}")]
    Refused(String),
}

/// No answer.
pub(crate) fn unknown(error: impl Display) -> RecordError {
    RecordError::Unknown(error.to_string())
}

/// All that a turn needs of the store.
#[derive(Debug, Default)]
pub(crate) struct Records {
    /// Former members, too.
    pub(crate) hosts: Vec<Host>,
    pub(crate) vms: BTreeMap<VmName, Vm>,
    /// What the VMs' records were read from.
    pub(crate) entries: BTreeMap<VmName, Entry>,
    pub(crate) reports: BTreeMap<HostName, Report>,
    pub(crate) mark: Mark,
}

/// Reads everything but events.
pub(crate) fn read(store: &mut impl Store) -> Result<Records, RecordError> {
    let mut records = Records::default();
    let (vms, mark) = store.list("vms/").map_err(unknown)?;
    records.mark = mark;
    for entry in vms {
        let Some(vm) = decode_vm(&entry).filter(|vm| is_named(&entry, &vm.name.0)) else { continue };
        records.entries.insert(vm.name.clone(), entry);
        records.vms.insert(vm.name.clone(), vm);
    }
    records.hosts = hosts(store)?;
    for (who, says) in store.beats().map_err(unknown)? {
        if let Ok(report) = serde_json::from_slice::<Report>(&says) {
            records.reports.insert(HostName(who), report);
        }
    }
    Ok(records)
}

/// The members, and former ones.
pub(crate) fn hosts(store: &mut impl Store) -> Result<Vec<Host>, RecordError> {
    let entries = store.list("hosts/").map_err(unknown)?.0;
    let host = |entry| decode(entry).filter(|host: &Host| is_named(entry, &host.name.0));
    Ok(entries.iter().filter_map(host).collect())
}

/// Whether a record is of whom its key says. A VM's name is that of its folder on each host: one that leads elsewhere would
/// have other files written there, and removed.
fn is_named(entry: &Entry, name: &str) -> bool {
    let is_it = entry.key.rsplit_once('/').is_some_and(|(_, key)| key == name);
    if !is_it {
        tracing::warn!(key = entry.key, name, "a record of the cluster has another name than its key");
    }
    is_it && pollux_arbiter::validate_name(name).is_ok()
}

/// Makes `host` a member, or says anew what it is.
pub(crate) fn enlist(store: &mut impl Store, host: &Host) -> Result<(), RecordError> {
    let key = format!("hosts/{}", host.name);
    if create(store, &key, host)? {
        return Ok(());
    }
    change(store, &key, |old: &mut Host| {
        if !old.is_removed && old.key != host.key {
            let text =
                format!("there is another host named {0}; pollux host remove {0} takes it out", host.name);
            return Err(RecordError::Refused(text));
        }
        // A switch that runs there goes on, and says so only when it starts.
        let has_switch = host.has_switch || (old.has_switch && old.key == host.key);
        *old = Host { has_switch, ..host.clone() };
        Ok(())
    })
}

fn decode<T: DeserializeOwned>(entry: &Entry) -> Option<T> {
    let read = serde_json::from_slice(&entry.value);
    if let Err(error) = &read {
        tracing::warn!(key = entry.key, %error, "a record of the cluster cannot be read");
    }
    read.ok()
}

/// One of a newer format is known by its name at least.
fn decode_vm(entry: &Entry) -> Option<Vm> {
    #[derive(Deserialize)]
    struct Head {
        format: u32,
        name: VmName,
    }
    serde_json::from_slice(&entry.value).ok().or_else(|| {
        let Head { format, name } = decode(entry)?;
        let is_newer = format > pollux_cluster::FORMAT;
        is_newer.then(|| Vm { format, name, ..Vm::default() })
    })
}

fn json(what: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(what).unwrap_or_default()
}

/// Writes a VM's record over the one that it was made from. False: that one does not stand any more.
pub(crate) fn write_vm(store: &mut impl Store, before: &Entry, vm: &Vm) -> Result<bool, RecordError> {
    let changed = store.replace(before, &json(vm)).map_err(unknown)?;
    Ok(matches!(changed, Change::Made(_)))
}

/// Makes a record that is not there.
pub(crate) fn create(store: &mut impl Store, key: &str, what: &impl Serialize) -> Result<bool, RecordError> {
    Ok(matches!(store.create(key, &json(what)).map_err(unknown)?, Change::Made(_)))
}

/// Changes one record, as often as it takes to be the one who does.
pub(crate) fn change<T: Serialize + DeserializeOwned, O>(
    store: &mut impl Store,
    key: &str,
    mut alter: impl FnMut(&mut T) -> Result<O, RecordError>,
) -> Result<O, RecordError> {
    for _ in 0..TRIES {
        let missing = || RecordError::Missing(key.replace("vms/", "VM ").replace("hosts/", "host "));
        let entry = store.get(key).map_err(unknown)?.ok_or_else(missing)?;
        let mut record: T = serde_json::from_slice(&entry.value).map_err(|error| {
            RecordError::Refused(format!("the record {key} cannot be read by this version: {error}"))
        })?;
        let outcome = alter(&mut record)?;
        if matches!(store.replace(&entry, &json(&record)).map_err(unknown)?, Change::Made(_)) {
            return Ok(outcome);
        }
    }
    Err(RecordError::Busy(key.into()))
}

/// An event with its place in the order of all events.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Numbered {
    /// Ask for what comes after this number to go on from here.
    pub number: u64,
    /// When, by the clock of who wrote it: milliseconds since 1970.
    pub at_ms: u64,
    /// Which VM, or host.
    pub of: String,
    /// What has happened.
    #[serde(flatten)]
    pub event: Event,
}

fn event_key(number: u64) -> String {
    format!("events/{number:012}")
}

/// The events after a number, the oldest first. Older ones than are kept are missing: read the VMs, then go on.
pub(crate) fn events(store: &mut impl Store, after: u64) -> Result<Vec<Numbered>, RecordError> {
    // Who follows mostly has the newest one, and need not read all of them to hear so.
    let mut is_there = |number| store.get(&event_key(number)).map(|found| found.is_some()).map_err(unknown);
    if after > 0 && is_there(after)? && !is_there(after.saturating_add(1))? {
        return Ok(Vec::new());
    }
    let entries = store.list("events/").map_err(unknown)?.0;
    let newer = entries.iter().filter(|entry| *entry.key > *event_key(after));
    Ok(newer.filter_map(decode).collect())
}

/// Adds an event behind all others.
pub(crate) fn tell(store: &mut impl Store, of: &str, event: &Event) -> Result<(), RecordError> {
    let entries = store.list("events/").map_err(unknown)?.0;
    let newest = entries.last().and_then(|entry| entry.key.rsplit('/').next()?.parse().ok()).unwrap_or(0);
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    for number in newest + 1..newest + 1 + u64::from(TRIES) {
        let (at_ms, of, event) = (now.as_millis() as u64, of.into(), event.clone());
        if !create(store, &event_key(number), &Numbered { number, at_ms, of, event })? {
            continue;
        }
        if number.is_multiple_of(SWEEP_EVERY) {
            let old = event_key(number.saturating_sub(EVENTS_KEPT));
            for entry in entries.iter().filter(|entry| entry.key < old) {
                store.remove(entry).map_err(unknown)?;
            }
        }
        return Ok(());
    }
    Err(RecordError::Busy("the list of events".into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_store::FileArbiter;

    #[test]
    fn a_record_that_names_another_than_its_key_is_nobodys() {
        let folder = tempfile::tempdir().expect("a folder");
        FileArbiter::init(folder.path()).expect("room");
        let mut store = FileArbiter::open(folder.path()).expect("usable");
        for (key, name) in [("a", "a"), ("b", "a"), ("c", "../../.."), ("d", ""), ("e", "/etc")] {
            let vm = Vm { name: VmName(name.into()), ..Vm::default() };
            let host = Host { name: HostName(name.into()), ..Host::default() };
            assert!(create(&mut store, &format!("vms/{key}"), &vm).expect("reachable"));
            assert!(create(&mut store, &format!("hosts/{key}"), &host).expect("reachable"));
        }
        let records = read(&mut store).expect("reachable");
        assert_eq!(records.vms.into_keys().collect::<Vec<_>>(), [VmName("a".into())]);
        assert_eq!(records.hosts.into_iter().map(|host| host.name.0).collect::<Vec<_>>(), ["a"]);
    }
}
