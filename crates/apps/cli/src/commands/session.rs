//! `pollux exec` and `console`: streaming sessions with the primary, on whichever host it runs.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::primary_watch::PrimaryWatch;
use crate::spec_args::expand_env;
use anyhow::{Result, ensure};
use clap::Args;
use pollux_api::{
    Connection, Error, ErrorCode, ExecEvent, ExecRequest, MAX_STDIN_BYTES, ReplicaRequest, STDIN_WINDOW, StreamRequest,
    WindowSize, wire,
};
use pollux_io::console::RawTerminal;
use pollux_io::signals::WINDOW_CHANGE;
use serde_json::json;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};

/// Number of signals that `exec` forwards to the program. The next signal terminates `exec` itself.
const MAX_FORWARDED_SIGNALS: usize = 2;
/// Ctrl-], which detaches from a console.
const DETACH_KEY: u8 = 0x1d;

/// The size of a terminal if this process has none.
const DEFAULT_WINDOW: WindowSize = WindowSize { rows: 24, columns: 80 };

#[derive(Args, Debug)]
pub struct ExecArgs {
    /// The workload
    pub name: String,
    /// The container, if the workload has several
    #[arg(short, long, value_name = "NAME")]
    pub container: Option<String>,
    /// Pass the standard input on to the program
    #[arg(short, long)]
    pub interactive: bool,
    /// Give the program a terminal, whose size follows this one
    #[arg(short, long)]
    pub tty: bool,
    /// Return once the program has started, and discard its output
    #[arg(short, long)]
    pub detach: bool,
    /// Add an environment variable; without a value, copy it from the current environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub env: Vec<String>,
    /// Read environment variables from a file, one per line
    #[arg(long, value_name = "FILE")]
    pub env_file: Vec<PathBuf>,
    /// The user, by name or number [default: the workload's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    pub user: Option<String>,
    /// The working directory [default: the workload's]
    #[arg(short, long, value_name = "DIR")]
    pub workdir: Option<String>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<String>,
}

/// The sending half of a session. The lock keeps the messages of several threads from interleaving.
#[derive(Clone)]
struct Sender(Arc<Mutex<UnixStream>>);

impl Sender {
    fn new(connection: &Connection) -> io::Result<Self> {
        Ok(Self(Arc::new(Mutex::new(connection.stream().try_clone()?))))
    }

    /// Returns false if the session is over.
    fn send(&self, request: &StreamRequest, payload: &[u8]) -> bool {
        wire::send(&*self.0.lock().unwrap_or_else(PoisonError::into_inner), request, payload).is_ok()
    }
}

fn open_session(name: &str, request: ReplicaRequest, global: &GlobalArgs) -> Result<(Connection, PrimaryWatch)> {
    let workload = global.workload(name)?;
    let connection = workload.open(request)?;
    connection.stream().set_read_timeout(None)?;
    let watch = PrimaryWatch::start(&workload, None, &connection)?;
    Ok((connection, watch))
}

