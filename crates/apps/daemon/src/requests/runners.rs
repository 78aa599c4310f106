//! Chooses the runner that a running workload gets.
//!
//! Invariant: the hosts of all its replicas have that runner. A backup without it would fail at the step of the change.

use pollux_api::{Error, ErrorCode};
use pollux_cluster::{ClusterView, WorkloadState};

/// Returns the digest that starts with `prefix`, or else that of the current runner of the primary's host. Returns
/// `None` if no primary has a runner, which the request's receiver then explains.
pub(super) fn choose(
    view: &ClusterView,
    workload: &WorkloadState,
    prefix: Option<&str>,
) -> Result<Option<String>, Error> {
    let name = &workload.name;
    let error = |code, cause: String| Error::new(code, format!("cannot change the runner of {name}: {cause}"));
    let Some(primary) = view.primary_host(name) else {
        return Err(error(ErrorCode::WrongState, "it has no primary".into()));
    };
    let has_runner = view.replica(primary, name).is_some_and(|replica| replica.runner.is_some());
    let Some(report) = view.reports.get(primary) else { return Ok(None) };
    if !has_runner {
        return Ok(None);
    }
    let wanted = prefix.or(report.current_runner.as_deref()).unwrap_or_default();
    let matches = Vec::from_iter(report.runners.iter().filter(|digest| digest.starts_with(wanted)));
    let [digest] = matches[..] else {
        let cause = format!("{} runners on {primary} match {wanted}", matches.len());
        return Err(error(ErrorCode::NotFound, cause).hint("`pollux runner ls` on that host lists them"));
    };
    for backup in &workload.backups {
        let host = &backup.host;
        if !view.reports.get(host).is_some_and(|report| report.runners.contains(digest)) {
            let cause = format!("{host} has a backup, and lacks the runner {digest:.12}");
            return Err(error(ErrorCode::WrongState, cause)
                .hint("upgrade that host first, or run `pollux runner import` there"));
        }
    }
    Ok(Some(digest.clone()))
}
