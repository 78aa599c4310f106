//! `pollux debug what-if`: runs two isolated copies of a VM, types a line at the console of one, and compares their findings.
//!
//! The copies run on virtual time, so an idle guest's minutes cost nothing. `pollux_replay::trial` runs them.

use crate::Options;
use crate::views::plain;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::Interval;
use pollux_api::spec::Engine;
use pollux_machine::{Freeze, Restore};
use pollux_observer::Frozen;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_replay::trial::{Ended, Saved, Trial};
use pollux_vmm::engine;
use pollux_vmm::recording::machine_of;
use pollux_vmm::snapshot::{self, MACHINE, disk_name};
use pollux_vmm::termination::Cancellation;
use pollux_vmm::trial_disks::Images;
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

const SECOND_NS: u64 = 1_000_000_000;
/// What a second of a guest's time may take at most, in steps.
const STEPS_PER_S: u64 = 2_000_000_000;
/// Lines of the console's answer that are shown.
const ANSWER_LINES: usize = 12;
/// Looks before anything is typed: what is seen twice is true.
const BEFORE: u64 = 2;

#[derive(Args, Debug)]
pub struct WhatIfArgs {
    /// A running VM, or a directory from `pollux snapshot create`
    target: PathBuf,
    /// The line to type at the console's shell, such as 'systemctl restart redis'
    #[arg(long = "type", value_name = "TEXT")]
    text: String,
    /// How long both copies run, in guest time
    #[arg(long = "for", value_name = "DURATION", default_value = "60s")]
    duration: Interval,
    /// Where the copy of a running VM is kept meanwhile [default: $TMPDIR]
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

/// Something that is wrong, and what becomes of it.
#[derive(Serialize)]
struct Fate {
    what: String,
    /// Seconds until it was over, without the remedy and with it; `None`: it was not.
    over_s: [Option<u64>; 2],
    /// It was there before anything was typed.
    is_old: bool,
}

/// What was wrong in one copy: when it was found, and when it was over.
type Story = BTreeMap<(&'static str, u64), (Finding, u64, Option<u64>)>;

pub(crate) fn run(args: &WhatIfArgs, options: &Options) -> Result<u8> {
    // An interrupted command removes its copy.
    let stop = Cancellation::on_signals()?;
    let temporary;
    let saved = match options.target(&args.target, false)? {
        None => open(&args.target)?,
        Some(workload) => {
            let parent = args.temp_dir.clone().unwrap_or_else(std::env::temp_dir);
            let created = tempfile::Builder::new().prefix("pollux-what-if").tempdir_in(&parent);
            temporary =
                created.with_context(|| format!("cannot create a directory in {}", parent.display()))?;
            let copy = temporary.path().join("copy");
            snapshot::create(&workload, &copy, &options.snapshot, &stop)?;
            open(&copy)?
        }
    };
    let [without, with] = [None, Some(args.text.as_str())].map(|text| play(args, &saved, text, &stop));
    let ((without, _), (with, answer)) = (without?, with?);
    let fates = compare(&without, &with);
    let helps = helps(&fates);
    if options.json {
        println!("{}", serde_json::json!({ "helps": helps, "findings": fates, "console": answer }));
    } else {
        say(&fates, args.seconds());
        println!("console output:\n  {}", plain(answer.trim()).replace('\n', "\n  "));
    }
    Ok(u8::from(!helps))
}

/// It ends something that would stay, or sooner, and brings nothing that stays.
fn helps(fates: &[Fate]) -> bool {
    let ends = |fate: &Fate| match fate.over_s {
        [None, Some(_)] => true,
        [Some(without), Some(with)] => with < without,
        _ => false,
    };
    fates.iter().any(ends) && fates.iter().all(|fate| fate.over_s != [Some(0), None])
}

fn open(directory: &Path) -> Result<Saved<Images>> {
    let machine = machine_of(&directory.join(MACHINE))?;
    let paths =
        machine.parts().disks.into_iter().map(|part| (part.slot, directory.join(disk_name(part.slot))));
    Ok(Trial::new(machine, Images::open(paths)?, 1).save())
}

/// Lets a copy go on, and writes down what is wrong in it, and what it has said.
fn play(
    args: &WhatIfArgs,
    saved: &Saved<Images>,
    text: Option<&str>,
    stop: &Cancellation,
) -> Result<(Story, String)> {
    let mut trial = saved.go_on(engine::choose(args.engine)?)?;
    let mut watch = Watch::new(Thresholds::default(), None);
    let mut story = Story::new();
    for second in 0..BEFORE + args.seconds() {
        stop.check()?;
        if let Some(text) = text.filter(|_| second == BEFORE) {
            trial.take_said();
            trial.say(format!("{text}\n").as_bytes());
        }
        let ended = trial.pass(SECOND_NS, STEPS_PER_S);
        ensure!(ended != Ended::Halted, "the guest has ended after {} s", second.saturating_sub(BEFORE));
        let machine = trial.machine();
        machine.freeze();
        let changes = watch.look(&Frozen::new(&*machine)).context("cannot inspect the guest")?;
        machine.thaw();
        for change in changes {
            match change {
                Change::Found(finding) => {
                    story.insert((finding.kind, finding.subject), (finding, second, None));
                }
                Change::Over(finding) => {
                    if let Some((.., over)) = story.get_mut(&(finding.kind, finding.subject)) {
                        *over = Some(second.saturating_sub(BEFORE));
                    }
                }
            }
        }
    }
    let said = String::from_utf8_lossy(&trial.take_said()).into_owned();
    let lines: Vec<&str> = said.lines().collect();
    Ok((story, lines[lines.len().saturating_sub(ANSWER_LINES)..].join("\n")))
}

fn compare(without: &Story, with: &Story) -> Vec<Fate> {
    let over = |story: &Story, key| match story.get(key) {
        Some((.., over)) => *over,
        // It has never come.
        None => Some(0),
    };
    let keys: std::collections::BTreeSet<_> = without.keys().chain(with.keys()).collect();
    let fate = |key| {
        let (finding, found, _) = with.get(key).or_else(|| without.get(key))?;
        Some(Fate {
            what: finding.what.clone(),
            over_s: [over(without, key), over(with, key)],
            is_old: *found < BEFORE,
        })
    };
    keys.into_iter().filter_map(fate).collect()
}

fn say(fates: &[Fate], seconds: u64) {
    if fates.is_empty() {
        println!("no findings in either copy within {seconds} s");
    }
    for Fate { what, over_s, is_old } in fates {
        let told = |over: &Option<u64>| match over {
            Some(0) => "not there".to_owned(),
            Some(s) => format!("over after {s} s"),
            None => "stays".to_owned(),
        };
        let mark = if *is_old { "" } else { "new: " };
        println!(
            "{mark}{}\n  unchanged: {}; with the command: {}",
            plain(what),
            told(&over_s[0]),
            told(&over_s[1])
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_remedy_ends_and_what_it_brings_is_told_apart() {
        let story = |all: &[(u64, u64, Option<u64>)]| -> Story {
            all.iter()
                .map(|(subject, found, over)| (("x", *subject), (Finding::default(), *found, *over)))
                .collect()
        };
        let fates =
            compare(&story(&[(1, 1, None), (2, 1, Some(9))]), &story(&[(1, 1, Some(3)), (3, 7, None)]));
        let told: Vec<_> = fates.iter().map(|fate| (fate.over_s, fate.is_old)).collect();
        assert_eq!(
            told,
            [([None, Some(3)], true), ([Some(9), Some(0)], true), ([Some(0), None], false)],
            "fixed, never came, and brought by it"
        );
        assert!(!helps(&fates), "it brings something that stays");
        assert!(helps(&fates[..2]) && !helps(&[]));
    }
}
