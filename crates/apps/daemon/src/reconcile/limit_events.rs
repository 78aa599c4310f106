//! Turns the limits that the native workloads of this host reach into cluster events.
//!
//! A guest controls how often that happens, and the event log is bounded, so each limit of a workload gets at most one
//! event in `MIN_EVENT_INTERVAL`.

use pollux_api::ReplicaStatus;
use pollux_cluster::{Event, EventKind, WorkloadName};
use std::collections::BTreeMap;
use std::time::Duration;

const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
struct Reported {
    /// The count that the events of this host or of an earlier primary's cover.
    count: u64,
    logged_at: Option<Duration>,
}

/// What has been reported for each limit of each workload.
#[derive(Debug, Default)]
pub(crate) struct LimitEvents(BTreeMap<WorkloadName, BTreeMap<String, Reported>>);

impl LimitEvents {
    /// Calls `log_event` for each event that is due. If that fails, the event remains due.
    pub(crate) fn update<E>(
        &mut self,
        workload: &WorkloadName,
        status: &ReplicaStatus,
        now: Duration,
        mut log_event: impl FnMut(Event) -> Result<(), E>,
    ) -> Result<(), E> {
        let limits = self.0.entry(workload.clone()).or_default();
        for (limit, reported) in limits.iter_mut() {
            // The counts start again with the workload.
            if status.limits_reached.get(limit).is_none_or(|&count| count < reported.count) {
                reported.count = 0;
            }
        }
        for (limit, &count) in &status.limits_reached {
            let reported = limits.entry(limit.clone()).or_default();
            if !status.role.is_primary() {
                reported.count = count;
            }
            if count == reported.count || reported.logged_at.is_some_and(|at| now < at + MIN_EVENT_INTERVAL) {
                continue;
            }
            let times = match count - reported.count {
                1 => "once".into(),
                times => format!("{times} times"),
            };
            log_event(Event::new(
                EventKind::LimitReached,
                format!("{workload} has reached the limit {limit} {times}"),
            ))?;
            *reported = Reported { count, logged_at: Some(now) };
        }
        Ok(())
    }

    /// Forgets the workloads for which `has_replica` is false.
    pub(crate) fn retain(&mut self, has_replica: impl Fn(&WorkloadName) -> bool) {
        self.0.retain(|workload, _| has_replica(workload));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::Role;

    #[test]
    fn primary_reports_what_is_new_and_limits_the_rate() {
        let mut events = LimitEvents::default();
        let mut texts = Vec::new();
        for (second, role, count) in [
            (0, Role::Backup, 5),
            (1, Role::Primary, 5),
            (2, Role::Primary, 6),
            (3, Role::Primary, 9),
            (700, Role::Primary, 9),
            (1400, Role::Primary, 9),
            (1401, Role::Primary, 2),
        ] {
            let status = ReplicaStatus { role, limits_reached: [("tasks".into(), count)].into(), ..Default::default() };
            let collect = |event: Event| {
                texts.push(event.text);
                Ok::<_, ()>(())
            };
            events.update(&WorkloadName("db".into()), &status, Duration::from_secs(second), collect).expect("log");
        }
        assert_eq!(
            texts,
            ["once", "3 times", "2 times"].map(|times| format!("db has reached the limit tasks {times}"))
        );
    }
}
