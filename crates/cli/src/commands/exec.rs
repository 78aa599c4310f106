//! `pollux exec` and `pollux logs`: a visit at a machine's desk (`pollux_libos::desk`).
//!
//! What is begun there is begun on both sides of a pair, and goes on if this host dies; only this visit ends.

use super::status::folder_of;
use crate::desk;
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_host::control::{Request, ask};
use pollux_host::listen;
use pollux_libos::desk::{Ask, Begin, INPUT_WINDOW, Messages, Say, WINDOW, message};
use std::ffi::OsString;
use std::io::{ErrorKind, Read, Write};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

/// How long an instance may take to open its door.
const PATIENCE: Duration = Duration::from_secs(1);
/// Signals that are passed on before this process goes itself.
const SIGNALS_PASSED: usize = 2;

#[derive(Args, Debug)]
pub struct ExecArgs {
    /// The instance, as `pollux status` names it
    pub instance: String,
    /// Give the program what comes on the standard input
    #[arg(short, long)]
    pub interactive: bool,
    /// A variable for the program's environment, besides what the machine's first program has; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub env: Vec<String>,
    /// Who the program runs as: USER[:GROUP], by name or number [default: as the first program]
    #[arg(long)]
    pub user: Option<String>,
    /// Where the program begins [default: as the first program]
    #[arg(long, value_name = "FOLDER")]
    pub workdir: Option<PathBuf>,
    /// The program, and its arguments
    #[arg(value_name = "PROGRAM", required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    pub command: Vec<OsString>,
}

#[derive(Args, Debug)]
pub struct LogsArgs {
    /// The instance, as `pollux status` names it
    pub instance: String,
    /// Go on until the machine ends
    #[arg(short, long)]
    pub follow: bool,
}

/// One visit.
struct Visit {
    stream: UnixStream,
    said: Messages,
}

impl Visit {
    /// Goes to the desk of the instance that has its sockets in `folder`.
    fn begin(folder: &Path, instance: &str) -> Result<Self> {
        let control = folder.join(format!("{instance}.sock"));
        let role = ask(&control, Request::Status)?["role"].as_str().unwrap_or_default().to_owned();
        ensure!(
            matches!(role.as_str(), "solo" | "primary"),
            "{instance} is {role}: ask the instance that runs the VM"
        );
        let stream = match listen::connect_within(&desk::path(folder, instance), PATIENCE) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                bail!("{instance} has a kernel of its own: `pollux ssh` and `pollux console` reach it")
            }
            stream => stream.with_context(|| format!("{instance} does not open its door"))?,
        };
        Ok(Self { stream, said: Messages::default() })
    }

    fn ask(&self, ask: &Ask) -> Result<()> {
        (&self.stream).write_all(&message(0, ask)).context("the machine has gone")
    }

    /// The next word. `None`: the machine has ended, or runs on elsewhere.
    fn hear(&mut self) -> Option<Say> {
        let mut buffer = [0; 16 << 10];
        loop {
            if let Some((_, say)) = self.said.take() {
                return Some(say);
            }
            match self.stream.read(&mut buffer) {
                Ok(read @ 1..) => self.said.push(&buffer[..read]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Ok(_) | Err(_) => return None,
            }
        }
    }

    /// Shows what is said until the end. `None`: the machine was the first to go.
    fn listen(&mut self, input: &Input) -> Result<Option<i32>> {
        let mut taken = 0;
        while let Some(say) = self.hear() {
            match say {
                Say::Output { is_error, bytes } => {
                    let shown = match is_error {
                        true => std::io::stderr().write_all(&bytes),
                        false => std::io::stdout().write_all(&bytes).and_then(|()| std::io::stdout().flush()),
                    };
                    // Whoever read this has had enough.
                    if shown.is_err() {
                        return Ok(Some(128 + signal_hook::consts::SIGPIPE));
                    }
                    taken += bytes.len() as u64;
                    if taken >= WINDOW / 4 {
                        self.ask(&Ask::Taken(std::mem::take(&mut taken)))?;
                    }
                }
                Say::Taken(bytes) => input.give_back(bytes as usize),
                Say::Ended(status) => return Ok(Some(status)),
                Say::Refused(why) => bail!(why),
                Say::Missing(_) => {}
            }
        }
        Ok(None)
    }
}

