//! Decides which pod writes the status of the set, and what it writes. Performs no I/O, and its decisions read no clock.
//!
//! Invariant: `runningRevision` and the condition Available describe the same guest.

use crate::observation::{Guest, Observation, Verdict, has_booted, revision_of};
use crate::planner::missing_pods;
use pollux_api::spec::Machine;
use pollux_api::{Bottleneck, ContainerState, ContainerStatus, Diagnosis, HostName, State, WorkloadInfo};
use pollux_kubernetes::pod::PodConfig;
use pollux_kubernetes::{ConditionKind, DataPhase, SetStatus};
use std::time::{Duration, Instant};

/// How long the workload must have had no primary before the status says so. That takes it out of its Services, which
/// a failover must not do.
const NO_PRIMARY_DELAY: Duration = Duration::from_secs(4);
/// The exit statuses for a program that cannot be executed or found (POSIX.1-2017, "Exit Status for Commands").
const EXEC_FAILURES: [i32; 2] = [126, 127];

/// Decides whether this pod writes the status.
#[derive(Debug, Default)]
pub(crate) struct WriterElection {
    /// Since when the workload has had no primary.
    no_primary_since: Option<Instant>,
    /// Whether the status has said so in that time.
    was_loss_reported: bool,
}

impl WriterElection {
    /// Returns whether this pod writes the status for `observation`.
    pub(crate) fn handle_observation(&mut self, config: &PodConfig, observation: &Observation, now: Instant) -> bool {
        if !observation.set.owns(config) {
            return false;
        }
        if observation.primary().is_some() {
            *self = Self::default();
            return observation.is_leader();
        }
        let reported_primary = &observation.set.status.primary_pod;
        self.was_loss_reported |= reported_primary.is_none() && self.no_primary_since.is_some();
        let waited = now - *self.no_primary_since.get_or_insert(now);
        // Otherwise the operator reports the loss, if Kubernetes finds it too.
        let is_sure = match reported_primary {
            Some(primary) if *primary == observation.local.0 => waited > NO_PRIMARY_DELAY,
            // That primary has written the status again, so it reaches the API server, although not this pod.
            Some(_) if self.was_loss_reported => false,
            Some(_) => waited > NO_PRIMARY_DELAY && observation.sees_majority(config),
            None => true,
        };
        is_sure && observation.is_leader()
    }

    /// Records that the set has the status for `observation`.
    pub(crate) fn handle_written(&mut self, observation: &Observation) {
        self.was_loss_reported |= observation.primary().is_none();
    }
}

/// Returns the set's status with the workload's state. `failure` is why this pod's last step has failed.
pub(crate) fn describe(config: &PodConfig, observation: &Observation, failure: Option<&str>) -> SetStatus {
    let mut status = observation.set.status.clone();
    match (&observation.workload, failure) {
        (None, _) => status.set_not_running("Pending", failure.unwrap_or(&describe_wait(config, observation))),
        (Some(info), Some(failure)) if info.primary.is_none() && observation.set.is_data_elsewhere() => {
            status.set_not_running("Pending", failure);
        }
        (Some(info), _) if info.diagnosis.state == State::Stopped && observation.set.is_data_elsewhere() => {
            status.set_not_running("Stopped", &describe_wait(config, observation));
        }
        (Some(info), _) => describe_workload(config, observation, info, &mut status),
    }
    describe_template(observation, failure, &mut status);
    status
}

/// Says what a workload that is stopped, or does not exist, waits for.
fn describe_wait(config: &PodConfig, observation: &Observation) -> String {
    let missing = if observation.workload.is_none() { missing_pods(config, observation) } else { 0 };
    match observation.set.status.data {
        None => "the operator has not decided where the data is".into(),
        Some(DataPhase::Released) => "the data is in the claims of the plain workload".into(),
        _ if missing > 0 => {
            format!("the workload waits for {missing} more pods; the condition PodsReady has the cause")
        }
        Some(DataPhase::Importing) => "the data is being copied from the claims of the plain workload".into(),
        Some(DataPhase::Exporting) => "the data is being copied to the claims of the plain workload".into(),
        Some(DataPhase::InSet) => "the workload is being created".into(),
    }
}

