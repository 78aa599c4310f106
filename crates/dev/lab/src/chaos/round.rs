//! One round: a fault of a protected cluster, its repair, and the checks.

use super::Chaos;
use super::checker::check_histories;
use super::fault::Fault;
use super::history::HistoryClients;
use super::inject::LastPrimary;
use super::operator::Outcome;
use crate::cluster::deployment::are_served;
use crate::cluster::sleep_up_to;
use crate::cluster::workload::Service;
use anyhow::{Result, ensure};
use pollux_testbed::LocalCluster;
use std::time::{Duration, Instant};

/// A longer time without responses during a fault that is tolerated counts as an outage.
const OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest time for which a fault lasts after the workloads have resumed.
const MAX_FAULT_DURATION: Duration = Duration::from_secs(2);
/// The longest brief fault. It reaches past the failure timeout, so that some end during the takeover.
const MAX_BRIEF_DURATION: Duration = Duration::from_millis(450);
/// The longest time for which the clients run before the fault.
const MAX_WARM_UP: Duration = Duration::from_millis(500);
/// How long the cluster must ask for `pollux cluster recover` after a restore before the operator runs it.
const RECOVER_DELAY: Duration = Duration::from_secs(30);

/// What a fault hits.
pub struct Target {
    /// An index into the deployment's clients.
    pub workload: usize,
    /// The hosts of that workload's replicas, the primary's first.
    pub placement: Vec<usize>,
    pub host: usize,
    /// Whether an operator's command precedes the fault, and may have changed the placement.
    pub has_command: bool,
}

/// The clients of one workload during a round.
struct Observer {
    disconnects_before: u64,
    /// Whether the guarantees allow the workload to stop serving, and its connections to end.
    may_be_interrupted: bool,
    history: Option<HistoryClients>,
}

