//! `pollux observe`: Linux in a machine, seen from outside. Nothing runs in the guest for it.
//!
//! Whatever is looked at is a [`Look`]: a VM that runs, a snapshot, or a recording at some instant. How its answers are written is in
//! `observe_views`. Who looks at a VM that runs, or at a snapshot, gives up everything else first (`sandbox`); a recording is
//! replayed meanwhile, which takes more.

use super::build::KERNEL;
use super::observe_live::Live;
use super::observe_views::{self as views, View};
use super::status::socket;
use crate::engine::ReplayEngine;
use crate::recording;
use crate::sandbox::{self, Who};
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_host::control;
use pollux_machine::Freeze;
use pollux_observer::{Facts, Frozen, Kernel, Known, Look};
use std::fs::File;
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The most that is known of a kernel.
const KNOWN_BYTES_MAX: u64 = 1 << 20;

#[derive(Args, Debug)]
pub struct ObserveArgs {
    /// An instance, as `pollux status` names it, or a snapshot or recording (a name without a `/` is an instance's first)
    pub target: PathBuf,
    /// Of a recording: the instant to look at [default: its end]
    #[arg(long, value_name = "ICOUNT")]
    pub at: Option<u64>,
    /// Print JSON
    #[arg(long, global = true)]
    pub json: bool,
    #[command(flatten)]
    pub by: ReplayEngine,
    #[command(subcommand)]
    pub view: View,
}

/// The control socket, if the word means an instance and not a file.
pub(super) fn instance(word: &Path) -> Result<Option<PathBuf>> {
    let socket = socket(&word.display().to_string())?;
    Ok((word.components().count() == 1 && (socket.exists() || !word.exists())).then_some(socket))
}

pub fn run(args: &ObserveArgs) -> Result<u8> {
    let path = &args.target;
    if let Some(socket) = instance(path)? {
        ensure!(args.at.is_none(), "--at is for recordings: a VM that runs is seen as it is now");
        let live = Live::new(control::observe(&socket)?);
        let mut memory = Memory::open(&socket.with_extension(KERNEL));
        sandbox::enter(Who::Process, args.view.file())?;
        let seen = show(args, &live, &mut memory);
        return live.check().context("the machine could not be looked at for long enough").and(seen);
    }
    if recording::is_snapshot(path)? {
        ensure!(args.at.is_none(), "--at is for recordings: a snapshot is of one instant");
        let mut machine = recording::machine_of(path)?;
        machine.freeze();
        sandbox::enter(Who::Process, args.view.file())?;
        return show(args, &Frozen::new(&machine), &mut Memory::default());
    }
    let mut timeline = recording::timeline(path, 0, args.by)?;
    recording::go_to(&mut timeline, args.at)?;
    show(args, &Frozen::new(timeline.machine()), &mut Memory::default())
}

/// What the last look at an instance has learned of its kernel. It lies beside the instance's socket, and goes when an instance of
/// this name begins: a guest that lies about its kernel is believed by nobody who looks at another.
#[derive(Default)]
struct Memory {
    file: Option<File>,
    known: Option<Known>,
}

impl Memory {
    /// Best effort: without it a look takes longer.
    fn open(path: &Path) -> Self {
        let file = File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path);
        let Ok(mut file) = file else { return Self::default() };
        let mut text = Vec::new();
        let read = (&mut file).take(KNOWN_BYTES_MAX).read_to_end(&mut text);
        // What was longer before still stands behind it.
        let known = serde_json::Deserializer::from_slice(&text).into_iter().next().and_then(Result::ok);
        Self { known: known.filter(|_| read.is_ok()), file: Some(file) }
    }

    fn keep(&mut self, known: &Known) {
        if let (Some(file), Ok(text)) = (&mut self.file, serde_json::to_vec(known)) {
            let _ = file.seek(SeekFrom::Start(0)).and_then(|_| file.write_all(&text));
        }
    }
}

fn show(args: &ObserveArgs, look: &dyn Look, memory: &mut Memory) -> Result<u8> {
    let facts = memory.known.as_ref().and_then(|known| Facts::remember(known, look));
    let kernel = match &facts {
        Some(facts) => facts.at(look),
        None => Kernel::open(look)?,
    };
    views::show(&kernel, &args.view, args.json)?;
    if kernel.is_whole() {
        kernel.facts().news().iter().for_each(|known| memory.keep(known));
    }
    for doubt in kernel.doubts() {
        tracing::warn!("{doubt}");
    }
    Ok(0)
}
