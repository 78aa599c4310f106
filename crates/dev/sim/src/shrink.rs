//! Minimizes the schedule of a failing run by removing faults while the run still fails.
//!
//! Any violation counts as a failure, not only the original one. In the result, no single fault can be
//! removed.

use crate::machines::guest::BootedGuest;
use crate::plan::Plan;
use crate::run::run;

/// Returns the fault indices of the minimized schedule, for [`Plan::with_only_faults`]. `plan` must fail.
#[must_use]
pub fn shrink(plan: &Plan, booted_guest: &BootedGuest) -> Vec<usize> {
    shrink_while(plan.faults.len(), |kept| run(&plan.with_only_faults(kept), booted_guest, false).violation.is_some())
}

/// Minimizes the set `0..count` under the predicate `fails`.
fn shrink_while(count: usize, mut fails: impl FnMut(&[usize]) -> bool) -> Vec<usize> {
    let mut kept: Vec<usize> = (0..count).collect();
    let mut index = 0;
    while index < kept.len() {
        let mut candidate = kept.clone();
        candidate.remove(index);
        if fails(&candidate) {
            kept = candidate;
            index = 0;
        } else {
            index += 1;
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_only_required_faults() {
        let fails = |kept: &[usize]| kept.contains(&1) && (kept.contains(&3) || kept.contains(&4));
        assert_eq!(shrink_while(6, fails), [1, 4]);
        assert_eq!(shrink_while(6, |_| true), [0; 0], "a run that fails without any fault shrinks to no faults");
        assert_eq!(shrink_while(3, |kept| kept.len() == 3), [0, 1, 2]);
    }
}
