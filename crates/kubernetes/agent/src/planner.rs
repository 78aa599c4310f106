//! Decides what this pod does to the workload next. Performs no I/O, and reads no clock.
//!
//! Invariants:
//! - The workload is created or started only while the set has the current data.
//! - A pod concludes that a persistent volume does not exist only while every pod is up. A set that was deleted and
//!   created again has an empty store, into which the pods first write back what their volumes hold.
//! - An import replaces no volume that a workload has.
//! - Only a pod with the set's current template changes the specification, so a rolling update never goes back.

use crate::observation::{Observation, has_only_ephemeral_volumes, has_persistent_volumes, revision_of};
use pollux_api::{DesiredState, State, WorkloadInfo};
use pollux_kubernetes::pod::PodConfig;
use pollux_kubernetes::{DataPhase, Transfer};
use std::time::{Duration, Instant};

/// The pause after a failure, which doubles with each further one. Each attempt packs the image or copies a volume.
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(5);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(300);
/// How long the workload must have had no primary before another pod changes it. A handover takes less.
const NO_PRIMARY_DELAY: Duration = Duration::from_secs(3);
/// How long a restart waits for the files of another pod, which may have ended, before this one provides them again.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);
/// How long ephemeral volumes must have been unusable before they are given up. A new daemon reports in less.
const LOST_VOLUMES_DELAY: Duration = Duration::from_secs(5);

/// What a pod does to the workload.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Creates the workload from this pod's template, and starts it.
    Create,
    /// Gives the workload this pod's template and files. It restarts if they differ from its own.
    Apply,
    /// Like `Apply`, because the Secrets and ConfigMaps behind the variables may have changed, and starts the workload.
    Start,
    Stop,
    /// Removes the stopped workload. Its persistent volumes stay.
    Remove,
    /// Replaces the volumes with the content of the claims, and completes the transfer.
    Import(Transfer),
    /// Fails, because both the claims and the workload have data.
    RefuseImport,
    /// Replaces the content of the claims with the volumes, removes the workload, and completes the transfer.
    Export(Transfer),
}

/// The time at which a condition has started to hold.
#[derive(Clone, Copy, Debug, Default)]
struct Since(Option<Instant>);

impl Since {
    /// Returns for how long the condition has held.
    fn update(&mut self, holds: bool, now: Instant) -> Duration {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0.map_or(Duration::ZERO, |since| now - since)
    }
}

/// For how long each condition of the workload has held.
#[derive(Clone, Copy, Debug, Default)]
struct Durations {
    no_primary: Duration,
    restarting: Duration,
    lost_volumes: Duration,
}

#[derive(Debug)]
struct Failure {
    step: Step,
    message: String,
    at: Instant,
    delay: Duration,
}

/// Returns one step at a time, and delays the repetition of one that has failed.
#[derive(Debug, Default)]
pub(crate) struct Planner {
    in_progress: Option<Step>,
    failure: Option<Failure>,
    no_primary: Since,
    restarting: Since,
    lost_volumes: Since,
}

impl Planner {
    /// Why the step that is still needed has failed, and what to do.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_ref().map(|failure| &*failure.message)
    }

    /// Returns the step to begin now. The caller passes its result to [`Planner::handle_result`].
    pub(crate) fn handle_observation(
        &mut self,
        config: &PodConfig,
        observation: &Observation,
        now: Instant,
    ) -> Option<Step> {
        let is_restarting = observation.workload.as_ref().is_some_and(|info| info.diagnosis.state == State::Restarting);
        let durations = Durations {
            no_primary: self.no_primary.update(observation.primary().is_none(), now),
            restarting: self.restarting.update(is_restarting, now),
            lost_volumes: self.lost_volumes.update(observation.has_lost_volumes, now),
        };
        if self.in_progress.is_some() {
            return None;
        }
        let step = choose_step(config, observation, durations);
        self.failure.take_if(|failure| Some(&failure.step) != step.as_ref());
        if self.failure.as_ref().is_some_and(|failure| now < failure.at + failure.delay) {
            return None;
        }
        self.in_progress.clone_from(&step);
        step
    }

    /// Ends the step in progress. The error says why it has failed, and what to do.
    pub(crate) fn handle_result(&mut self, result: Result<(), String>, now: Instant) {
        let step = self.in_progress.take().expect("only a step in progress has a result");
        let delay = self.failure.as_ref().map_or(FIRST_RETRY_DELAY, |last| MAX_RETRY_DELAY.min(2 * last.delay));
        self.failure = result.err().map(|message| Failure { step, message, at: now, delay });
    }
}