/// How many bytes of input may be sent.
#[derive(Clone)]
struct Input(Arc<(Mutex<usize>, Condvar)>);

impl Input {
    fn new() -> Self {
        Self(Arc::new((Mutex::new(INPUT_WINDOW), Condvar::new())))
    }

    fn give_back(&self, bytes: usize) {
        let mut room = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        *room = room.saturating_add(bytes).min(INPUT_WINDOW);
        self.0.1.notify_one();
    }

    /// Waits for room, and takes it: at most `max` bytes of it.
    fn take(&self, max: usize) -> usize {
        let mut room = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        while *room == 0 {
            room = self.0.1.wait(room).unwrap_or_else(PoisonError::into_inner);
        }
        let taken = max.min(*room);
        *room -= taken;
        taken
    }

    /// Passes the standard input on until it ends, or nobody takes it.
    fn pass_on(&self, mut stream: &UnixStream) {
        let mut buffer = [0; INPUT_WINDOW];
        let mut stdin = std::io::stdin().lock();
        while let Ok(read @ 1..) = stdin.read(&mut buffer) {
            let mut rest = &buffer[..read];
            while !rest.is_empty() {
                let (now, later) = rest.split_at(self.take(rest.len()));
                if stream.write_all(&message(0, &Ask::Input(now.to_vec()))).is_err() {
                    return;
                }
                rest = later;
            }
        }
        let _ = stream.write_all(&message(0, &Ask::InputEnds));
    }
}

pub fn exec(args: &ExecArgs) -> Result<u8> {
    super::program::check_env(&args.env)?;
    let mut visit = Visit::begin(&folder_of(&args.instance)?, &args.instance)?;
    let folder = args.workdir.as_ref().map(|folder| folder.as_os_str().as_bytes().to_vec());
    let begin = Begin {
        args: args.command.iter().map(|word| word.clone().into_vec()).collect(),
        env: args.env.iter().map(|entry| entry.clone().into_bytes()).collect(),
        folder: folder.unwrap_or_default(),
        user: args.user.clone().unwrap_or_default().into_bytes(),
    };
    let ask = Ask::Begin(begin);
    ensure!(
        message(0, &ask).len() <= pollux_libos::desk::MESSAGE_MAX,
        "the command line is longer than {} bytes",
        pollux_libos::desk::MESSAGE_MAX
    );
    visit.ask(&ask)?;
    let input = Input::new();
    if args.interactive {
        let (stream, input) = (visit.stream.try_clone()?, input.clone());
        std::thread::Builder::new().name("input".into()).spawn(move || input.pass_on(&stream))?;
    } else {
        visit.ask(&Ask::InputEnds)?;
    }
    let mut signals = crate::signals::endings()?;
    let stream = visit.stream.try_clone()?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        for (count, signal) in signals.forever().enumerate() {
            if count >= SIGNALS_PASSED {
                std::process::exit(128 + signal);
            }
            let _ = (&stream).write_all(&message(0, &Ask::Signal(signal as u32)));
        }
    })?;
    match visit.listen(&input)? {
        Some(status) => Ok(status as u8),
        None => bail!("the machine has ended, or another host runs it now, and the program with it"),
    }
}

pub fn logs(args: &LogsArgs) -> Result<u8> {
    let mut visit = Visit::begin(&folder_of(&args.instance)?, &args.instance)?;
    visit.ask(&Ask::Log { follows: args.follow })?;
    visit.listen(&Input::new())?;
    Ok(0)
}

/// What the programs of an instance have asked for that is not there: what, which program, how often. Nothing if it does not
/// say so at once.
pub fn missing(folder: &Path, instance: &str) -> Vec<pollux_libos::Missing> {
    let asked = || -> Option<Vec<_>> {
        let stream = listen::connect_within(&desk::path(folder, instance), PATIENCE).ok()?;
        stream.set_read_timeout(Some(PATIENCE)).ok()?;
        let mut visit = Visit { stream, said: Messages::default() };
        visit.ask(&Ask::Missing).ok()?;
        match visit.hear()? {
            Say::Missing(missing) => Some(missing),
            _ => None,
        }
    };
    asked().unwrap_or_default()
}
