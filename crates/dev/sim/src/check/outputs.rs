//! Checks that outputs are consistent across failovers. The outputs released to clients before a takeover must be a
//! prefix of the outputs of the new primary's machine. The new primary must continue from there; it may repeat outputs
//! but not skip any.
//!
//! The check covers each run of the VM from reset to exit, over all of its replica processes in the order in which they
//! started.

use super::Failure;
use crate::fault::{HOST_NAMES, HostId};
use crate::machines::MachineTrace;
use pollux_types::Icount;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

const PROPERTY: &str = "outputs are consistent across failover";

/// Output fingerprints for each run of the VM.
#[derive(Debug, Default)]
pub(crate) struct OutputChecker {
    runs: Vec<Vec<ReplicaOutputs>>,
    /// Run index and member index of the newest process on each host.
    newest: BTreeMap<HostId, (usize, usize)>,
}

/// A process that took part in a run.
#[derive(Debug)]
struct ReplicaOutputs {
    host: HostId,
    /// Fingerprints of the released outputs.
    released: Vec<u64>,
    /// All outputs that the process's machine produced, with their instruction counts.
    trace: Rc<RefCell<MachineTrace>>,
}

impl OutputChecker {
    /// Records that a process on `host` boots the VM from reset.
    pub(crate) fn handle_boot(&mut self, host: HostId, trace: Rc<RefCell<MachineTrace>>) {
        self.runs.push(Vec::new());
        self.add(self.runs.len() - 1, host, trace);
    }

    /// Records that a process on `host` becomes a backup of the newest process on `source`.
    pub(crate) fn handle_join(&mut self, host: HostId, source: HostId, trace: Rc<RefCell<MachineTrace>>) {
        if let Some((run, _)) = self.newest.get(&source).copied() {
            self.add(run, host, trace);
        }
    }

    fn add(&mut self, run: usize, host: HostId, trace: Rc<RefCell<MachineTrace>>) {
        self.newest.insert(host, (run, self.runs[run].len()));
        self.runs[run].push(ReplicaOutputs { host, released: Vec::new(), trace });
    }

    /// Records an output released by the newest process on `host`. Returns its index among that process's
    /// outputs.
    pub(crate) fn handle_release(&mut self, host: HostId, hash: u64) -> usize {
        let Some((run, replica)) = self.newest.get(&host).copied() else { return 0 };
        let released = &mut self.runs[run][replica].released;
        released.push(hash);
        released.len() - 1
    }

    /// Returns the total number of released outputs.
    pub(crate) fn count(&self) -> u64 {
        self.runs.iter().flatten().map(|replica| replica.released.len() as u64).sum()
    }

    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.runs.iter().try_for_each(|run| check_run(run))
    }
}

fn check_run(run: &[ReplicaOutputs]) -> Result<(), Failure> {
    // The set of possible observed histories, in machine output order. There can be several, because two
    // identical outputs are indistinguishable from a repeat.
    let mut observed = BTreeSet::from([Vec::new()]);
    for ReplicaOutputs { host, released, trace } in run.iter().filter(|replica| !replica.released.is_empty()) {
        let mut next = BTreeSet::new();
        let mut failure = None;
        for observed in &observed {
            match extend_history(observed, released, &trace.borrow().outputs, *host) {
                Ok(histories) => next.extend(histories),
                Err(error) => failure = Some(error),
            }
        }
        if let Some(failure) = failure
            && next.is_empty()
        {
            return Err(failure);
        }
        observed = next;
    }
    Ok(())
}

/// Returns the possible observed histories after a host releases `released`, out of the outputs that its
/// machine `produced`.
fn extend_history(
    observed: &[u64],
    released: &[u64],
    produced: &[(Icount, u64)],
    host: HostId,
) -> Result<Vec<Vec<u64>>, Failure> {
    // The new primary's machine must have produced every output that was released earlier.
    check_matches(observed, produced, 0, host)?;
    if observed.is_empty() {
        check_matches(released, produced, 0, host)?;
    }
    let starts = (0..=observed.len()).filter(|start| check_matches(released, produced, *start, host).is_ok());
    let histories: Vec<_> =
        starts.map(|start| [observed, released.get(observed.len() - start..).unwrap_or_default()].concat()).collect();
    if histories.is_empty() {
        let before = observed.len();
        let after = released.len();
        let name = HOST_NAMES[host];
        let description = format!("after {before} outputs, {name} released {after} that do not continue the sequence");
        return Err(Failure(PROPERTY, description));
    }
    Ok(histories)
}

