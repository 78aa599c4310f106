//! What observers find in the guests on this host, as events of the cluster.
//!
//! A guest decides how often that changes, and the cluster keeps a bounded number of events: a VM gets one a minute at most.

use pollux_cluster::{Event, EventKind, VmName};
use std::collections::BTreeMap;
use std::time::Duration;

const APART: Duration = Duration::from_secs(60);

/// What was last told of each VM, and when.
#[derive(Debug, Default)]
pub(crate) struct FindingEvents(BTreeMap<VmName, (String, Duration)>);

impl FindingEvents {
    /// Gives `tell` the event, if one is due. One that it fails at stays due.
    pub(crate) fn update<E>(
        &mut self,
        vm: &VmName,
        findings: &[String],
        now: Duration,
        tell: impl FnOnce(Event) -> Result<(), E>,
    ) -> Result<(), E> {
        let all = findings.join("; ").replace(char::is_control, " ");
        // That a task has waited for longer by now is no news.
        let gist = all.replace(|c: char| c.is_ascii_digit(), "");
        if self.0.get(vm).map_or(all.is_empty(), |(told, at)| *told == gist || now < *at + APART) {
            return Ok(());
        }
        tell(match findings {
            [] => Event::new(EventKind::FindingsCleared, format!("nothing is wrong in {vm} any more")),
            _ => Event::new(EventKind::Finding, format!("in {vm}: {all}")),
        })?;
        self.0.insert(vm.clone(), (gist, now));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_told_once_and_no_guest_fills_the_list() {
        let (mut told, vm, mut texts) = (FindingEvents::default(), VmName("db".into()), Vec::new());
        assert!(told.update(&vm, &["hung for 1 s".into()], Duration::ZERO, |_| Err(())).is_err());
        for (second, found) in [
            (0, None),
            (1, Some("hung for 2 s")),
            (2, Some("oops")),
            (70, Some("hung for 71 s")),
            (71, None),
            (200, None),
        ] {
            let findings = Vec::from_iter(found.map(String::from));
            let keep = |event: Event| {
                texts.push(event.text);
                Ok::<_, ()>(())
            };
            told.update(&vm, &findings, Duration::from_secs(second), keep).expect("kept");
        }
        assert_eq!(texts, ["in db: hung for 2 s", "nothing is wrong in db any more"]);
    }
}
