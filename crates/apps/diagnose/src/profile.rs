//! `pollux debug profile`: a sampling profiler for recordings. The samples are evenly spaced in icount (instructions
//! executed), so results are repeatable.

use crate::RecordingArgs;
use crate::views::sanitize;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_observer::{Kernel, MemoryView, SnapshotView};
use pollux_types::Icount;
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Write};

#[derive(Args, Debug)]
pub struct ProfileArgs {
    #[command(flatten)]
    recording: RecordingArgs,
    /// Instructions between two samples
    #[arg(long, value_name = "STEPS", default_value_t = 200_000, value_parser = clap::value_parser!(u64).range(1..))]
    every: u64,
    /// Start at this instant [default: the start of the recording]
    #[arg(long, value_name = "ICOUNT")]
    from: Option<u64>,
    /// Stop at this instant [default: the end of the recording]
    #[arg(long, value_name = "ICOUNT")]
    until: Option<u64>,
    /// Rows in each table
    #[arg(long, value_name = "N", default_value_t = 20)]
    lines: usize,
}

/// The samples of one program in user mode and in kernel mode.
#[derive(Clone, Copy, Default, serde::Serialize)]
struct Samples {
    user: u64,
    kernel: u64,
}

#[derive(Default, serde::Serialize)]
struct Profile {
    samples: u64,
    programs: BTreeMap<String, Samples>,
    /// The user-mode samples of each mapped file.
    files: BTreeMap<String, u64>,
    functions: BTreeMap<String, u64>,
}

pub(crate) fn run(args: &ProfileArgs, json: bool) -> Result<u8> {
    // The symbols are readable only after the kernel has booted, so they are read at the end.
    let mut timeline = args.recording.open_at(None)?;
    let end = args.until.unwrap_or(u64::MAX).min(timeline.icount().0);
    let view = SnapshotView::new(timeline.machine());
    let kernel = Kernel::open(&view)?;
    let tasks = kernel.task_layout().context("the guest kernel's BTF has no task_struct")?;
    let symbols: BTreeMap<u64, String> = kernel
        .symbols()
        .filter(|(kind, ..)| matches!(kind, 't' | 'T' | 'w' | 'W'))
        .map(|(_, name, addr)| (addr, name))
        .collect();
    let kernel_info = kernel.info();
    let start_icount = timeline.start_icount().0;
    let mut at = args.from.unwrap_or(start_icount).max(start_icount);
    let mut profile = Profile::default();
    let mut names: HashMap<u64, String> = HashMap::new();
    ensure!(
        at < end,
        "cannot profile from icount {at} to {end}: the range is empty (the recording starts at {start_icount})"
    );
    while at < end {
        timeline.seek(Icount(at))?;
        let hart = timeline.current_hart();
        let view = SnapshotView::new(timeline.machine());
        let hart = view.harts().into_iter().nth(hart).unwrap_or_default();
        let pc = hart.get("pc").unwrap_or(0);
        let task = tasks.current_task(&view, &hart);
        let program = task.as_ref().map_or_else(|| "?".into(), |task| sanitize(&task.comm));
        let counts = profile.programs.entry(program).or_default();
        // Kernel addresses are in the upper half.
        if pc >> 63 == 0 {
            counts.user += 1;
            let kernel = kernel_info.open_at(&view);
            let task = task.and_then(|task| kernel.read_record("task_struct", task.addr));
            let mapping = task.and_then(|task| kernel.mapping_at(&task, pc));
            let file = mapping.map(|mapping| sanitize(&mapping.name)).filter(|name| !name.is_empty());
            *profile.files.entry(file.unwrap_or_else(|| "?".into())).or_default() += 1;
        } else {
            counts.kernel += 1;
            let name = names.entry(pc).or_insert_with(|| {
                symbols.range(..=pc).next_back().map_or_else(|| "?".into(), |(_, name)| name.clone())
            });
            *profile.functions.entry(name.clone()).or_default() += 1;
        }
        profile.samples += 1;
        at = at.saturating_add(args.every);
    }
    let mut out = io::stdout().lock();
    let written = if json {
        writeln!(out, "{}", serde_json::to_string(&profile)?)
    } else {
        write!(out, "{}", format_tables(&profile, args.lines))
    };
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(0),
    }
}

fn format_tables(profile: &Profile, lines: usize) -> String {
    let percent = |samples: u64| samples as f64 * 100.0 / profile.samples.max(1) as f64;
    let mut text = format!("{:>7} {:>7} {:>7}  program\n", "all %", "user", "kernel");
    let mut programs: Vec<_> = profile.programs.iter().collect();
    programs.sort_by_key(|(_, counts)| std::cmp::Reverse(counts.user + counts.kernel));
    for (name, Samples { user, kernel }) in programs.into_iter().take(lines) {
        let [all, user, kernel] = [user + kernel, *user, *kernel].map(percent);
        text += &format!("{all:>7.1} {user:>7.1} {kernel:>7.1}  {name}\n");
    }
    for (heading, samples) in [("executable or library", &profile.files), ("kernel function", &profile.functions)] {
        text += &format!("\n{:>7}  {heading}\n", "all %");
        let mut samples: Vec<_> = samples.iter().collect();
        samples.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
        for (name, count) in samples.into_iter().take(lines) {
            text += &format!("{:>7.1}  {name}\n", percent(*count));
        }
    }
    text
}
