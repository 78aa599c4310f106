//! `pollux debug`: gdb in a recording, forwards and backwards.

use super::observe_views::{self as views, View};
use crate::config::parse_size;
use crate::engine::ReplayEngine;
use crate::recording::{self, Log};
use anyhow::{Context, Result, ensure};
use clap::{Args, Parser};
use gdbstub::common::Signal;
use gdbstub::conn::ConnectionExt;
use gdbstub::stub::run_blocking::{BlockingEventLoop, Event, WaitForStopReasonError};
use gdbstub::stub::{DisconnectReason, GdbStub, MultiThreadStopReason};
use pollux_host::why;
use pollux_machine::Machine;
use pollux_observer::hart::Tasks;
use pollux_observer::{Facts, Frozen, Kernel, Look, Record, Registers};
use pollux_replay::gdb::{Answers, Debugged};
use pollux_replay::{Timeline, TravelError};
use pollux_types::Icount;
use std::io::{self, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// How often gdb hears that a command is still at work.
const SAY_EVERY: Duration = Duration::from_millis(500);

#[derive(Args, Debug)]
pub struct DebugArgs {
    /// The recording (`pollux record`, `--journal`); or, of one instant, a snapshot's machine or an instance, which runs on
    pub recording: PathBuf,
    /// Begin at this instant [default: the recording's beginning]
    #[arg(long, value_name = "ICOUNT")]
    pub at: Option<u64>,
    /// Where gdb reaches this; port 0 takes a free one and says which
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:1234")]
    pub listen: String,
    /// Memory for snapshots of the way, which make going back fast
    #[arg(long, value_name = "SIZE", default_value = "2G")]
    pub memory: String,
    #[command(flatten)]
    pub by: ReplayEngine,
}

pub fn run(args: &DebugArgs) -> Result<u8> {
    let memory = parse_size(&args.memory)?;
    let listener =
        TcpListener::bind(&args.listen).with_context(|| format!("cannot listen at {}", args.listen))?;
    let address = listener.local_addr()?;
    ensure!(
        address.ip().is_loopback(),
        "gdb's protocol knows no passwords: listen on 127.0.0.1, and come by ssh"
    );
    let mut timeline = match super::observe::instance(&args.recording)?.filter(|socket| socket.exists()) {
        Some(socket) => recording::instant_of(&socket, args.by)?,
        None => recording::timeline(&args.recording, memory, args.by)?,
    };
    if args.at.is_some() {
        recording::go_to(&mut timeline, args.at)?;
    }
    let mut debugged = Debugged::new(timeline, Box::new(Guide::default()));
    loop {
        let icount = debugged.timeline().icount();
        // Whoever started this may have read enough.
        let _ = writeln!(
            io::stderr(),
            "at icount {icount}; waiting for: gdb-multiarch -ex 'target remote {address}'"
        );
        let (stream, _) = listener.accept()?;
        let ended = GdbStub::new(stream).run_blocking::<EventLoop>(&mut debugged);
        debugged.forget();
        match ended {
            Ok(DisconnectReason::Kill) => return Ok(0),
            Ok(_) => {}
            Err(error) if error.is_target_error() => return Err(anyhow::anyhow!("{error}")),
            // The debugger died, or is none; the recording is as good as ever.
            Err(error) => tracing::warn!("gdb has gone: {error}"),
        }
    }
}

enum EventLoop {}

impl BlockingEventLoop for EventLoop {
    type Target = Debugged<Log>;
    type Connection = TcpStream;
    type StopReason = MultiThreadStopReason<u64>;

    fn wait_for_stop_reason(
        target: &mut Debugged<Log>,
        conn: &mut TcpStream,
    ) -> Result<Event<Self::StopReason>, WaitForStopReasonError<TravelError<anyhow::Error>, io::Error>> {
        let mut fault = None;
        let mut goes_on = || match ConnectionExt::peek(conn) {
            Ok(said) => said.is_none(),
            Err(error) => {
                fault = Some(error);
                false
            }
        };
        let reason = target.run(&mut goes_on).map_err(WaitForStopReasonError::Target)?;
        match (reason, fault) {
            (Some(reason), _) => Ok(Event::TargetStopped(reason)),
            (None, Some(error)) => Err(WaitForStopReasonError::Connection(error)),
            (None, None) => {
                ConnectionExt::read(conn).map(Event::IncomingData).map_err(WaitForStopReasonError::Connection)
            }
        }
    }

    fn on_interrupt(_: &mut Debugged<Log>) -> Result<Option<Self::StopReason>, TravelError<anyhow::Error>> {
        Ok(Some(MultiThreadStopReason::Signal(Signal::SIGINT)))
    }
}

/// `monitor` commands.
#[derive(Parser)]
#[command(name = "monitor", disable_help_flag = true)]
enum Monitor {
    /// Where the machine stands: steps since the guest began, and its clock
    Where,
    /// Go to an instant of the recording
    Go {
        /// Which
        icount: u64,
    },
    #[command(flatten)]
    View(View),
}

/// Knows the guest's kernel, once it has begun.
#[derive(Default)]
struct Guide {
    facts: Option<Rc<Facts>>,
}

impl Guide {
    fn kernel<'a>(&mut self, look: &'a dyn Look) -> Option<Kernel<'a>> {
        if self.facts.is_none() {
            self.facts = Kernel::open(look).ok().map(|kernel| kernel.facts());
        }
        self.facts.as_ref().map(|facts| facts.at(look))
    }

    fn answer(timeline: &mut Timeline<Log>, command: &str, say: &mut dyn FnMut(&str)) -> Result<String> {
        let words = std::iter::once("monitor").chain(command.split_whitespace());
        match Monitor::try_parse_from(words) {
            Ok(Monitor::Where) => Ok(place(timeline)),
            Ok(Monitor::Go { icount }) => {
                let (begun, mut said) = (Instant::now(), Instant::now());
                timeline.go_to_while(Icount(icount), &mut || {
                    if said.elapsed() > SAY_EVERY {
                        say(".");
                        said = Instant::now();
                    }
                    true
                })?;
                if begun.elapsed() > SAY_EVERY {
                    say("\n");
                }
                Ok(format!("{}gdb does not know yet: say `flushregs`, or take a step\n", place(timeline)))
            }
            // Whoever reaches the port is not asked who they are.
            Ok(Monitor::View(View::Core { .. } | View::Symbols { .. })) => {
                Ok("`pollux observe` writes files\n".into())
            }
            Ok(Monitor::View(view)) => {
                let mut text = Vec::new();
                let look = Frozen::new(timeline.machine());
                views::write(&Kernel::open(&look)?, &view, false, &mut text)?;
                Ok(String::from_utf8_lossy(&text).into_owned())
            }
            Err(usage) => Ok(usage.to_string()),
        }
    }
}

