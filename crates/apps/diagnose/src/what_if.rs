//! `pollux debug what-if`: runs two isolated copies of a workload, runs a shell command in one, and compares the
//! problems (findings) that the detectors report in each.
//!
//! The copies run on virtual time, so time that the guest spends idle is skipped. `pollux_replay::isolated` runs them.

use crate::native_guest::LibraryOs;
use crate::native_replay::is_native;
use crate::views::sanitize;
use crate::{Options, unsupported};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_api::Interval;
use pollux_api::spec::Engine;
use pollux_libos::exec_agent::{
    AGENT_CONSOLE, AgentRequest, AgentResponse, ExecSpec, MAX_MESSAGE_BYTES, MessageDecoder, encode_message,
};
use pollux_machine::{CowSnapshot, Machine, Restore};
use pollux_native::NativeMachine;
use pollux_observer::SnapshotView;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_replay::isolated::{IsolatedVm, RunResult};
use pollux_riscv::RiscvMachine;
use pollux_vmm::control::termination::Cancellation;
use pollux_vmm::history::snapshot::{self, disk_name};
use pollux_vmm::machine::engine;
use pollux_vmm::machine::load::load_snapshot;
use pollux_vmm::machine::readonly_disks::ReadOnlyDisks;
use pollux_vmm::machine::snapshot_file::MACHINE_FILE;
use pollux_vmm::machine::snapshot_file::load_machine;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SECOND_NS: u64 = 1_000_000_000;
/// The largest number of machine steps per second of guest time.
const MAX_STEPS_PER_S: u64 = 2_000_000_000;
/// The number of console lines that are shown.
const CONSOLE_LINES: usize = 12;
/// Seconds before the text is typed. A detector reports a finding only after two checks.
const WARMUP_SECONDS: u64 = 2;
/// The exec session of the command in a native workload.
const SESSION: u64 = u64::MAX;
/// How much of the end of the output is kept.
const MAX_OUTPUT_BYTES: usize = 64 << 10;

#[derive(Args, Debug)]
pub struct WhatIfArgs {
    /// A running workload, or a directory from `pollux snapshot create`
    target: PathBuf,
    /// The command, for the shell at a VM's console or for /bin/sh in a native workload
    #[arg(long = "type", value_name = "TEXT")]
    text: String,
    /// How long both copies run, in guest time
    #[arg(long = "for", value_name = "DURATION", default_value = "60s")]
    duration: Interval,
    /// Where the copy of a running workload is kept meanwhile [default: $TMPDIR]
    #[arg(long, value_name = "DIR")]
    temp_dir: Option<PathBuf>,
    /// The execution engine [default: jit, where the host supports it]
    #[arg(long)]
    engine: Option<Engine>,
}

impl WhatIfArgs {
    fn seconds(&self) -> u64 {
        self.duration.nanos().div_ceil(SECOND_NS)
    }
}

/// One finding, and its outcome in both copies.
#[derive(Serialize)]
struct Comparison {
    message: String,
    /// Seconds until the finding was resolved, without and with the command. `None`: never. `Some(0)`: it did
    /// not occur.
    resolved_after_s: [Option<u64>; 2],
    /// The finding existed before the command was typed.
    preexisting: bool,
}

