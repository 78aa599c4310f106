//! Upper bounds on client wait time for each fault.
//!
//! The bound of a round is the sum of its faults' allowances, because they can all affect one request. The
//! allowances follow from the pair's settings. After an outage the client waits for TCP's next
//! retransmission, which can double the delay ([`BACKOFF_FACTOR`]).

use super::plan::{BackgroundFault, Fault, Plan};
use super::store::StoreKind;

/// The pair's failure timeout (the default).
const FAILURE_TIMEOUT_MS: u64 = 300;
/// The pair's `disk-timeout`.
pub const DISK_TIMEOUT_MS: u64 = 2500;
/// Time for the primary to detect that it has lost its connection to the switch, plus its grace period.
const NETWORK_LOSS_DETECTION_MS: u64 = 3000 + 1000;
/// Maximum duration of a handover.
const HANDOVER_MS: u64 = 2000;
/// Maximum delay until a replica retries its request to a store that has recovered.
const CLAIM_RETRY_MS: u64 = 500;
/// Maximum duration of an etcd leader election.
const ELECTION_MS: u64 = 2500;
/// Allowance for the primary election, log replay, takeover and scheduling delays.
const SLACK_MS: u64 = 1500;
/// Three TCP retransmissions, after 200 ms, 400 ms and 800 ms.
const THREE_RETRANSMITS_MS: u64 = 1400;
/// Round trips between the hosts that one request may need.
const ROUND_TRIPS: u64 = 5;
/// With exponential backoff, an outage of T delays a client by up to 2T.
const BACKOFF_FACTOR: u64 = 2;

/// Returns the allowance for the main fault.
fn fault_allowance_ms(fault: Fault) -> u64 {
    match fault {
        Fault::KillPrimary | Fault::KillBackup => 0,
        Fault::CrashPrimary
        | Fault::StopPrimary
        | Fault::StopBackup
        | Fault::CutBoth
        | Fault::CutToBackup
        | Fault::CutToPrimary => BACKOFF_FACTOR * FAILURE_TIMEOUT_MS,
        Fault::HangPrimaryDisk => DISK_TIMEOUT_MS + HANDOVER_MS,
        Fault::FullPrimaryDisk | Fault::Switchover => HANDOVER_MS,
        // A backup with a hung disk stalls the primary until the backup's disk timeout expires and it exits.
        Fault::HangBackupDisk => DISK_TIMEOUT_MS + FAILURE_TIMEOUT_MS,
        Fault::FullBackupDisk => FAILURE_TIMEOUT_MS,
        Fault::CutService => BACKOFF_FACTOR * (NETWORK_LOSS_DETECTION_MS + HANDOVER_MS),
    }
}

/// Returns the allowance for a background fault.
fn background_allowance_ms(background: &BackgroundFault) -> u64 {
    match *background {
        BackgroundFault::Delay { ms, jitter_ms } => ROUND_TRIPS * 2 * (ms + jitter_ms),
        BackgroundFault::Loss { .. } => THREE_RETRANSMITS_MS,
        BackgroundFault::ShortCut { ms } => BACKOFF_FACTOR * ms + THREE_RETRANSMITS_MS,
        BackgroundFault::ShortStopPrimary { ms } | BackgroundFault::ShortStopBackup { ms } => BACKOFF_FACTOR * ms,
        // The guest waits for its own disk, and a lagging backup throttles the primary.
        BackgroundFault::HangPrimaryDisk { ms }
        | BackgroundFault::HangBackupDisk { ms }
        | BackgroundFault::SlowBackupDisk { ms } => ms,
        BackgroundFault::StalledLog { .. } => 0,
        // The slow link queues frames for 100 ms and drops the excess.
        BackgroundFault::SlowLink { .. } => THREE_RETRANSMITS_MS,
    }
}

/// Returns the maximum client wait for a round, in milliseconds. `baseline_wait_ms` is the longest wait seen before any
/// fault, which only the test machine's own load causes.
pub fn max_wait_ms(plan: &Plan, store_kind: StoreKind, baseline_wait_ms: f64) -> f64 {
    let background_faults: u64 = plan.background_faults.iter().map(background_allowance_ms).sum();
    // A second fault occurs during the takeover.
    let second_fault =
        plan.second_fault.map_or(0, |(at_ms, for_ms)| at_ms + BACKOFF_FACTOR * (for_ms + FAILURE_TIMEOUT_MS));
    let recovery = if plan.second_fault.is_none() && plan.fault != Fault::KillPrimary {
        plan.restore_after_ms.min(FAILURE_TIMEOUT_MS)
    } else {
        0
    };
    let outage = plan.store_outage.map_or(0, |loss| BACKOFF_FACTOR * (loss.ms + CLAIM_RETRY_MS));
    let has_election =
        store_kind == StoreKind::Etcd && (plan.etcd_member_outage.is_some() || plan.store_outage.is_some());
    let election = if has_election { BACKOFF_FACTOR * ELECTION_MS } else { 0 };
    (SLACK_MS
        + plan.strategy.max_replay_ms()
        + fault_allowance_ms(plan.fault)
        + background_faults
        + second_fault
        + recovery
        + outage
        + election) as f64
        + baseline_wait_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_below_the_client_timeout() {
        let mut longest = 0.0f64;
        for round in 0..2000 {
            let plan = Plan::generate(3, round, true);
            let allowed = max_wait_ms(&plan, StoreKind::Directory, 0.0);
            assert!(allowed >= SLACK_MS as f64, "{plan:?}");
            longest = longest.max(allowed);
        }
        assert!(longest < 25_000.0, "{longest} ms");
    }

    #[test]
    fn harmless_fault_adds_no_allowance() {
        let plan = |background_faults| Plan {
            background_faults,
            second_fault: None,
            store_outage: None,
            ..Plan::generate(3, 0, true)
        };
        let baseline = max_wait_ms(&plan(vec![]), StoreKind::Directory, 0.0);
        let harmless = [BackgroundFault::StalledLog { side: 0 }, BackgroundFault::StalledLog { side: 1 }];
        assert!((max_wait_ms(&plan(harmless.to_vec()), StoreKind::Directory, 0.0) - baseline).abs() < 0.5);
        assert!(
            max_wait_ms(&plan(vec![BackgroundFault::HangPrimaryDisk { ms: 900 }]), StoreKind::Directory, 0.0)
                > baseline + 800.0
        );
    }
}
