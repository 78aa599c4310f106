//! Carries out the planner's steps with the daemon. Each step can be repeated after a failure or a crash at any point.

use crate::observation::read_workload;
use crate::planner::Step;
use crate::{Pod, set, template, transfer};
use anyhow::{Context, Result, ensure};
use pollux_api::archive::Archive;
use pollux_api::{Error, ErrorCode};
use pollux_replica::ErrorExt;
use std::sync::atomic::Ordering;

/// The error says why the step has failed, and what to do.
pub(crate) fn execute(pod: &Pod, step: &Step) -> Result<(), String> {
    let name = pod.workload_name();
    let (verb, result) = match step {
        Step::Create => ("create", create(pod)),
        Step::Apply => ("change", apply(pod)),
        Step::Start => ("start", apply(pod).and_then(|()| start(pod))),
        Step::Stop => ("stop", stop(pod)),
        Step::Remove => ("remove", remove(pod)),
        Step::Import(transfer) => ("import the data of", transfer::import(pod, transfer)),
        Step::RefuseImport => ("import the data of", Err(data_conflict(name).into())),
        Step::Export(transfer) => ("export the data of", transfer::export(pod, transfer)),
    };
    let Err(error) = result else { return Ok(()) };
    let mut error = Error::from_chain(error.as_ref());
    if !error.message.starts_with("cannot ") {
        error = error.context(format!("cannot {verb} {name}"));
    }
    tracing::warn!("{}", error.to_line());
    Err(error.to_line())
}

fn data_conflict(name: &str) -> Error {
    let hint = format!(
        "to discard the set's data, delete the set, run `kubectl delete pvc --selector pollux.dev/set={name}`, and \
         create the set again"
    );
    Error::new(ErrorCode::WrongState, "both the claims to import and the set's own claims have data").hint(hint)
}

fn create(pod: &Pod) -> Result<()> {
    tracing::info!("creating {} from this pod's containers", pod.workload_name());
    let workload = template::build_workload(pod)?;
    require_start_allowed(pod)?;
    pod.daemon.create(&Archive::new(&workload.spec)?)?;
    start(pod)
}

fn apply(pod: &Pod) -> Result<()> {
    tracing::info!("giving {} the template of this pod", pod.workload_name());
    let workload = template::build_workload(pod)?;
    let old = read_workload(pod)?.context("the workload has just been removed")?;
    pod.daemon.apply(&Archive::new(&Archive::spec_for_update(&old.spec, workload.spec.clone()))?, false)?;
    Ok(())
}

fn start(pod: &Pod) -> Result<()> {
    require_start_allowed(pod)?;
    pod.daemon.start(pod.workload_name())?;
    Ok(())
}

/// The planner has decided with the watch's copy of the set, and before the image was packed.
fn require_start_allowed(pod: &Pod) -> Result<()> {
    ensure!(!pod.is_terminating.load(Ordering::Relaxed), "the pod {} is terminating", pod.name);
    ensure!(set::read(pod)?.is_some_and(|set| set.should_run(&pod.config)), "the set has just been stopped");
    Ok(())
}

fn stop(pod: &Pod) -> Result<()> {
    tracing::info!("stopping {}", pod.workload_name());
    pod.daemon.stop(pod.workload_name(), None)?;
    Ok(())
}

/// Removes the stopped workload and its ephemeral volume, and waits until they are gone.
pub(crate) fn remove(pod: &Pod) -> Result<()> {
    tracing::info!("removing {}; its persistent volumes stay", pod.workload_name());
    pod.daemon.wait(pod.daemon.remove(pod.workload_name(), true)?, |_| {})?;
    Ok(())
}
