//! Upper bounds on client wait time for each fault.
//!
//! The bound of a round is the sum of its faults' allowances, because they can all affect one request. The
//! allowances follow from the pair's settings. After an outage the client waits for TCP's next
//! retransmission, which can double the delay ([`BACKOFF_FACTOR`]).

use super::plan::{BackgroundFault, Fault, Plan};
use super::store::StoreKind;

/// The pair's failure timeout (the default).
const FAILURE_MS: u64 = 300;
/// The pair's `disk-timeout`.
pub const DISK_HANG_MS: u64 = 2500;
/// Time to detect the loss of the switch port, plus the primary's grace period.
const SERVICE_LOST_MS: u64 = 3000 + 1000;
/// Maximum duration of a handover.
const HANDOVER_MS: u64 = 2000;
/// Maximum delay until a recovered arbiter receives the next request.
const CLAIM_RETRY_MS: u64 = 500;
/// Maximum duration of an etcd leader election.
const ELECTION_MS: u64 = 2500;
/// Allowance for the claim, replay, takeover and scheduling delays.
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
        | Fault::CutToPrimary => BACKOFF_FACTOR * FAILURE_MS,
        Fault::HangPrimaryDisk => DISK_HANG_MS + HANDOVER_MS,
        Fault::FullPrimaryDisk | Fault::Switchover => HANDOVER_MS,
        // A blocked backup stalls the primary until the backup leaves.
        Fault::HangBackupDisk => DISK_HANG_MS + FAILURE_MS,
        Fault::FullBackupDisk => FAILURE_MS,
        Fault::CutService => BACKOFF_FACTOR * (SERVICE_LOST_MS + HANDOVER_MS),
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

/// Returns the maximum client wait for a round, in milliseconds. `quiet_ms` is the longest wait seen before
/// any fault, which is due to the test machine alone.
pub fn allowed_ms(plan: &Plan, arbiter: StoreKind, quiet_ms: f64) -> f64 {
    let background_faults: u64 = plan.background_faults.iter().map(background_allowance_ms).sum();
    // A second fault occurs during the takeover.
    let second = plan.second.map_or(0, |(at_ms, for_ms)| at_ms + BACKOFF_FACTOR * (for_ms + FAILURE_MS));
    let recovery =
        if plan.second.is_none() && plan.fault != Fault::KillPrimary { plan.back_ms.min(FAILURE_MS) } else { 0 };
    let outage = plan.arbiter_loss.map_or(0, |loss| BACKOFF_FACTOR * (loss.ms + CLAIM_RETRY_MS));
    let has_election = arbiter == StoreKind::Etcd && (plan.member.is_some() || plan.arbiter_loss.is_some());
    let election = if has_election { BACKOFF_FACTOR * ELECTION_MS } else { 0 };
    (SLACK_MS
        + plan.strategy.allowed_ms()
        + fault_allowance_ms(plan.fault)
        + background_faults
        + second
        + recovery
        + outage
        + election) as f64
        + quiet_ms
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_are_below_the_client_timeout() {
        let mut longest = 0.0f64;
        for round in 0..2000 {
            let plan = Plan::draw(3, round, true);
            let allowed = allowed_ms(&plan, StoreKind::Directory, 0.0);
            assert!(allowed >= SLACK_MS as f64, "{plan:?}");
            longest = longest.max(allowed);
        }
        assert!(longest < 25_000.0, "{longest} ms");
    }

    #[test]
    fn harmless_fault_adds_no_allowance() {
        let plan =
            |background_faults| Plan { background_faults, second: None, arbiter_loss: None, ..Plan::draw(3, 0, true) };
        let baseline = allowed_ms(&plan(vec![]), StoreKind::Directory, 0.0);
        let harmless = [BackgroundFault::StalledLog { side: 0 }, BackgroundFault::StalledLog { side: 1 }];
        assert!((allowed_ms(&plan(harmless.to_vec()), StoreKind::Directory, 0.0) - baseline).abs() < 0.5);
        assert!(
            allowed_ms(&plan(vec![BackgroundFault::HangPrimaryDisk { ms: 900 }]), StoreKind::Directory, 0.0)
                > baseline + 800.0
        );
    }
}