fn place(timeline: &mut Timeline<Log>) -> String {
    let machine = timeline.machine();
    let seconds = machine.time().0 as f64 / 1e9;
    format!("icount {}, {seconds:.6} s on the guest's clock\n", machine.icount())
}

impl Answers<Log> for Guide {
    fn command(&mut self, timeline: &mut Timeline<Log>, command: &str, say: &mut dyn FnMut(&str)) {
        let answer = Self::answer(timeline, command, say);
        say(&answer.unwrap_or_else(|error| format!("{}\n", why(&error))));
    }

    fn harts(&mut self, timeline: &mut Timeline<Log>) -> Vec<String> {
        let look = Frozen::new(timeline.machine());
        let tasks = self.kernel(&look).and_then(|kernel| kernel.tasks());
        look.harts().iter().map(|hart| at_work(tasks, &look, hart)).collect()
    }

    fn tasks(&mut self, timeline: &mut Timeline<Log>) -> Vec<(usize, String)> {
        let look = Frozen::new(timeline.machine());
        let Some(kernel) = self.kernel(&look) else { return Vec::new() };
        let threads = kernel.leaders().into_iter().flat_map(|leader| kernel.threads(&leader));
        let words = |task: Record<'_>| {
            kernel.standing(&task)?;
            let comm = views::plain(&task.text("comm").unwrap_or_default());
            let at =
                kernel.stack(&task).into_iter().next().map_or_else(String::new, |place| format!(", {place}"));
            let number = task.num("pid")? as usize;
            Some((number, format!("{comm} ({number}){at}")))
        };
        threads.filter_map(words).collect()
    }

    fn task(&mut self, timeline: &mut Timeline<Log>, number: usize) -> Option<Registers> {
        let look = Frozen::new(timeline.machine());
        let kernel = self.kernel(&look)?;
        let leaders = kernel.leaders();
        let mut threads = leaders.iter().flat_map(|leader| kernel.threads(leader));
        let task = threads.find(|task| task.num("pid") == Some(number as u64))?;
        kernel.standing(&task)
    }
}

/// What a hart is at.
pub fn at_work(tasks: Option<Tasks>, look: &dyn Look, hart: &Registers) -> String {
    let mode = match hart.get("mode") {
        Some(0) => "user",
        Some(1) => "kernel",
        _ => "firmware",
    };
    match tasks.and_then(|tasks| tasks.current(look, hart)) {
        Some(task) if task.pid == 0 => format!("idle, {mode}"),
        Some(task) => format!("{} ({}), {mode}", views::plain(&task.comm), task.tid),
        None => mode.into(),
    }
}