/// Sets the condition Applied.
fn describe_template(observation: &Observation, failure: Option<&str>, status: &mut SetStatus) {
    let revision = match &observation.workload {
        Some(info) if info.diagnosis.state == State::Stopped => revision_of(&info.spec),
        _ => status.running_revision.as_ref(),
    };
    let is_applied = revision.is_some() && revision == status.revision.as_ref();
    let (reason, message) = match failure {
        _ if is_applied => ("Applied", "the workload has the current template"),
        Some(failure) => ("Refused", failure),
        None if status.running_revision.is_some() => {
            ("Updating", "the workload restarts with the new template once its primary is in a new pod")
        }
        None => ("NotRunning", "the workload does not run with the current template yet"),
    };
    status.set_condition(ConditionKind::Applied, is_applied, reason, message);
}

/// Turns a hint for the administrator of hosts into one for the user of a set.
fn adapt_hint(hint: &str) -> String {
    let is_about_pods = ["pollux cluster token", "pollux serve daemon", "pollux runner import"];
    if is_about_pods.iter().any(|command| hint.contains(command)) {
        return "the condition PodsReady says which pod is missing".into();
    }
    if hint.contains("for example with `pollux apply`") {
        return "correct spec.template".into();
    }
    // A rollback would last only until the next change of the pods.
    let hint = hint.split("; `pollux rollback").next().unwrap_or(hint);
    let hint = hint.replace("`pollux ", "`kubectl pollux ");
    // A pod that only lacks a node has not lost its data.
    if let Some((_, recovery)) = hint.split_once(" back. Otherwise ") {
        return format!(
            "a missing pod may have the newest data, and the condition PodsReady says why it is missing. If it cannot \
             return, {recovery}"
        );
    }
    hint
}

fn describe_workload(config: &PodConfig, observation: &Observation, info: &WorkloadInfo, status: &mut SetStatus) {
    let node_of = |name: &HostName| observation.hosts.iter().find(|host| host.name == *name)?.rack.clone();
    let Diagnosis { state, cause, hint } = &info.diagnosis;
    let state_name = format!("{state:?}");
    let message = hint.as_deref().map_or_else(|| cause.clone(), |hint| format!("{cause}; {}", adapt_hint(hint)));
    let backups: Vec<_> = info.backups.iter().filter_map(node_of).collect();
    status.state = Some(state_name.clone());
    status.primary = info.primary.as_ref().and_then(node_of);
    status.primary_pod = info.primary.as_ref().map(|name| name.0.clone());
    status.backup = (!backups.is_empty()).then(|| backups.join(","));
    status.failovers = info.failovers.try_into().ok();
    status.set_condition(ConditionKind::Protected, *state == State::Protected, &state_name, &message);
    if info.primary.is_none() {
        status.running_revision = None;
        status.restarts = status.restarts.max(info.restarts.try_into().ok());
    } else if let Some(guest) = &observation.guest {
        status.generation = guest.replica.generation.try_into().ok();
        status.restarts = info.restarts.saturating_add(container_restarts(config, guest)).try_into().ok();
        describe_threads(&info.spec.machine, guest.replica.bottleneck, status);
    }
    let cannot_serve = info.primary.is_none() || matches!(state, State::Blocked | State::Starting | State::Stopping);
    if cannot_serve {
        status.set_condition(ConditionKind::Available, false, &state_name, &message);
    }
    // Without a guest, the primary has just left this pod, and the next one reports.
    let (Some(_), Some(guest)) = (&info.primary, &observation.guest) else { return };
    let is_same_revision = status.running_revision == guest.revision;
    status.running_revision.clone_from(&guest.revision);
    if cannot_serve {
        return;
    }
    match check_guest(config, guest) {
        Availability::Serves => status.set_condition(ConditionKind::Available, true, "Running", "the workload serves"),
        Availability::Fails { reason, cause } => status.set_condition(ConditionKind::Available, false, reason, &cause),
        Availability::AsBefore if is_same_revision => {}
        Availability::AsBefore => {
            status.set_condition(ConditionKind::Available, false, "Starting", "no probe has succeeded yet");
        }
    }
}

/// Returns the containers of the guest that must run. One that only an earlier template has is left out.
fn lasting_containers<'a>(config: &PodConfig, guest: &'a Guest) -> Vec<&'a ContainerStatus> {
    let is_lasting =
        |name: &str| config.containers.iter().any(|container| container.name == name && !container.runs_once);
    guest.replica.containers.iter().filter(|container| is_lasting(&container.name)).collect()
}