/// Returns how many more pods must be up before the workload can be created, or its volumes can be copied without it.
pub(crate) fn missing_pods(config: &PodConfig, observation: &Observation) -> usize {
    let spec = &config.spec;
    let needed = if has_persistent_volumes(spec) { config.pods } else { 1 + spec.protection.backups };
    usize::from(needed).saturating_sub(observation.hosts_up().count())
}

fn choose_step(config: &PodConfig, observation: &Observation, durations: Durations) -> Option<Step> {
    let set = &observation.set;
    if set.owns(config) && set.is_data_elsewhere() && observation.is_leader() {
        return move_data(config, observation);
    }
    if !set.should_run(config) || set.status.revision.as_ref() != Some(&config.revision) {
        return None;
    }
    let Some(info) = &observation.workload else {
        return (observation.is_leader() && missing_pods(config, observation) == 0).then_some(Step::Create);
    };
    let is_given_up = info.desired == DesiredState::Stopped || observation.has_lost_volumes;
    if has_only_ephemeral_volumes(&info.spec) && is_given_up {
        return discard_workload(config, observation, info, durations);
    }
    // The primary's pod has the memory and the mounts of its template, and the old one keeps serving until then.
    let is_primary = info.primary.as_ref() == Some(&observation.local);
    let is_idle = durations.no_primary > NO_PRIMARY_DELAY;
    let is_outdated = revision_of(&info.spec) != Some(&config.revision);
    let is_update_due = is_outdated && (is_primary || is_idle);
    if is_update_due || has_lost_files(config, observation, info, durations) {
        return Some(Step::Apply);
    }
    (!is_outdated && info.desired == DesiredState::Stopped && observation.is_leader()).then_some(Step::Start)
}

/// Returns the leader's step in the phases other than InSet.
fn move_data(config: &PodConfig, observation: &Observation) -> Option<Step> {
    match &observation.workload {
        Some(info) if info.desired == DesiredState::Running => return Some(Step::Stop),
        Some(info) if info.diagnosis.state != State::Stopped => return None,
        None if missing_pods(config, observation) > 0 => return None,
        _ => {}
    }
    if let Some(transfer) = observation.set.pending_transfer(DataPhase::Exporting) {
        return Some(Step::Export(transfer.clone()));
    }
    let transfer = observation.set.pending_transfer(DataPhase::Importing)?;
    Some(match &observation.workload {
        None => Step::Import(transfer.clone()),
        Some(info) if has_persistent_volumes(&info.spec) => Step::RefuseImport,
        Some(_) => Step::Remove,
    })
}

/// Removes a workload with only ephemeral volumes, so that it is created again. Its copies end with their pods, and the
/// cluster would then wait for a recovery. It counts as stopped only once no pod that is down can still run it.
fn discard_workload(
    config: &PodConfig,
    observation: &Observation,
    info: &WorkloadInfo,
    durations: Durations,
) -> Option<Step> {
    if !observation.is_leader() {
        return None;
    }
    if info.desired == DesiredState::Stopped {
        return (info.diagnosis.state == State::Stopped).then_some(Step::Remove);
    }
    (durations.lost_volumes > LOST_VOLUMES_DELAY && runs_nowhere(config, observation)).then_some(Step::Stop)
}

