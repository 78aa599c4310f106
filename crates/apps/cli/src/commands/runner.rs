//! `pollux runner`: manages the runners that this host may execute. A runner contains a native workload's library OS.

use crate::commands::serve::daemon::as_owner;
use crate::global::GlobalArgs;
use crate::output::or_dash;
use anyhow::{Context, Result, ensure};
use clap::Subcommand;
use pollux_api::{Error, ErrorCode, ReplicaRequest, RunnerUpgrade};
use pollux_io::files::read_file;
use pollux_native::RunnerExtractor;
use pollux_native::runner::{MAX_RUNNER_BYTES, Runner, RunnerStore};
use pollux_replica::history::recording::{self, RecordingReader};
use pollux_replica::machine::snapshot_file::read_machine;
use serde::Serialize;
// `pollux_embed::runner!` links it.
use pollux_runner as _;
use std::path::PathBuf;

/// The runner of this build.
#[cfg(all(target_arch = "x86_64", not(test)))]
pub static EMBEDDED: &[u8] = pollux_embed::runner!();
#[cfg(not(all(target_arch = "x86_64", not(test))))]
pub static EMBEDDED: &[u8] = &[];

#[derive(Subcommand, Debug)]
pub enum RunnerCommand {
    /// List this host's runners, and the workloads that use them
    Ls,
    /// Allow this host to execute a runner from another version of Pollux
    ///
    /// A runner is sandboxed, but sees all data of the workloads that use it. Import only one whose source you trust.
    Import {
        /// A runner from another host, or a machine snapshot or recording of a native workload
        file: PathBuf,
    },
    /// Give running workloads another runner, without a restart
    ///
    /// Each workload pauses briefly, and keeps its connections and its backups. If the new runner cannot continue it, it
    /// keeps the old one.
    Upgrade {
        /// The workloads
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
        /// The runner's digest, or the start of it [default: the current runner of the primary's host]
        #[arg(long, value_name = "DIGEST")]
        to: Option<String>,
    },
    /// Remove a runner that no workload uses
    Rm {
        /// Its digest, or the start of it
        digest: String,
    },
}

#[derive(Serialize)]
struct RunnerInfo {
    digest: String,
    /// Workloads start with it.
    is_current: bool,
    /// The cluster's workloads that run on it.
    workloads: Vec<String>,
    /// `None` for the current runner until a daemon has stored it.
    file: Option<PathBuf>,
}

pub fn run(command: &RunnerCommand, global: &GlobalArgs) -> Result<()> {
    match command {
        RunnerCommand::Ls => global.print_table(&list(global)?, ["RUNNER", "CURRENT", "WORKLOADS", "FILE"], |runner| {
            [
                format!("{:.12}", runner.digest),
                if runner.is_current { "yes" } else { "no" }.into(),
                or_dash(Some(runner.workloads.join(",")).filter(|names| !names.is_empty())),
                or_dash(runner.file.as_ref().map(|file| file.display())),
            ]
        }),
        RunnerCommand::Import { file } => {
            let runner = read(file).with_context(|| format!("cannot import {}", file.display()))?;
            let store = RunnerStore::get();
            let add = || store.add(&runner).with_context(|| format!("cannot write to {}", store.directory().display()));
            as_owner(global, |_| add())?;
            global.print_message(format_args!("imported runner {}", runner.id()))
        }
        RunnerCommand::Upgrade { names, to } => names.iter().try_for_each(|name| upgrade(name, to.clone(), global)),
        RunnerCommand::Rm { digest } => remove(digest, global),
    }
}

fn upgrade(name: &str, runner: Option<String>, global: &GlobalArgs) -> Result<()> {
    let workload = global.client().workload(name)?.with_timeout(None);
    let upgrade = workload.query(|returns| ReplicaRequest::UpgradeRunner { runner, is_checked: false, returns })?;
    let RunnerUpgrade { from, to, pause_ns } = &upgrade;
    let text = match from == to {
        true => format!("{name} already has runner {to:.12}"),
        false => {
            format!("{name} has runner {to:.12} instead of {from:.12}, after a pause of {} ms", pause_ns / 1_000_000)
        }
    };
    global.print(&upgrade, text)
}

fn list(global: &GlobalArgs) -> Result<Vec<RunnerInfo>> {
    let store = RunnerStore::get();
    let client = global.client();
    let workloads = if client.is_in_cluster() { client.daemon().list()? } else { Vec::new() };
    let describe = |digest: String| RunnerInfo {
        is_current: store.current().is_ok_and(|current| current.id().to_string() == digest),
        workloads: workloads
            .iter()
            .filter(|it| it.runner.as_ref() == Some(&digest))
            .map(|it| it.name.clone())
            .collect(),
        file: Some(store.directory().join(&digest)).filter(|file| file.exists()),
        digest,
    };
    Ok(store.list().into_iter().map(describe).collect())
}

fn read(file: &PathBuf) -> Result<Runner> {
    ensure!(file.metadata()?.is_file(), "not a regular file");
    let mut extractor = RunnerExtractor::default();
    if recording::is_snapshot(file)? {
        read_machine(file, |chunk| Ok(extractor.push(chunk)?))?;
    } else if recording::snapshot_prefix(file).is_ok_and(|prefix| !prefix.is_empty()) {
        RecordingReader::open(file, |chunk| Ok(extractor.push(chunk)?))?;
    } else {
        return Ok(Runner::from_bytes(&read_file(file, "runner", MAX_RUNNER_BYTES)?)?);
    }
    Ok(Runner::from_bytes(&extractor.finish()?.context("it contains no runner")?)?)
}

fn remove(digest: &str, global: &GlobalArgs) -> Result<()> {
    let error = |code, cause: &str| Error::new(code, format!("cannot remove runner {digest}: {cause}"));
    let matches = Vec::from_iter(list(global)?.into_iter().filter(|runner| runner.digest.starts_with(digest)));
    let [runner] = &matches[..] else {
        let cause = format!("{} runners match", matches.len());
        return Err(error(ErrorCode::NotFound, &cause).hint("`pollux runner ls` lists them").into());
    };
    ensure!(!runner.is_current, error(ErrorCode::WrongState, "it is the current one"));
    if let Some(name) = runner.workloads.first() {
        let hint = format!("`pollux runner upgrade {name}` moves it to the current runner");
        return Err(error(ErrorCode::WrongState, &format!("{name} uses it")).hint(hint).into());
    }
    as_owner(global, |_| Ok(runner.file.iter().try_for_each(std::fs::remove_file)?))?;
    global.print_message(format_args!("removed runner {}", runner.digest))
}
