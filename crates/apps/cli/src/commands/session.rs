//! `pollux exec`, `logs` and `console`: streaming sessions with the primary, on whichever host it runs.

use crate::global::GlobalArgs;
use crate::spec_args::expand_env;
use anyhow::Result;
use clap::Args;
use pollux_api::{
    Connection, Error, ErrorCode, ExecRequest, ReplicaRequest, Response, STDIN_WINDOW, StreamRequest, wire,
};
use pollux_io::console::RawTerminal;
use serde_json::json;
use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, PoisonError};

/// Number of signals that `exec` forwards to the program. The next signal terminates `exec` itself.
const MAX_FORWARDED_SIGNALS: usize = 2;
/// Ctrl-], which detaches from a console.
const DETACH_KEY: u8 = 0x1d;

#[derive(Args, Debug)]
pub struct ExecArgs {
    /// The workload
    name: String,
    /// Pass the standard input on to the program
    #[arg(short, long)]
    interactive: bool,
    /// Add an environment variable; without a value, copy it from the current environment
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// The user, by name or number [default: the workload's]
    #[arg(short, long, value_name = "USER[:GROUP]")]
    user: Option<String>,
    /// The working directory [default: the workload's]
    #[arg(short, long, value_name = "DIR")]
    workdir: Option<String>,
    /// The program and its arguments
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<String>,
}

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// The workload
    name: String,
    /// Keep printing until the workload exits or moves to another host
    #[arg(short, long)]
    follow: bool,
    /// Show the output of the last run that has ended, or of the N-th last
    #[arg(short, long, value_name = "N", num_args = 0..=1, require_equals = true, default_missing_value = "1", conflicts_with = "follow")]
    previous: Option<std::num::NonZeroUsize>,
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

fn open_session(name: &str, request: ReplicaRequest, global: &GlobalArgs) -> Result<Connection> {
    match global.workload(name)?.open(request)? {
        (Response::Attached, connection) => Ok(connection.stream().set_read_timeout(None).map(|()| connection)?),
        (other, _) => Err(other.into_unexpected_error().into()),
    }
}

/// Prints the output until the session ends. Returns the exit status, or `None` if the connection was closed without
/// one.
fn print_output(connection: &mut Connection, json: bool, on_consumed: impl Fn(u64)) -> Result<Option<i32>> {
    loop {
        let (stream, bytes) = match connection.receive() {
            Ok((Response::Stdout, bytes)) => ("stdout", bytes),
            Ok((Response::Stderr, bytes)) => ("stderr", bytes),
            Ok((Response::StdinConsumed(bytes), _)) => {
                on_consumed(bytes);
                continue;
            }
            Ok((Response::Exited(status), _)) => return Ok(Some(status)),
            Ok((other, _)) => return Err(other.into_unexpected_error().into()),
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

pub fn exec(args: ExecArgs, global: &GlobalArgs) -> Result<u8> {
    let ExecArgs { name, interactive, env, user, workdir, command } = args;
    let request = ExecRequest { command, env: expand_env(&[], &env)?, user, workdir };
    let mut signals = pollux_io::signals::termination_signals()?;
    let mut connection = open_session(&name, ReplicaRequest::Exec(request), global)?;
    let sender = Sender::new(&connection)?;
    let (credit_sender, credits) = channel();
    let input = sender.clone();
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        if interactive {
            forward_stdin(io::stdin(), &input, &credits);
        }
        input.send(&StreamRequest::CloseStdin, &[]);
    })?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for (count, signal) in signals.forever().enumerate() {
            if count >= MAX_FORWARDED_SIGNALS {
                std::process::exit(128 + signal);
            }
            sender.send(&StreamRequest::Signal(signal as u32), &[]);
        }
    })?;
    let status = print_output(&mut connection, global.json, |bytes| _ = credit_sender.send(bytes))?;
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

/// Runs a program with the given standard input and output. Fails, with its standard error, unless it exits with 0.
pub(super) fn run_program(
    name: &str,
    request: ExecRequest,
    input: impl Read + Send + 'static,
    output: &mut dyn Write,
    global: &GlobalArgs,
) -> Result<()> {
    const MAX_ERROR_BYTES: usize = 4096;
    let mut connection = open_session(name, ReplicaRequest::Exec(request), global)?;
    let mut errors = Vec::new();
    let sender = Sender::new(&connection)?;
    let (credit_sender, credits) = channel();
    std::thread::Builder::new().name("stdin".into()).spawn(move || {
        forward_stdin(input, &sender, &credits);
        sender.send(&StreamRequest::CloseStdin, &[]);
    })?;
    loop {
        match connection.receive()? {
            (Response::Stdout, bytes) => output.write_all(&bytes)?,
            (Response::Stderr, bytes) => errors.extend(bytes.into_iter().take(MAX_ERROR_BYTES - errors.len())),
            (Response::StdinConsumed(bytes), _) => _ = credit_sender.send(bytes),
            (Response::Exited(0), _) => return Ok(()),
            (Response::Exited(status), _) => anyhow::bail!(
                "{} (status {status})",
                String::from_utf8_lossy(&errors).trim().replace(char::is_control, " ")
            ),
            (other, _) => return Err(other.into_unexpected_error().into()),
        }
    }
}

/// Forwards standard input with flow control: at most [`STDIN_WINDOW`] bytes that the program has not read are in
/// flight.
fn forward_stdin(mut input: impl Read, sender: &Sender, credits: &Receiver<u64>) {
    let mut buffer = [0; STDIN_WINDOW];
    let mut window = STDIN_WINDOW;
    loop {
        let awaited_credit = (window == 0).then(|| credits.recv().ok()).flatten();
        window = awaited_credit
            .into_iter()
            .chain(credits.try_iter())
            .fold(window, |window, bytes| window.saturating_add(bytes as usize));
        window = window.min(STDIN_WINDOW);
        match input.read(&mut buffer[..window]) {
            Ok(read @ 1..) if sender.send(&StreamRequest::Stdin, &buffer[..read]) => window -= read,
            // The window is still closed, so this empty read is not the end of the input.
            Ok(0) if window == 0 && awaited_credit.is_some() => {}
            _ => return,
        }
    }
}

pub fn logs(args: &LogsArgs, global: &GlobalArgs) -> Result<()> {
    let mut connection = match args.previous {
        Some(back) => global.workload(&args.name)?.daemon()?.previous_logs(&args.name, back.get())?,
        None => open_session(&args.name, ReplicaRequest::Logs { follow: args.follow }, global)?,
    };
    let is_complete = print_output(&mut connection, global.json, drop)?.is_some();
    let message = format!("cannot read all output: {} has exited or moved to another host", args.name);
    anyhow::ensure!(is_complete || args.follow, Error::new(ErrorCode::Unreachable, message).hint("try again"));
    Ok(())
}

pub fn console(name: &str, global: &GlobalArgs) -> Result<()> {
    let mut connection = open_session(name, ReplicaRequest::Console, global)?;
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