fn container_restarts(config: &PodConfig, guest: &Guest) -> u64 {
    lasting_containers(config, guest).iter().map(|container| u64::from(container.starts.saturating_sub(1))).sum()
}

#[derive(Debug)]
enum Availability {
    Serves,
    Fails {
        reason: &'static str,
        cause: String,
    },
    /// The verdict of the earlier primary holds until this one has its own.
    AsBefore,
}

fn check_guest(config: &PodConfig, guest: &Guest) -> Availability {
    if guest.replica.containers.is_empty() {
        // The states of the containers follow the start of the machine by a moment.
        let cause = "the containers have not started yet".into();
        return if has_booted(&guest.replica) {
            Availability::Fails { reason: "Starting", cause }
        } else {
            Availability::AsBefore
        };
    }
    let lasting = lasting_containers(config, guest);
    if let Some(container) = lasting.iter().find(|container| container.state != ContainerState::Running) {
        return describe_container(config, guest, container);
    }
    let mut availability = Availability::Serves;
    for ContainerStatus { name, .. } in lasting {
        match guest.verdicts.get(name) {
            None | Some(Verdict::Passed) => {}
            Some(Verdict::Inherited) => availability = Availability::AsBefore,
            Some(Verdict::Pending) => {
                let cause = format!("in the container {name}, no probe has succeeded yet");
                return Availability::Fails { reason: "ProbeFailed", cause };
            }
            Some(Verdict::Failed(cause)) => {
                return Availability::Fails {
                    reason: "ProbeFailed",
                    cause: format!("in the container {name}, {cause}"),
                };
            }
        }
    }
    availability
}

/// Says why `container` does not run. If it has never started, the cause is a container for which it waits.
fn describe_container(config: &PodConfig, guest: &Guest, container: &ContainerStatus) -> Availability {
    let runs_once =
        |name: &str| config.containers.iter().any(|container| container.name == name && container.runs_once);
    let is_obstacle = |other: &&ContainerStatus| match other.state {
        ContainerState::Running => runs_once(&other.name),
        _ => other.exit_status.is_some_and(|status| status != 0),
    };
    let has_run = container.starts > 0 || container.exit_status.is_some();
    let obstacle = if has_run { None } else { guest.replica.containers.iter().find(is_obstacle) };
    let ContainerStatus { name, state, exit_status, .. } = obstacle.unwrap_or(container);
    let subject = if runs_once(name) { format!("the init container {name}") } else { format!("the container {name}") };
    let Some(status) = exit_status else {
        let activity = if *state == ContainerState::Running { "has not finished" } else { "has not started" };
        return Availability::Fails { reason: "Starting", cause: format!("{subject} {activity}") };
    };
    let meaning = if EXEC_FAILURES.contains(status) { ", so a program is missing or not executable" } else { "" };
    let hint = format!("read `kubectl pollux logs {} --container {name}`", config.spec.name);
    let cause = format!("{subject} has exited with status {status}{meaning}; {hint}");
    Availability::Fails { reason: "ContainerFailed", cause }
}

