//! Turns *findings* (guest problems that `pollux observe watch` has detected) on this host into cluster events.
//!
//! A guest controls how often its findings change, and the event log is bounded, so each workload gets at most one
//! event per minute.

use pollux_cluster::{Event, EventKind, WorkloadName};
use std::collections::BTreeMap;
use std::time::Duration;

const MIN_EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// The last logged findings of each workload, and the time of that event.
#[derive(Debug, Default)]
pub(crate) struct FindingEvents(BTreeMap<WorkloadName, (String, Duration)>);

impl FindingEvents {
    /// Calls `log_event` if an event is due. If that fails, the event remains due.
    pub(crate) fn update<E>(
        &mut self,
        workload: &WorkloadName,
        findings: &[String],
        now: Duration,
        log_event: impl FnOnce(Event) -> Result<(), E>,
    ) -> Result<(), E> {
        let text = findings.join("; ").replace(char::is_control, " ");
        // A finding that differs only in its numbers, such as a longer wait, is not new.
        let without_numbers = text.replace(|c: char| c.is_ascii_digit(), "");
        if self
            .0
            .get(workload)
            .map_or(text.is_empty(), |(last, at)| *last == without_numbers || now < *at + MIN_EVENT_INTERVAL)
        {
            return Ok(());
        }
        log_event(match findings {
            [] => Event::new(EventKind::FindingsCleared, format!("all findings in {workload} are resolved")),
            _ => Event::new(EventKind::Finding, format!("in {workload}: {text}")),
        })?;
        self.0.insert(workload.clone(), (without_numbers, now));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_each_change_once_and_limits_the_rate() {
        let mut events = FindingEvents::default();
        let workload = WorkloadName("db".into());
        let mut texts = Vec::new();
        assert!(events.update(&workload, &["hung for 1 s".into()], Duration::ZERO, |_| Err(())).is_err());
        for (second, finding) in [
            (0, None),
            (1, Some("hung for 2 s")),
            (2, Some("oops")),
            (70, Some("hung for 71 s")),
            (71, None),
            (200, None),
        ] {
            let findings = Vec::from_iter(finding.map(String::from));
            let collect = |event: Event| {
                texts.push(event.text);
                Ok::<_, ()>(())
            };
            events.update(&workload, &findings, Duration::from_secs(second), collect).expect("log the event");
        }
        assert_eq!(texts, ["in db: hung for 2 s", "all findings in db are resolved"]);
    }
}