impl Chaos<'_> {
    pub(super) fn run_round(&mut self, fault: Fault) -> Result<()> {
        let workload = self.choose(self.deployment.clients.len());
        let mut observers = self.start_observers(fault, workload)?;
        if self.choose(4) == 0 {
            self.change_strategy(workload)?;
        }
        let target = self.choose_target(fault, workload)?;
        let host_name = LocalCluster::host_name(target.host);
        let name = &self.deployment.clients[workload].name;
        tracing::info!("round {}: {fault:?} of {host_name}; {name} is on {:?}", self.round, target.placement);
        if self.choose(3) == 0 {
            self.slow_down(target.host)?;
        }
        sleep_up_to(&mut self.random, MAX_WARM_UP);

        let mut outcome = Outcome::default();
        if fault.is_procedure() {
            let loses_host = self.choose(3) != 0;
            self.run_procedure(fault, &target, loses_host)?;
        } else if target.has_command {
            outcome = self.run_command(workload);
            observers[workload].may_be_interrupted |= outcome.restarts;
            sleep_up_to(&mut self.random, MAX_WARM_UP);
        }

        let last_primaries = self.inject(fault, &target)?;
        self.wait_during(fault, &target, &outcome, &observers)?;
        self.repair(fault, &target)?;
        if let Some(command) = outcome.undo {
            self.run_until_accepted(0, &command)?;
        }
        self.wait_until_recovered(fault, &last_primaries)?;
        self.check(fault, observers)?;
        if matches!(fault, Fault::RejoinHost | Fault::ReplaceHost) {
            self.check_member(target.host)?;
        }
        if self.choose(8) == 0 {
            self.save_store()?;
        }
        Ok(())
    }

    fn start_observers(&mut self, fault: Fault, workload: usize) -> Result<Vec<Observer>> {
        let mut observers = Vec::new();
        for (index, client) in self.deployment.clients.iter().enumerate() {
            let history = match client.service {
                Service::Postgres => None,
                Service::Redis | Service::RedisVm => {
                    Some(HistoryClients::start(client.address, self.round, self.random.below(1 << 32)))
                }
            };
            observers.push(Observer {
                disconnects_before: client.observations()?.disconnects,
                may_be_interrupted: fault.stops_all_hosts() || (fault.restarts_its_workload() && index == workload),
                history,
            });
        }
        Ok(observers)
    }

    /// Waits until all hosts are sound and all workloads protected. Chooses the primary's host in half of the rounds.
    fn choose_target(&mut self, fault: Fault, workload: usize) -> Result<Target> {
        self.wait_for_sound_hosts()?;
        let workloads = self.deployment.recover()?;
        let placement = self.deployment.testbed.placement(&workloads[workload])?;
        let others: Vec<_> = self.deployment.replica_hosts().filter(|host| *host != placement[0]).collect();
        let other = self.random.pick(&others);
        let host = self.random.pick(&[placement[0], other]);
        let adds_command = self.choose(4) == 0;
        let has_command = fault == Fault::Command || (adds_command && fault.allows_command());
        Ok(Target { workload, placement, host, has_command })
    }

    /// Lets the fault last. Fails if a workload does not serve that should.
    fn wait_during(&mut self, fault: Fault, target: &Target, outcome: &Outcome, observers: &[Observer]) -> Result<()> {
        let is_brief = self.choose(3) == 0;
        if is_brief && fault.can_be_brief() {
            tracing::info!("  the fault is brief");
            sleep_up_to(&mut self.random, MAX_BRIEF_DURATION);
            return Ok(());
        }
        // After a drain no host may be eligible, and after a restart the broken host may have the only current copy.
        let can_react = outcome.undo.is_none() && !outcome.restarts;
        if can_react && fault.makes_host_faulty() {
            self.wait_for_evacuation(target.host)?;
        }
        if can_react && fault == Fault::SlowDisk {
            self.test_takeover(target)?;
        }
        // The survivor pauses until the store returns.
        if fault != Fault::KillWithoutStore {
            for (client, observer) in self.deployment.clients.iter().zip(observers) {
                if !observer.may_be_interrupted {
                    let is_served = are_served(&[client], OUTAGE_TIMEOUT)?;
                    ensure!(is_served, "{} has not served for {OUTAGE_TIMEOUT:?}", client.name);
                }
            }
        }
        sleep_up_to(&mut self.random, MAX_FAULT_DURATION);
        Ok(())
    }

    fn wait_until_recovered(&mut self, fault: Fault, last_primaries: &[LastPrimary]) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let repaired_at = Instant::now();
        self.deployment.recover_with(|reason| {
            // No fault of a round may cause a fork, so none is accepted.
            if repaired_at.elapsed() < RECOVER_DELAY || reason.contains("has forked") {
                return;
            }
            for LastPrimary { name, host } in last_primaries {
                if !reason.contains(&format!("recover {name}")) {
                    continue;
                }
                tracing::warn!("  manual recovery: {reason}");
                match testbed
                    .run(0, &["cluster", "recover", name, "--yes", "--from", &LocalCluster::host_name(*host).0])
                {
                    Ok(_) => self.statistics.manual_recoveries += 1,
                    Err(error) => tracing::warn!("  {error}"),
                }
            }
        })?;
        tracing::info!("  protected {:.1?} after the repair", repaired_at.elapsed());
        self.statistics.repair_to_protected.entry(fault).or_default().push(repaired_at.elapsed());
        Ok(())
    }

    /// Checks the data first, because a lost write matters more than a lost connection.
    fn check(&mut self, fault: Fault, observers: Vec<Observer>) -> Result<()> {
        for (client, observer) in self.deployment.clients.iter().zip(observers) {
            let name = &client.name;
            let mut disconnects = client.observations()?.disconnects - observer.disconnects_before;
            if let Some(clients) = observer.history {
                let (histories, list) = clients.finish()?;
                let result = check_histories(&histories, &list);
                ensure!(
                    result.failures.is_empty(),
                    "{name} has lost or contradicted data: {}",
                    result.failures.join("; ")
                );
                self.statistics.operations += histories.iter().map(|history| history.operations.len()).sum::<usize>();
                self.statistics.undecided_keys += result.undecided_keys;
                disconnects += histories.iter().map(|history| history.disconnects).sum::<u64>();
            }
            let gap = client.take_gap();
            tracing::info!("  {name}: longest gap {gap:.1?}, {disconnects} connections ended");
            if !observer.may_be_interrupted {
                ensure!(
                    disconnects == 0,
                    "{disconnects} connections to {name} have ended, which this fault does not allow"
                );
                ensure!(gap < OUTAGE_TIMEOUT, "{name} has not served for {gap:.1?}");
                self.statistics.gaps.entry(fault).or_default().push(gap);
            }
        }
        Ok(())
    }
}
