//! `pollux top`: a full-screen view of a replica and of the processes in its guest.
//!
//! One thread samples and another draws and reads keys, so the screen stays responsive when the VM hangs.

use crate::guest::{Guest, Observation, age_ms, watch_settings};
use crate::native_guest::NativeGuest;
use crate::remote::RemoteView;
use crate::top_view::{GuestSummary, Sample, Screen, SortOrder};
use crate::views::View;
use crate::{Options, nonzero_interval, observe};
use anyhow::{Context, Result, bail};
use clap::Args;
use pollux_api::{Interval, WorkloadClient, describe};
use pollux_observer::Kernel;
use pollux_vmm::inspect::InspectClient;
use pollux_vmm::sandbox::{self, SandboxScope};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use std::io::IsTerminal;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// How long to wait for a key before checking for a new sample.
const KEY_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The name of the sandboxed thread that parses guest memory.
const INSPECT_THREAD: &str = "inspect";

/// The arguments of `pollux top`.
#[derive(Args, Debug)]
pub struct TopArgs {
    /// The workload
    name: String,
    /// Inspect the backup, which does not slow the guest down
    #[arg(long)]
    backup: bool,
    /// The time between two updates
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = nonzero_interval)]
    interval: Interval,
}

/// Runs `pollux top` until the user quits.
pub fn top(args: TopArgs, options: &Options) -> Result<u8> {
    let name = &args.name;
    let interval = args.interval.0;
    // A script gets one list, as from `docker top`.
    if !std::io::stdout().is_terminal() || options.json {
        return observe::show_running(&options.workload(name, args.backup)?, &View::Ps, options.json);
    }
    let workload = options.workload(name, args.backup)?;
    // A missing workload is an error, not an empty screen.
    let first = sample(&workload)?;
    let (sender, samples) = sync_channel(1);
    std::thread::Builder::new().name("sample".into()).spawn(move || sample_loop(&workload, interval, &sender))?;
    let mut terminal = ratatui::try_init().context("cannot draw on this terminal")?;
    // ratatui's panic hook restores the terminal, but `top` survives a panic in the inspection thread.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() != Some(INSPECT_THREAD) {
            hook(panic);
        }
    }));
    let result = event_loop(&mut terminal, Screen::new(name, first), &samples);
    ratatui::restore();
    result
}

/// Samples until the receiver is dropped.
fn sample_loop(workload: &WorkloadClient, interval: Duration, sender: &SyncSender<Result<Sample, String>>) {
    loop {
        let started = Instant::now();
        if sender.send(sample(workload).map_err(|error| describe(&error))).is_err() {
            return;
        }
        std::thread::sleep(interval.saturating_sub(started.elapsed()));
    }
}

fn sample(workload: &WorkloadClient) -> Result<Sample> {
    let status = workload.status()?;
    let guest = inspect_guest(workload).map_err(|error| describe(&error));
    Ok(Sample { at: Instant::now(), status, guest })
}

/// Parses guest memory in a separate, sandboxed thread.
fn inspect_guest(workload: &WorkloadClient) -> Result<GuestSummary> {
    let settings = watch_settings(workload)?;
    let mut session = InspectClient::observe(workload)?;
    let age_ms = age_ms(&session.state);
    let observation = Observation { age_ms: Some(age_ms), settings };
    let summarize = |guest: &dyn Guest| GuestSummary {
        age_ms,
        system: guest.system(),
        processes: guest.processes(),
        findings: observation.check(guest),
    };
    std::thread::scope(|scope| {
        let builder = std::thread::Builder::new().name(INSPECT_THREAD.into());
        let thread = builder.spawn_scoped(scope, move || {
            sandbox::enter(SandboxScope::Thread, None)?;
            if session.is_native() {
                return Ok(summarize(&NativeGuest::new(&mut session)?));
            }
            let remote = RemoteView::new(session);
            let summary = summarize(&Kernel::open(&remote)?);
            remote.take_error().map(|()| summary)
        })?;
        thread.join().unwrap_or_else(|_| bail!("cannot inspect the guest: the parser panicked"))
    })
}

/// Draws until the user quits.
fn event_loop(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    samples: &Receiver<Result<Sample, String>>,
) -> Result<u8> {
    loop {
        terminal.draw(|frame| screen.draw(frame)).context("cannot draw on this terminal")?;
        let mut needs_redraw = false;
        while !needs_redraw {
            if event::poll(KEY_POLL_INTERVAL)? {
                let Event::Key(key) = event::read()? else { break };
                let is_interrupt = key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                match key.code {
                    _ if key.kind != KeyEventKind::Press => {}
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(0),
                    _ if is_interrupt => return Ok(0),
                    KeyCode::Char('c') => screen.order = SortOrder::Cpu,
                    KeyCode::Char('m') => screen.order = SortOrder::Memory,
                    KeyCode::Char('p') => screen.order = SortOrder::Pid,
                    KeyCode::Char(' ') => screen.paused = !screen.paused,
                    KeyCode::Down => screen.scroll = screen.scroll.saturating_add(1),
                    KeyCode::Up => screen.scroll = screen.scroll.saturating_sub(1),
                    _ => {}
                }
                needs_redraw = true;
            }
            while let Ok(sample) = samples.try_recv() {
                screen.update(sample);
                needs_redraw = true;
            }
        }
    }
}