/// Checks that `released` matches `produced` from index `start`.
fn check_matches(released: &[u64], produced: &[(Icount, u64)], start: usize, host: HostId) -> Result<(), Failure> {
    let name = HOST_NAMES[host];
    let Some(produced) = produced.get(start..).filter(|produced| produced.len() >= released.len()) else {
        let released = released.len();
        let produced = produced.len();
        let description =
            format!("{released} outputs were released, but the machine on {name} produced only {produced}");
        return Err(Failure(PROPERTY, description));
    };
    let mismatch = released.iter().zip(produced).position(|(released, (_, produced))| released != produced);
    match mismatch {
        None => Ok(()),
        Some(index) => {
            let icount = produced[index].0;
            let description = format!(
                "released output {} differs from the output of the machine on {name} at icount {icount}",
                start + index
            );
            Err(Failure(PROPERTY, description))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a run, given the released and the produced outputs of each process.
    fn check(processes: &[(&[u64], &[u64])]) -> bool {
        let mut outputs = OutputChecker::default();
        for (host, (released, produced)) in processes.iter().enumerate() {
            let produced = produced.iter().map(|hash| (Icount(0), *hash)).collect();
            let trace = Rc::new(RefCell::new(MachineTrace { steps: 0, outputs: produced }));
            match host.checked_sub(1) {
                Some(before) => outputs.handle_join(host, before, trace),
                None => outputs.handle_boot(host, trace),
            }
            for hash in released.iter() {
                outputs.handle_release(host, *hash);
            }
        }
        outputs.check().is_ok()
    }

    #[test]
    fn allows_repeats_but_not_gaps_or_conflicts() {
        assert!(check(&[(&[1, 2], &[1, 2, 3]), (&[], &[])]));
        assert!(check(&[(&[1, 2], &[1, 2, 9]), (&[2, 3], &[1, 2, 3])]), "outputs that were never released may differ");
        assert!(check(&[(&[1, 2], &[1, 2]), (&[3], &[1, 2, 3])]), "the new primary need not repeat outputs");
        assert!(!check(&[(&[1, 2], &[1, 2]), (&[4], &[1, 2, 3, 4])]), "a skipped output must be rejected");
        assert!(!check(&[(&[1, 2], &[1, 2]), (&[3], &[1, 7, 3])]), "a different earlier output must be rejected");
        assert!(
            !check(&[(&[1, 2], &[1, 2]), (&[9], &[1])]),
            "a new primary that is behind the released outputs must be rejected"
        );
    }

    #[test]
    fn identical_outputs_may_or_may_not_be_repeats() {
        let produced = &[1, 7, 7, 9][..];
        assert!(
            check(&[(&[1, 7], produced), (&[7], produced), (&[9], produced)]),
            "the 7 may be the second of the identical outputs"
        );
        assert!(
            check(&[(&[1, 7], produced), (&[7], produced), (&[8], &[1, 7, 8])]),
            "the 7 may be a repeat of the first"
        );
        assert!(!check(&[(&[1, 7], produced), (&[], produced), (&[9], produced)]), "a skipped output must be rejected");
    }

    #[test]
    fn third_primary_continues_output_history() {
        let first_two = [(&[1, 2][..], &[1, 2][..]), (&[2, 3], &[1, 2, 3, 4])];
        assert!(check(&[first_two[0], first_two[1], (&[4], &[1, 2, 3, 4])]));
        assert!(
            !check(&[first_two[0], first_two[1], (&[5], &[1, 2, 3, 4, 5])]),
            "a gap after the second primary's outputs must be rejected"
        );
        assert!(
            !check(&[first_two[0], first_two[1], (&[2], &[1, 2, 9])]),
            "a conflict with the second primary's outputs must be rejected"
        );
    }

    #[test]
    fn restarted_vm_has_new_output_history() {
        let mut outputs = OutputChecker::default();
        for (host, produced) in [(0, [1, 2]), (2, [7, 8])] {
            let produced = produced.map(|hash| (Icount(0), hash)).to_vec();
            outputs.handle_boot(host, Rc::new(RefCell::new(MachineTrace { steps: 0, outputs: produced })));
            assert_eq!(outputs.handle_release(host, if host == 0 { 1 } else { 7 }), 0);
        }
        assert!(outputs.check().is_ok());
        outputs.handle_release(2, 9);
        assert!(outputs.check().is_err());
    }
}
