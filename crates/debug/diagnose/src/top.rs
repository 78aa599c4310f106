//! `pollux top`: a full-screen view of a replica and of the processes in its guest.
//!
//! One thread samples and another draws and reads keys, so the screen stays responsive when the VM hangs.

use crate::remote::Live;
use crate::top_view::{Guest, Order, Sample, Screen};
use crate::{Options, nonzero_interval, unsupported};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_api::{Interval, Workload, describe};
use pollux_observer::Kernel;
use pollux_observer::detect::Thresholds;
use pollux_vmm::inspect::Window;
use pollux_vmm::sandbox::{self, Who};
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, Event, KeyCode, KeyEventKind, KeyModifiers};
use std::io::IsTerminal;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::{Duration, Instant};

/// How long to wait for a key before looking whether there is something new.
const LISTEN: Duration = Duration::from_millis(50);
/// The thread that reads what the guest has written.
const INSIDE: &str = "look inside";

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
    let (name, every) = (&args.name, args.interval.0);
    ensure!(
        std::io::stdout().is_terminal() && !options.json,
        unsupported(format!("cannot show {name}: `top` needs a terminal and has no JSON output"))
            .hint(format!("use `pollux observe {name} top`"))
    );
    let workload = options.workload(name, args.backup)?;
    // A missing workload is an error, not an empty screen.
    let first = look(&workload)?;
    let (sender, samples) = sync_channel(1);
    std::thread::Builder::new().name("look".into()).spawn(move || look_on(&workload, every, &sender))?;
    let mut terminal = ratatui::try_init().context("cannot draw on this terminal")?;
    // Its hook gives the terminal back at a panic, which a look into a guest may survive.
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if std::thread::current().name() != Some(INSIDE) {
            hook(panic);
        }
    }));
    let ended = watch(&mut terminal, Screen::new(name, first), &samples);
    ratatui::restore();
    ended
}

/// Samples until the receiver is dropped.
fn look_on(workload: &Workload, every: Duration, sender: &SyncSender<Result<Sample, String>>) {
    loop {
        let begun = Instant::now();
        if sender.send(look(workload).map_err(|error| describe(&error))).is_err() {
            return;
        }
        std::thread::sleep(every.saturating_sub(begun.elapsed()));
    }
}

fn look(workload: &Workload) -> Result<Sample> {
    let status = workload.status()?;
    let guest = look_inside(workload).map_err(|error| describe(&error));
    Ok(Sample { at: Instant::now(), status, guest })
}

/// In a thread of its own, which has given up everything else when it reads what the guest has written.
fn look_inside(workload: &Workload) -> Result<Guest> {
    let window = Window::open(workload)?;
    std::thread::scope(|scope| {
        let looking = std::thread::Builder::new().name(INSIDE.into());
        let thread = looking.spawn_scoped(scope, move || {
            sandbox::enter(Who::Thread, None)?;
            read(&Live::new(window))
        })?;
        thread.join().unwrap_or_else(|_| bail!("cannot inspect the guest: the parser panicked"))
    })
}

fn read(live: &Live) -> Result<Guest> {
    let kernel = Kernel::open(live)?;
    let (system, processes) = (kernel.system(), kernel.processes());
    let findings = kernel.check(&Thresholds::default());
    live.check()?;
    Ok(Guest { system, processes, findings })
}

/// Draws until the user quits.
fn watch(
    terminal: &mut DefaultTerminal,
    mut screen: Screen,
    samples: &Receiver<Result<Sample, String>>,
) -> Result<u8> {
    loop {
        terminal.draw(|frame| screen.draw(frame)).context("cannot draw on this terminal")?;
        let mut is_new = false;
        while !is_new {
            if event::poll(LISTEN)? {
                let Event::Key(key) = event::read()? else { break };
                let is_interrupt =
                    key.code == KeyCode::Char('c') && key.modifiers.contains(KeyModifiers::CONTROL);
                match key.code {
                    _ if key.kind != KeyEventKind::Press => {}
                    KeyCode::Char('q') | KeyCode::Esc => return Ok(0),
                    _ if is_interrupt => return Ok(0),
                    KeyCode::Char('c') => screen.order = Order::Cpu,
                    KeyCode::Char('m') => screen.order = Order::Memory,
                    KeyCode::Char('p') => screen.order = Order::Pid,
                    KeyCode::Char(' ') => screen.stands = !screen.stands,
                    KeyCode::Down => screen.first = screen.first.saturating_add(1),
                    KeyCode::Up => screen.first = screen.first.saturating_sub(1),
                    _ => {}
                }
                is_new = true;
            }
            while let Ok(sample) = samples.try_recv() {
                screen.take(sample);
                is_new = true;
            }
        }
    }
}
