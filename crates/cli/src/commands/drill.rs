//! `pollux drill`: would that help? Two copies of a VM go on apart from the world, one as it is, one after something was typed on
//! its console; what is wrong in each is told.
//!
//! What was gone before the copy was made is missed by neither. The copies run by their own clocks, as fast as this host can,
//! and an idle guest's minutes cost nothing. The VM itself notices nothing.
//!
//! Not here: how a copy runs (`pollux_replay::trial`), what is wrong (`pollux_observer::detect`).

use super::build;
use super::cluster::At;
use super::observe_views::plain;
use super::snapshot::{self, MACHINE, SnapshotArgs, disk_name};
use crate::config::OnTerm;
use crate::engine::{self, ReplayEngine};
use crate::images::Images;
use crate::recording::machine_of;
use crate::trusted::TrustArgs;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_host::events::EventSender;
use pollux_host::ports::HostPorts;
use pollux_machine::{Freeze, Restore};
use pollux_observer::Frozen;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, Thresholds};
use pollux_replay::trial::{Ended, Saved, Trial};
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
pub struct DrillArgs {
    /// The instance that runs the VM, or a folder of `pollux snapshot`
    pub target: PathBuf,
    /// What to type on the console, where a shell is to wait, e.g. 'systemctl restart redis'
    #[arg(long = "type", value_name = "TEXT")]
    pub text: String,
    /// How long to look at both, in the guest's own time
    #[arg(long = "for", value_name = "SECONDS", default_value_t = 60)]
    pub seconds: u64,
    /// Where a copy of a VM that runs is kept meanwhile [default: the system's folder for such]
    #[arg(long, value_name = "FOLDER")]
    pub folder: Option<PathBuf>,
    #[command(flatten)]
    pub trust: TrustArgs,
    #[command(flatten)]
    pub by: ReplayEngine,
    #[command(flatten)]
    pub at: At,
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

pub fn run(args: &DrillArgs) -> Result<u8> {
    // Who is interrupted leaves no copy behind.
    let ports = HostPorts::default();
    build::stop_on_signals(&ports, OnTerm::Stop)?;
    let stop = ports.sender();
    let kept;
    let folder = if args.target.join(MACHINE).exists() {
        &args.target
    } else {
        let place = args.folder.clone().unwrap_or_else(std::env::temp_dir);
        let keep = tempfile::Builder::new().prefix("pollux-drill").tempdir_in(&place)?;
        let copy = SnapshotArgs {
            instance: args.target.display().to_string(),
            folder: keep.path().join("copy"),
            bandwidth: None,
            trust: args.trust.clone(),
            at: args.at.clone(),
        };
        snapshot::copy(&copy, &ports)?;
        kept = (copy.folder, keep);
        &kept.0
    };
    let saved = open(folder)?;
    let [without, with] = [None, Some(args.text.as_str())].map(|text| play(args, &saved, text, &stop));
    let ((without, _), (with, answer)) = (without?, with?);
    let fates = compare(&without, &with);
    let helps = helps(&fates);
    if args.at.json {
        println!("{}", serde_json::json!({ "helps": helps, "findings": fates, "console": answer }));
    } else {
        say(&fates, args.seconds);
        println!("the console answered:\n  {}", plain(answer.trim()).replace('\n', "\n  "));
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

fn open(folder: &Path) -> Result<Saved<Images>> {
    let machine = machine_of(&folder.join(MACHINE))?;
    let paths = machine.parts().disks.into_iter().map(|part| (part.slot, folder.join(disk_name(part.slot))));
    Ok(Trial::new(machine, Images::open(paths)?, 1).save())
}

/// Lets a copy go on, and writes down what is wrong in it, and what it has said.
fn play(
    args: &DrillArgs,
    saved: &Saved<Images>,
    text: Option<&str>,
    stop: &EventSender,
) -> Result<(Story, String)> {
    let mut trial = saved.go_on(engine::choose(args.by.engine)?)?;
    let mut watch = Watch::new(Thresholds::default(), None);
    let mut story = Story::new();
    for second in 0..BEFORE + args.seconds {
        ensure!(!stop.is_stopping(), "told to stop");
        if let Some(text) = text.filter(|_| second == BEFORE) {
            trial.take_said();
            trial.say(format!("{text}\n").as_bytes());
        }
        let ended = trial.pass(SECOND_NS, STEPS_PER_S);
        ensure!(ended != Ended::Halted, "the guest has ended after {} s", second.saturating_sub(BEFORE));
        let machine = trial.machine();
        machine.freeze();
        let changes = watch.look(&Frozen::new(&*machine)).context("the guest cannot be looked into")?;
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
        println!(
            "nothing is wrong in either copy within {seconds} s: there is nothing to mend that can be seen"
        );
    }
    for Fate { what, over_s, is_old } in fates {
        let told = |over: &Option<u64>| match over {
            Some(0) => "not there".to_owned(),
            Some(s) => format!("over after {s} s"),
            None => "stays".to_owned(),
        };
        let mark = if *is_old { "" } else { "new: " };
        println!("{mark}{}\n  as it is: {}; with that: {}", plain(what), told(&over_s[0]), told(&over_s[1]));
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
            "mended, never came, and brought by it"
        );
        assert!(!helps(&fates), "it brings something that stays");
        assert!(helps(&fates[..2]) && !helps(&[]));
    }
}
