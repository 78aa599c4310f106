//! `pollux observe watch`: prints the findings of a [`Watcher`] as they appear and disappear, and reacts to them.
//!
//! Invariant: it uses no command, URL or local path that only the cluster has named. The cluster runs the actions and the
//! programs of its workloads itself.

use crate::actions::{ActionHooks, ActionRunner, ActionTarget, actions_for};
use crate::detector::{Event, Report};
use crate::views::sanitize;
use crate::watcher::{Source, WatchEvent, WatchPlan, Watcher};
use crate::{Options, nonzero_interval, unsupported};
use anyhow::{Result, bail, ensure};
use clap::Args;
use pollux_api::allowlist::{Allowlist, AllowlistFile, Entry};
use pollux_api::spec::{self, Action, Reaction};
use pollux_api::{Error, ErrorCode, Interval, ReplicaRequest, Side, WorkloadClient};
use pollux_replica::control::termination::Cancellation;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Args, Debug)]
pub(crate) struct WatchArgs {
    /// The time between two checks [default: the workload's watch.interval, or 1s]
    #[arg(long, value_name = "DURATION", value_parser = nonzero_interval)]
    interval: Option<Interval>,
    /// How long a task may be blocked before it counts as hung [default: watch.hung, or 10s]
    #[arg(long, value_name = "DURATION")]
    hung: Option<Interval>,
    /// Report when tasks stall on memory, I/O or CPU for this share of the time [default: watch.pressure, or 50]
    #[arg(long, value_name = "PERCENT", value_parser = clap::value_parser!(u32).range(1..=100))]
    pressure: Option<u32>,
    /// React to a finding; may be repeated. KIND is a finding's kind, its detector, or `any`. ACTION is restart, stop,
    /// pause, exec:COMMAND, webhook:http://…, record:DIR or snapshot:DIR [default: watch.on, in the foreground]
    #[arg(long, value_name = "KIND=ACTION")]
    on: Vec<Reaction>,
    /// Let record:DIR read the history in this directory [default: the one that you have given the workload]
    #[arg(long, value_name = "DIR")]
    history_dir: Option<PathBuf>,
    /// Exit after this many checks
    #[arg(long, value_name = "N")]
    count: Option<u64>,
}

/// The user has chosen the actions.
struct Terminal;

impl ActionHooks for Terminal {
    fn may_run(&mut self, _: &str, _: &Action) -> bool {
        true
    }

    fn handle_failure(&mut self, kind: &str, action: &Action, cause: &str) {
        tracing::error!(kind, %action, "{cause}");
    }
}

/// Returns whether the user has named the directory of a history. Under a daemon, a replica uses the subdirectory with its
/// host's name.
fn is_history_allowed(allowlist: &Allowlist, dir: &Path) -> bool {
    // `..` is no file name.
    let parent = dir.file_name().and(dir.parent());
    parent.into_iter().chain([dir]).any(|path| allowlist.contains(&Entry::History(path.into())))
}

/// Returns the directory from which the action `record` takes the recordings.
fn find_history(args: &WatchArgs, workload: &WorkloadClient, spec: &spec::Spec, options: &Options) -> Result<PathBuf> {
    let Some(dir) = ActionTarget::history_dir_of(spec) else {
        let error = unsupported(format!("cannot record the findings of {}: it keeps no history", spec.name));
        return Err(error.hint("start it with --history-dir").into());
    };
    if options.client.is_foreground(workload) {
        return Ok(dir);
    }
    let mut allowlist = AllowlistFile::of(&options.client.daemon(), &workload.name).read();
    allowlist.extend(args.history_dir.as_deref().map(std::path::absolute).transpose()?.map(Entry::History));
    let message = format!(
        "cannot use the history in {dir:?}: it comes from the cluster, and you have not named it on this machine"
    );
    let error =
        Error::new(ErrorCode::PermissionDenied, message).hint("if it is the right one, name it with --history-dir");
    ensure!(is_history_allowed(&allowlist, &dir), error);
    Ok(dir)
}