/// The findings of one copy, each with the second in which it was found and in which it was resolved.
type FindingHistory = BTreeMap<(&'static str, u64), (Finding, u64, Option<u64>)>;

pub(crate) fn run(args: &WhatIfArgs, options: &Options) -> Result<u8> {
    // An interrupted command removes its copy.
    let cancel = Cancellation::on_signals()?;
    let temporary;
    let directory = match options.target(&args.target, false)? {
        None => args.target.clone(),
        Some(workload) => {
            pollux_vmm::machine::require_determinism(&workload.spec()?.machine, "try the command")?;
            let parent = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
            let created = tempfile::Builder::new().prefix("pollux-what-if").tempdir_in(&parent);
            temporary = created.with_context(|| format!("cannot create a directory in {}", parent.display()))?;
            let copy = temporary.path().join("copy");
            snapshot::create(&workload, &copy, &options.snapshot, &cancel)?;
            copy
        }
    };
    let spec = pollux_api::spec::SpecFile::read(&directory.join(snapshot::SPEC_FILE))?.parse()?;
    pollux_vmm::machine::require_determinism(&spec.machine, "try the command")?;
    let run =
        if is_native(&directory.join(MACHINE_FILE)) { run_copy::<NativeMachine> } else { run_copy::<RiscvMachine> };
    let (with, console) = run(args, &directory, Some(&args.text), &cancel)?;
    let (without, _) = run(args, &directory, None, &cancel)?;
    let comparisons = compare(&without, &with);
    let helps = helps(&comparisons);
    if options.json {
        println!("{}", serde_json::json!({ "helps": helps, "findings": comparisons, "console": console }));
    } else {
        print_comparisons(&comparisons, args.seconds());
        println!("console output:\n  {}", sanitize(console.trim()).replace('\n', "\n  "));
    }
    Ok(u8::from(!helps))
}

/// Returns whether the command resolves a finding (or resolves it sooner), and causes no new finding that
/// persists.
fn helps(comparisons: &[Comparison]) -> bool {
    let resolves = |comparison: &Comparison| match comparison.resolved_after_s {
        [None, Some(_)] => true,
        [Some(without), Some(with)] => with < without,
        _ => false,
    };
    comparisons.iter().any(resolves)
        && comparisons.iter().all(|comparison| comparison.resolved_after_s != [Some(0), None])
}

type Isolated<M> = IsolatedVm<ReadOnlyDisks, M>;

/// What differs between the kinds of machine.
trait Subject: Machine + Sized {
    fn open(directory: &Path, engine: Option<Engine>) -> Result<Isolated<Self>>;
    /// Returns the console input that runs a command.
    fn encode_command(text: &str) -> Result<Vec<u8>>;
    /// Returns the command's output since the last call.
    fn read_output(copy: &mut Isolated<Self>) -> Result<Vec<u8>>;
    fn check(&mut self, watch: &mut Watch) -> Result<Vec<Change>>;
}

fn open_disks(directory: &Path, machine: &impl Restore) -> Result<ReadOnlyDisks> {
    ReadOnlyDisks::open(
        machine.layout().disks.into_iter().map(|part| (part.slot, directory.join(disk_name(part.slot)))),
    )
}

impl Subject for RiscvMachine {
    fn open(directory: &Path, engine: Option<Engine>) -> Result<Isolated<Self>> {
        let mut machine = load_snapshot(&directory.join(MACHINE_FILE))?;
        machine.set_engine(engine::create(engine)?);
        machine.discard_snapshot();
        open_disks(directory, &machine).map(|disks| IsolatedVm::new(machine, disks, 1))
    }

    fn encode_command(text: &str) -> Result<Vec<u8>> {
        Ok(format!("{text}\n").into())
    }

    fn read_output(copy: &mut Isolated<Self>) -> Result<Vec<u8>> {
        Ok(copy.take_console_output())
    }

    fn check(&mut self, watch: &mut Watch) -> Result<Vec<Change>> {
        self.begin_snapshot();
        let changes = watch.check(&SnapshotView::new(&*self));
        self.discard_snapshot();
        Ok(changes?)
    }
}

impl Subject for NativeMachine {
    fn open(directory: &Path, engine: Option<Engine>) -> Result<Isolated<Self>> {
        ensure!(engine.is_none(), unsupported("cannot use --engine: it does not apply to a native workload"));
        let machine: Self = load_machine(&directory.join(MACHINE_FILE))?;
        let mut copy = open_disks(directory, &machine)?.isolate(machine);
        copy.select_console(AGENT_CONSOLE);
        Ok(copy)
    }

    fn encode_command(text: &str) -> Result<Vec<u8>> {
        let spec = ExecSpec { args: ["/bin/sh", "-c", text].map(Vec::from).into(), ..ExecSpec::default() };
        let input = [AgentRequest::Exec(spec), AgentRequest::CloseStdin]
            .map(|request| encode_message(SESSION, &request))
            .concat();
        ensure!(input.len() <= MAX_MESSAGE_BYTES, "cannot run the command: it is too long");
        Ok(input)
    }

    fn read_output(copy: &mut Isolated<Self>) -> Result<Vec<u8>> {
        // The agent writes whole messages.
        let mut decoder = MessageDecoder::default();
        let mut output = Vec::new();
        decoder.push(&copy.take_console_output());
        while let Some(message) = decoder.next_message() {
            match message {
                (SESSION, AgentResponse::Output { bytes, .. }) => output.extend(bytes),
                (SESSION, AgentResponse::Exited(status @ 1..)) => {
                    output.extend(format!("exit status {status}\n").bytes())
                }
                (SESSION, AgentResponse::Rejected(cause)) => bail!("cannot run the command: {}", sanitize(&cause)),
                _ => {}
            }
        }
        copy.write_console(&encode_message(SESSION, &AgentRequest::Ack(output.len() as u64)));
        Ok(output)
    }

    fn check(&mut self, watch: &mut Watch) -> Result<Vec<Change>> {
        Ok(watch.check_view(&self.view()?, self.time().0))
    }
}

/// Runs a copy. Returns its findings and the end of its console output.
fn run_copy<M: Subject>(
    args: &WhatIfArgs,
    directory: &Path,
    text: Option<&str>,
    cancel: &Cancellation,
) -> Result<(FindingHistory, String)> {
    let mut vm = M::open(directory, args.engine)?;
    let mut output = Vec::new();
    let mut watch = Watch::new(Thresholds::default(), None);
    let mut history = FindingHistory::new();
    for second in 0..WARMUP_SECONDS + args.seconds() {
        cancel.check()?;
        if let Some(text) = text
            && second == WARMUP_SECONDS
        {
            output.clear();
            vm.write_console(&M::encode_command(text)?);
        }
        let exit = vm.run_for(SECOND_NS, MAX_STEPS_PER_S);
        ensure!(
            exit != RunResult::Halted,
            "cannot complete the comparison: the guest has halted after {} s",
            second.saturating_sub(WARMUP_SECONDS)
        );
        output.extend(M::read_output(&mut vm)?);
        output.drain(..output.len().saturating_sub(MAX_OUTPUT_BYTES));
        for change in vm.machine().check(&mut watch).context("cannot inspect the guest")? {
            match change {
                Change::Found(finding) => {
                    history.insert((finding.kind, finding.subject), (finding, second, None));
                }
                Change::Resolved(finding) => {
                    if let Some((.., resolved)) = history.get_mut(&(finding.kind, finding.subject)) {
                        *resolved = Some(second.saturating_sub(WARMUP_SECONDS));
                    }
                }
            }
        }
    }
    let output = String::from_utf8_lossy(&output);
    let lines: Vec<&str> = output.lines().collect();
    Ok((history, lines[lines.len().saturating_sub(CONSOLE_LINES)..].join("\n")))
}

fn compare(without: &FindingHistory, with: &FindingHistory) -> Vec<Comparison> {
    let resolved = |history: &FindingHistory, key| match history.get(key) {
        Some((.., resolved)) => *resolved,
        // The finding did not occur in this copy.
        None => Some(0),
    };
    let keys: std::collections::BTreeSet<_> = without.keys().chain(with.keys()).collect();
    let comparison = |key| {
        let (finding, found, _) = with.get(key).or_else(|| without.get(key))?;
        Some(Comparison {
            message: finding.message.clone(),
            resolved_after_s: [resolved(without, key), resolved(with, key)],
            preexisting: *found < WARMUP_SECONDS,
        })
    };
    keys.into_iter().filter_map(comparison).collect()
}

fn print_comparisons(comparisons: &[Comparison], seconds: u64) {
    if comparisons.is_empty() {
        println!("no findings in either copy within {seconds} s");
    }
    for Comparison { message, resolved_after_s, preexisting } in comparisons {
        let describe = |resolved: &Option<u64>| match resolved {
            Some(0) => "does not occur".to_owned(),
            Some(s) => format!("resolved after {s} s"),
            None => "persists".to_owned(),
        };
        let prefix = if *preexisting { "" } else { "new: " };
        println!(
            "{prefix}{}\n  unchanged: {}; with the command: {}",
            sanitize(message),
            describe(&resolved_after_s[0]),
            describe(&resolved_after_s[1])
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn distinguishes_resolved_from_new_findings() {
        let history = |all: &[(u64, u64, Option<u64>)]| -> FindingHistory {
            all.iter()
                .map(|(subject, found, resolved)| (("x", *subject), (Finding::default(), *found, *resolved)))
                .collect()
        };
        let comparisons =
            compare(&history(&[(1, 1, None), (2, 1, Some(9))]), &history(&[(1, 1, Some(3)), (3, 7, None)]));
        let outcomes: Vec<_> =
            comparisons.iter().map(|comparison| (comparison.resolved_after_s, comparison.preexisting)).collect();
        assert_eq!(
            outcomes,
            [([None, Some(3)], true), ([Some(9), Some(0)], true), ([Some(0), None], false)],
            "resolved, prevented, and caused by the command"
        );
        assert!(!helps(&comparisons), "the command causes a finding that persists");
        assert!(helps(&comparisons[..2]) && !helps(&[]));
    }
}