/// Prints the output until the session ends. Returns the exit status, or `None` if the connection was closed without
/// one.
fn print_output(connection: &mut Connection, json: bool, on_consumed: impl Fn(u64)) -> Result<Option<i32>> {
    loop {
        let (stream, bytes) = match connection.receive() {
            Ok((ExecEvent::Stdout, bytes)) => ("stdout", bytes),
            Ok((ExecEvent::Stderr, bytes)) => ("stderr", bytes),
            Ok((ExecEvent::StdinConsumed(bytes), _)) => {
                on_consumed(bytes);
                continue;
            }
            Ok((ExecEvent::Exited(status), _)) => return Ok(Some(status)),

            Err(error) if error.code == ErrorCode::Unreachable => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        match (json, stream) {
            (true, _) => println!("{}", json!({ "stream": stream, "text": String::from_utf8_lossy(&bytes) })),
            (false, "stderr") => io::stderr().write_all(&bytes)?,
            (false, _) => io::stdout().write_all(&bytes).and_then(|()| io::stdout().flush())?,
        }
    }
}

fn window_size() -> WindowSize {
    let size = rustix::termios::tcgetwinsize(io::stdout()).or_else(|_| rustix::termios::tcgetwinsize(io::stdin()));
    let size = size.ok().filter(|size| size.ws_row > 0 && size.ws_col > 0);
    size.map_or(DEFAULT_WINDOW, |size| WindowSize { rows: size.ws_row, columns: size.ws_col })
}

pub fn exec(args: ExecArgs, global: &GlobalArgs) -> Result<u8> {
    let ExecArgs { name, container, interactive, tty, detach, env, env_file, user, workdir, command } = args;
    let reads_input = interactive && !detach;
    ensure!(
        !(tty && reads_input) || io::stdin().is_terminal(),
        invalid_argument("cannot use -it: the input is not a terminal", "leave -t out")
    );
    let mut signals = pollux_io::signals::termination_signals()?;
    if tty {
        signals.add_signal(WINDOW_CHANGE)?;
    }
    let env = expand_env(&env_file, &env)?;
    let container = container.or_else(pollux_agent::default_container);
    let request = ExecRequest { command, env, user, workdir, container, terminal: tty.then(window_size), detach };
    let (mut connection, _watch) = open_session(&name, ReplicaRequest::Exec(request), global)?;
    // The guest's terminal interprets the keys, such as Ctrl-C and Ctrl-Z.
    let terminal = if tty && reads_input { RawTerminal::enter_transparent() } else { None };
    let sender = Sender::new(&connection)?;
    let (credit_sender, credits) = channel();
    let input = sender.clone();
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        if reads_input {
            forward_stdin(&input, &credits);
        }
        input.send(&StreamRequest::CloseStdin, &[]);
    })?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut forwarded = 0;
        for signal in signals.forever() {
            if signal == WINDOW_CHANGE {
                sender.send(&StreamRequest::Resize(window_size()), &[]);
            } else if tty || forwarded == MAX_FORWARDED_SIGNALS {
                // The end of the session hangs up the program's terminal. A shell would ignore the signal itself.
                pollux_io::console::restore_terminal();
                std::process::exit(128 + signal);
            } else {
                forwarded += 1;
                sender.send(&StreamRequest::Signal(signal as u32), &[]);
            }
        }
    })?;
    let status = print_output(&mut connection, global.json, |bytes| _ = credit_sender.send(bytes))?;
    drop(terminal);
    let status = status.ok_or_else(|| {
        Error::new(
            ErrorCode::Unreachable,
            format!("cannot wait for the program: {name} has exited or moved to another host"),
        )
    })?;
    if global.json {
        println!("{}", json!({ "exit_status": status }));
    }
    Ok(status as u8)
}

/// Forwards standard input with flow control: at most [`STDIN_WINDOW`] bytes that the program has not read are in
/// flight.
fn forward_stdin(sender: &Sender, credits: &Receiver<u64>) {
    let mut buffer = [0; MAX_STDIN_BYTES];
    let mut window = STDIN_WINDOW;
    while let Ok(read @ 1..) = io::stdin().read(&mut buffer) {
        while window < read {
            let Ok(bytes) = credits.recv() else { return };
            window = window.saturating_add(bytes as usize);
        }
        if !sender.send(&StreamRequest::Stdin, &buffer[..read]) {
            return;
        }
        window -= read;
    }
}

pub fn console(name: &str, global: &GlobalArgs) -> Result<()> {
    let (mut connection, _watch) = open_session(name, ReplicaRequest::Console, global)?;
    let sender = Sender::new(&connection)?;
    let socket = connection.stream().try_clone()?;
    eprintln!("attached to {name}; Ctrl-] detaches");
    let terminal = RawTerminal::enter();
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        let mut buffer = [0u8; 1024];
        while let Ok(read @ 1..) = io::stdin().read(&mut buffer) {
            let detach = buffer[..read].iter().position(|byte| *byte == DETACH_KEY);
            if !sender.send(&StreamRequest::Stdin, &buffer[..detach.unwrap_or(read)]) || detach.is_some() {
                break;
            }
        }
        let _ = socket.shutdown(std::net::Shutdown::Both);
    })?;
    let result = print_output(&mut connection, global.json, drop);
    drop(terminal);
    eprintln!();
    result.map(drop)
}
