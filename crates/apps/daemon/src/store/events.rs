//! The cluster's event log: the entries `events/NUMBER` in the store. It is bounded.

use crate::store::records::{MAX_ATTEMPTS, Store, create, decode, now_ms, ok_or_warn, store_unavailable};
use pollux_api::{Error, ErrorCode, LoggedEvent, Takeover};
use pollux_arbiter::kv::Entry;
use pollux_cluster::{Event, EventKind, HostName};
use std::path::Path;

/// How many events a store keeps.
struct Retention {
    min_events: u64,
    /// Old events are removed each time this many new ones have been logged.
    prune_interval: u64,
}

const DEFAULT_RETENTION: Retention = Retention { min_events: 1000, prune_interval: 50 };
/// On Kubernetes, each set has a log of its own, which every starting pod reads. The events also become Events there.
const SHORT_RETENTION: Retention = Retention { min_events: 50, prune_interval: 5 };

fn event_key(number: u64) -> String {
    format!("events/{number:012}")
}

fn last_number(entries: &[Entry]) -> u64 {
    entries.last().and_then(|entry| entry.key.rsplit('/').next()?.parse().ok()).unwrap_or(0)
}

/// The number of the newest event; 0 if there is none.
pub(crate) fn newest_number(store: &mut impl Store) -> Result<u64, Error> {
    Ok(last_number(&store.list("events/").map_err(store_unavailable)?.0))
}

/// The retained events with numbers above `after`, oldest first.
pub(crate) fn list(store: &mut impl Store, after: u64) -> Result<Vec<LoggedEvent>, Error> {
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
pub(crate) fn log(store: &mut impl Store, subject: &str, event: &Event) -> Result<(), Error> {
    log_with_takeover(store, subject, event, None)
}

/// Like [`log`], with the phases of the takeover that has caused the event.
pub(crate) fn log_with_takeover(
    store: &mut impl Store,
    subject: &str,
    event: &Event,
    takeover: Option<Takeover>,
) -> Result<(), Error> {
    tracing::info!("{}", event.text);
    let entries = store.list("events/").map_err(store_unavailable)?.0;
    let newest = last_number(&entries);
    let at_ms = now_ms();
    for number in (1..=MAX_ATTEMPTS).map(|step| newest.saturating_add(step.into())) {
        if !create(
            store,
            &event_key(number),
            &LoggedEvent { number, at_ms, subject: subject.into(), event: event.clone(), takeover },
        )? {
            continue;
        }
        let retention = if store.has_costly_entries() { SHORT_RETENTION } else { DEFAULT_RETENTION };
        if number.is_multiple_of(retention.prune_interval) {
            let oldest_kept = event_key(number.saturating_sub(retention.min_events));
            // The reconciler waits for this, so a backlog is removed in parts.
            let max_removals = 2 * retention.prune_interval as usize;
            for entry in entries.iter().filter(|entry| entry.key < oldest_kept).take(max_removals) {
                store.remove(entry).map_err(store_unavailable)?;
            }
        }
        return Ok(());
    }
    Err(Error::new(ErrorCode::Failed, "cannot log an event: other hosts keep taking the next number"))
}

/// Logs that `host` has moved its copy of the workload or volume `name` to `directory`.
pub(crate) fn log_set_aside(
    store: &mut impl Store,
    host: &HostName,
    name: &str,
    directory: &Path,
    reason: &str,
) -> Result<(), Error> {
    let text = format!("{host} has set its copy of {name} aside in {}: {reason}", directory.display());
    log(store, name, &Event::new(EventKind::SetAside, text))
}