fn describe_threads(machine: &Machine, bottleneck: Option<Bottleneck>, status: &mut SetStatus) {
    let Machine::Native(native) = machine else { return };
    let is_parallel = native.cpu_count() > 1;
    let reason = match bottleneck {
        Some(Bottleneck::Checkpoints) => "WaitsForCheckpoints",
        Some(Bottleneck::OneCpu) => "WaitsForCpu",
        None if is_parallel => "SeveralCpus",
        None => "OneCpu",
    };
    let mut message = native.describe_threads();
    if let Some(bottleneck) = bottleneck {
        message = format!("{message}; {}", bottleneck.advice("spec.protection.parallelThreads"));
    }
    status.set_condition(ConditionKind::ParallelThreads, is_parallel, reason, &message);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{config, running, stopped, without_workload};

    fn guest(observation: &mut Observation) -> &mut Guest {
        observation.guest.as_mut().unwrap()
    }

    fn message(status: &SetStatus) -> &str {
        &status.conditions.iter().find(|condition| condition.kind == "Available").unwrap().message
    }

    /// Returns a workload that serves, and whose status says so.
    fn reported() -> Observation {
        let mut observation = running();
        observation.set.status = describe(&config(), &observation, None);
        observation
    }

    #[test]
    fn running_workload_is_available_and_applied_but_never_ready() {
        let status = reported().set.status;
        assert!(status.is_true(ConditionKind::Available) && status.is_true(ConditionKind::Applied));
        assert_eq!(status.running_revision.as_deref(), Some("new"));
        assert!(status.conditions.iter().all(|condition| condition.kind != "Ready"));
    }

    #[test]
    fn old_guest_is_not_applied_although_the_record_has_the_new_template() {
        for (state, is_available) in [(State::Restarting, true), (State::Stopping, false)] {
            let mut observation = reported();
            guest(&mut observation).revision = Some("old".into());
            observation.workload.as_mut().unwrap().diagnosis.state = state;
            let status = describe(&config(), &observation, None);
            assert_eq!(status.running_revision.as_deref(), Some("old"));
            assert!(!status.is_true(ConditionKind::Applied));
            assert_eq!(status.is_true(ConditionKind::Available), is_available);
        }
    }

    #[test]
    fn verdict_is_inherited_only_with_the_same_revision() {
        for (earlier, is_available) in [("new", true), ("old", false)] {
            let mut observation = reported();
            observation.set.status.running_revision = Some(earlier.into());
            guest(&mut observation).verdicts.insert("main".into(), Verdict::Inherited);
            assert_eq!(describe(&config(), &observation, None).is_true(ConditionKind::Available), is_available);
        }
    }

    #[test]
    fn message_names_the_container_and_the_cause() {
        let mut observation = reported();
        guest(&mut observation).verdicts.insert("main".into(), Verdict::Failed("it is slow".into()));
        assert_eq!(message(&describe(&config(), &observation, None)), "in the container main, it is slow");

        let waiting = |name: &str| ContainerStatus { name: name.into(), ..ContainerStatus::default() };
        let init = ContainerStatus { state: ContainerState::Running, starts: 1, ..waiting("init") };
        guest(&mut observation).replica.containers = vec![waiting("main"), init];
        assert_eq!(message(&describe(&config(), &observation, None)), "the init container init has not finished");

        guest(&mut observation).replica.containers[1] = ContainerStatus { exit_status: Some(127), ..waiting("init") };
        let status = describe(&config(), &observation, None);
        assert!(message(&status).starts_with("the init container init has exited with status 127, so a program"));
        assert!(!status.is_true(ConditionKind::Available));
    }

    #[test]
    fn workload_that_waits_for_a_pod_points_to_it_before_a_recovery() {
        for hosts in ["all hosts", "b"] {
            let hint = format!("bring {hosts} back. Otherwise `pollux cluster recover db` lists the copies");
            let mut observation = stopped();
            let diagnosis = Diagnosis { state: State::Down, cause: "it waits".into(), hint: Some(hint) };
            observation.workload.as_mut().unwrap().diagnosis = diagnosis;
            let status = describe(&config(), &observation, None);
            assert_eq!(
                message(&status),
                "it waits; a missing pod may have the newest data, and the condition PodsReady says why it is missing. \
                 If it cannot return, `kubectl pollux cluster recover db` lists the copies"
            );
        }
    }

    #[test]
    fn restarts_count_those_of_containers_but_not_of_init_containers() {
        let mut observation = running();
        observation.workload.as_mut().unwrap().restarts = 1;
        for container in &mut guest(&mut observation).replica.containers {
            container.starts = 3;
        }
        assert_eq!(describe(&config(), &observation, None).restarts, Some(3));
    }

    #[test]
    fn stopped_workload_is_applied_and_a_failed_transfer_is_pending() {
        let mut observation = stopped();
        let status = describe(&config(), &observation, None);
        assert!(status.is_true(ConditionKind::Applied) && status.running_revision.is_none());
        observation.set.status.data = Some(DataPhase::Exporting);
        let status = describe(&config(), &observation, Some("cannot export"));
        assert_eq!(status.state.as_deref(), Some("Pending"));
        assert_eq!(message(&status), "cannot export");
    }

    #[test]
    fn loss_of_the_primary_is_reported_only_after_a_failover_would_have_ended() {
        let mut observation = without_workload();
        observation.set.status.primary_pod = Some("b".into());
        let mut election = WriterElection::default();
        let start = Instant::now();
        assert!(!election.handle_observation(&config(), &observation, start));
        assert!(election.handle_observation(&config(), &observation, start + 2 * NO_PRIMARY_DELAY));
        election.handle_written(&observation);
        assert!(!election.handle_observation(&config(), &observation, start + 3 * NO_PRIMARY_DELAY));
    }
}