pub(crate) fn run(mut args: WatchArgs, workload: &WorkloadClient, options: &Options) -> Result<u8> {
    let spec = &workload.spec()?;
    ensure!(
        args.pressure.is_none() || spec.machine.kind() != spec::MachineKind::Native,
        unsupported(format!("cannot watch the pressure in {}: only a guest kernel measures it", workload.name))
            .hint("leave out --pressure")
    );
    let mut settings = spec.watch.clone().unwrap_or_default();
    settings.interval = args.interval.or(settings.interval);
    settings.hung = args.hung.or(settings.hung);
    settings.pressure = args.pressure.or(settings.pressure);
    if !options.client.is_foreground(workload) {
        settings.programs.clear();
    } else if args.on.is_empty() {
        args.on = settings.reactions();
    }
    if args.on.iter().any(|on| on.action == Action::Restart) {
        workload.daemon()?;
    }
    let has_record = args.on.iter().any(|on| matches!(on.action, Action::Record(_)));
    let cancel = Arc::new(Cancellation::on_signals()?);
    let target = ActionTarget {
        primary: WorkloadClient { side: Side::Primary, ..workload.clone() },
        history_dir: has_record.then(|| find_history(&args, workload, spec, options)).transpose()?,
        snapshot: options.snapshot.clone(),
        stop_timeout: ActionTarget::stop_timeout_of(spec),
        passes_environment: true,
        cancel: cancel.clone(),
    };
    let mut actions = ActionRunner::spawn(target, Terminal)?;
    let watcher = Watcher::start(workload, WatchPlan { settings, is_periodic: true, service_ports: Vec::new() })?;
    let result = follow(&watcher, workload, args.count, &cancel, |report| {
        print(report, &workload.name, options.json)?;
        if report.event == Event::Found
            && let Err(cause) = actions.enqueue(report, actions_for(&args.on, report))
        {
            tracing::warn!(kind = report.kind(), "skipped the actions: {cause}");
        }
        Ok(())
    });
    // This also lets an interrupted snapshot remove its directory.
    actions.finish();
    result.map(|()| 0)
}

/// Handles the events of up to `limit` checks.
fn follow(
    watcher: &Watcher,
    workload: &WorkloadClient,
    limit: Option<u64>,
    cancel: &Cancellation,
    mut handle_report: impl FnMut(&Report) -> Result<()>,
) -> Result<()> {
    let mut count = 0;
    let mut last_errors = BTreeMap::new();
    while limit.is_none_or(|limit| count < limit) && cancel.check().is_ok() {
        let (source, event) = match watcher.receive(POLL_INTERVAL) {
            Ok(event) => event,
            Err(RecvTimeoutError::Timeout) => continue,
            Err(RecvTimeoutError::Disconnected) => bail!("cannot watch {}: the observer has failed", workload.name),
        };
        match event {
            WatchEvent::Checked(check) => {
                last_errors.remove(&source);
                if source == Source::Detector {
                    let _ = workload.call(ReplicaRequest::Findings { findings: check.active, age_ms: check.age_ms });
                }
                for report in &check.reports {
                    handle_report(report)?;
                }
            }
            // Log each cause only once, because the replica may be unavailable for a long time.
            WatchEvent::Failed(cause) | WatchEvent::Ended(cause) => {
                if last_errors.get(&source) != Some(&cause) {
                    tracing::warn!(workload = workload.name, "{source}: {}; retrying", sanitize(&cause));
                }
                last_errors.insert(source, cause);
            }
        }
        if source == Source::Detector {
            count += 1;
        }
    }
    Ok(())
}

fn print(report: &Report, name: &str, as_json: bool) -> io::Result<()> {
    let mut out = io::stdout().lock();
    writeln!(out, "{}", if as_json { report.to_json(name) } else { sanitize(&report.text) })?;
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cluster_chooses_no_history() {
        let allowlist = Allowlist::from([Entry::History("/history".into())]);
        for (dir, is_allowed) in
            [("/history", true), ("/history/a", true), ("/history/..", false), ("/history/../a", false), ("/a", false)]
        {
            assert_eq!(is_history_allowed(&allowlist, dir.as_ref()), is_allowed, "{dir}");
        }
    }
}