/// Whether this pod must supply the images again. Without persistent volumes, the files of a set end with their pods.
fn has_lost_files(config: &PodConfig, observation: &Observation, info: &WorkloadInfo, durations: Durations) -> bool {
    if observation.has_boot_files || !observation.is_leader() {
        return false;
    }
    if info.primary.is_some() {
        return durations.restarting > FETCH_TIMEOUT;
    }
    durations.no_primary > NO_PRIMARY_DELAY && !has_persistent_volumes(&info.spec) && runs_nowhere(config, observation)
}

fn runs_nowhere(config: &PodConfig, observation: &Observation) -> bool {
    observation.sees_majority(config) && observation.hosts_up().all(|host| host.workloads.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{config, make_ephemeral, running, stopped, without_workload};
    use pollux_api::{HostName, HostState};
    use pollux_kubernetes::pod::REVISION_LABEL;

    const LONG: Duration = Duration::from_secs(60);

    /// Returns the step after the observation has been the same for `duration`.
    fn step_after(config: &PodConfig, observation: &Observation, duration: Duration) -> Option<Step> {
        let mut planner = Planner::default();
        let start = Instant::now();
        let first = planner.handle_observation(config, observation, start);
        first.or_else(|| planner.handle_observation(config, observation, start + duration))
    }

    fn step(observation: &Observation) -> Option<Step> {
        step_after(&config(), observation, Duration::ZERO)
    }

    fn workload(observation: &mut Observation) -> &mut WorkloadInfo {
        observation.workload.as_mut().unwrap()
    }

    fn transfer() -> Transfer {
        Transfer { id: "1".into(), ip: "10.0.0.9".into(), volumes: vec!["data".into()] }
    }

    fn in_phase(mut observation: Observation, phase: DataPhase) -> Observation {
        observation.set.status.data = Some(phase);
        observation.set.status.transfer = Some(transfer());
        observation
    }

    fn down() -> Observation {
        let mut observation = stopped();
        workload(&mut observation).desired = DesiredState::Running;
        workload(&mut observation).diagnosis.state = State::Down;
        observation
    }

    #[test]
    fn only_persistent_volumes_make_the_creation_wait_for_all_pods() {
        let mut observation = without_workload();
        assert_eq!(step(&observation), Some(Step::Create));
        observation.hosts[2].state = HostState::Down;
        assert_eq!(step(&observation), None);
        let mut config = config();
        make_ephemeral(&mut config.spec);
        assert_eq!(step_after(&config, &observation, Duration::ZERO), Some(Step::Create));
    }

    #[test]
    fn workload_is_created_or_started_only_by_the_leader_of_a_current_set_that_has_the_data() {
        let changes: [fn(&mut Observation); 8] = [
            |observation| observation.local = HostName("b".into()),
            |observation| observation.set.spec.replicas = Some(0),
            |observation| observation.set.metadata.uid = "other".into(),
            |observation| observation.set.metadata.deletion_timestamp = Some("now".into()),
            |observation| observation.set.status.revision = Some("newer".into()),
            |observation| observation.set.status.data = None,
            |observation| observation.set.status.data = Some(DataPhase::Importing),
            |observation| observation.set.status.data = Some(DataPhase::Released),
        ];
        assert_eq!(step(&stopped()), Some(Step::Start));
        for change in changes {
            for mut observation in [without_workload(), stopped()] {
                change(&mut observation);
                assert_eq!(step_after(&config(), &observation, LONG), None);
            }
        }
    }

    #[test]
    fn template_is_applied_by_the_primary_or_once_there_is_none() {
        assert_eq!(step_after(&config(), &running(), LONG), None);
        let mut observation = running();
        workload(&mut observation).spec.labels.insert(REVISION_LABEL.into(), "old".into());
        assert_eq!(step(&observation), Some(Step::Apply));
        workload(&mut observation).primary = Some(HostName("b".into()));
        assert_eq!(step_after(&config(), &observation, LONG), None);
        workload(&mut observation).primary = None;
        assert_eq!(step(&observation), None);
        assert_eq!(step_after(&config(), &observation, LONG), Some(Step::Apply));
    }

    #[test]
    fn lost_files_are_supplied_again_unless_they_are_on_persistent_volumes() {
        let mut observation = down();
        observation.has_boot_files = false;
        assert_eq!(step_after(&config(), &observation, LONG), None);
        make_ephemeral(&mut workload(&mut observation).spec);
        assert_eq!(step_after(&config(), &observation, LONG), Some(Step::Apply));

        let mut observation = running();
        observation.has_boot_files = false;
        workload(&mut observation).diagnosis.state = State::Restarting;
        assert_eq!(step_after(&config(), &observation, FETCH_TIMEOUT), None);
        assert_eq!(step_after(&config(), &observation, LONG), Some(Step::Apply));
    }

    #[test]
    fn workload_that_has_lost_its_ephemeral_volume_is_stopped_and_removed() {
        let mut observation = down();
        make_ephemeral(&mut workload(&mut observation).spec);
        assert_eq!(step_after(&config(), &observation, LONG), None, "it is down for another reason");
        observation.has_lost_volumes = true;
        assert_eq!(step(&observation), None);
        assert_eq!(step_after(&config(), &observation, LONG), Some(Step::Stop));
        observation.hosts[1].workloads.push("db".into());
        assert_eq!(step_after(&config(), &observation, LONG), None, "a replica may take over");

        workload(&mut observation).desired = DesiredState::Stopped;
        workload(&mut observation).diagnosis.state = State::Stopping;
        assert_eq!(step_after(&config(), &observation, LONG), None);
        workload(&mut observation).diagnosis.state = State::Stopped;
        assert_eq!(step(&observation), Some(Step::Remove));
    }

    #[test]
    fn import_waits_for_all_pods_and_replaces_no_volume_of_a_workload() {
        let mut observation = in_phase(without_workload(), DataPhase::Importing);
        assert_eq!(step(&observation), Some(Step::Import(transfer())));
        observation.hosts[2].state = HostState::Down;
        assert_eq!(step(&observation), None);

        assert_eq!(step(&in_phase(running(), DataPhase::Importing)), Some(Step::Stop));
        let mut observation = in_phase(stopped(), DataPhase::Importing);
        assert_eq!(step(&observation), Some(Step::RefuseImport));
        make_ephemeral(&mut workload(&mut observation).spec);
        assert_eq!(step(&observation), Some(Step::Remove));
    }

    #[test]
    fn export_follows_the_stop_and_is_repeated_until_it_is_complete() {
        assert_eq!(step(&in_phase(running(), DataPhase::Exporting)), Some(Step::Stop));
        let mut observation = in_phase(stopped(), DataPhase::Exporting);
        observation.set.spec.replicas = Some(0);
        observation.set.status.revision = Some("newer".into());
        assert_eq!(step(&observation), Some(Step::Export(transfer())));
        workload(&mut observation).diagnosis.state = State::Stopping;
        assert_eq!(step(&observation), None);
        observation.workload = None;
        assert_eq!(step(&observation), Some(Step::Export(transfer())));
        observation.set.status.completed_transfer = Some(transfer().id);
        assert_eq!(step(&observation), None);
    }

    #[test]
    fn failure_delays_only_the_same_step() {
        let mut planner = Planner::default();
        let start = Instant::now();
        let plan = |planner: &mut Planner, observation, at| planner.handle_observation(&config(), &observation, at);
        assert_eq!(plan(&mut planner, stopped(), start), Some(Step::Start));
        assert_eq!(plan(&mut planner, stopped(), start), None, "the step is in progress");
        planner.handle_result(Err("cause".into()), start);
        assert_eq!(plan(&mut planner, stopped(), start), None);
        let later = start + FIRST_RETRY_DELAY;
        assert_eq!(plan(&mut planner, stopped(), later), Some(Step::Start));
        planner.handle_result(Err("cause".into()), later);
        assert_eq!(plan(&mut planner, stopped(), later + FIRST_RETRY_DELAY), None);
        assert_eq!(planner.failure(), Some("cause"));
        assert_eq!(
            plan(&mut planner, in_phase(running(), DataPhase::Exporting), later + FIRST_RETRY_DELAY),
            Some(Step::Stop)
        );
        assert_eq!(planner.failure(), None);
    }
}
