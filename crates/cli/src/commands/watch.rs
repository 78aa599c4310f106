//! `pollux watch`: an observer that stays. It says what is wrong in a guest, and what is not any more, and does what it was told
//! to do then.
//!
//! ```text
//!  this thread: opens a window a second ─► the thread that looks, which has given up all else ─► changes ─► said, told, done
//! ```
//!
//! Of a pair the backup is the best to watch: it costs the VM nothing, and outlives it. An instance that is gone is waited for.
//! Nothing is done in silence: what an action came to is said, too.
//!
//! Not here: what is wrong (`pollux_observer::detect`).

use super::observe_live::Live;
use super::observe_views::{finding_lines, plain};
use super::protect::{order, status};
use super::status::socket;
use crate::config::VmArgs;
use crate::sandbox::{self, Who};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use pollux_host::control::{self, Request, ask};
use pollux_host::seat::Window;
use pollux_host::why;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::detect::{Finding, NAMES, Thresholds};
use std::collections::BTreeMap;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::str::FromStr;
use std::sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use std::time::{Duration, Instant};

/// How long a command may take, and a copy of the VM.
const COMMAND_MAX: Duration = Duration::from_secs(60);
const SNAPSHOT_MAX: Duration = Duration::from_secs(3600);
/// Actions that wait for their turn, one behind the other; and how soon one is done again for findings of the same kind. A guest
/// decides how many there are.
const WAITING_MAX: usize = 16;
const AGAIN: Duration = Duration::from_secs(60);
/// Bytes of a finding that a command can be sure to be given.
const JSON_BYTES_MAX: usize = 60_000;
/// How often a webhook is tried, and how long it may take to answer.
const TRIES: u32 = 4;
const ANSWER_MAX: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// What the instance is told of findings, for its status: characters of one, and bytes of all.
const TOLD_CHARS: usize = 200;
const TOLD_BYTES: usize = 3000;
/// What matches every finding.
const ANY: &str = "any";

#[derive(Args, Debug)]
pub struct WatchArgs {
    /// The instance, as `pollux status` names it: of a pair, best the backup
    pub instance: String,
    /// A VM file whose table `[watch]` has `every`, `hung`, `pressure` and `on`; a flag wins
    #[arg(long, value_name = "FILE")]
    pub vm: Option<PathBuf>,
    /// Seconds between two looks [default: 1]
    #[arg(long, value_name = "SECONDS")]
    pub every: Option<f64>,
    /// How long a task may wait, unkillable, for a processor, or unanswered, before it counts as hung [default: 10]
    #[arg(long, value_name = "SECONDS")]
    pub hung: Option<u64>,
    /// How much of the time work may wait for memory, disks or a processor before that is named [default: 50]
    #[arg(long, value_name = "PERCENT")]
    pub pressure: Option<u32>,
    /// What to do when something is found: exec:COMMAND, webhook:http://…, record:FOLDER, snapshot:FOLDER, pause or stop. KIND
    /// is that of a finding, its detector, or `any`; may be repeated
    #[arg(long, value_name = "KIND=ACTION")]
    pub on: Vec<Reaction>,
    /// End after so many looks
    #[arg(long, value_name = "N")]
    pub looks: Option<u64>,
    /// Print a JSON object a line
    #[arg(long)]
    pub json: bool,
}

/// What is done when something is found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reaction {
    kind: String,
    action: Action,
}

#[derive(Clone, PartialEq, Eq, Debug)]
enum Action {
    Exec(String),
    Webhook(String),
    Snapshot(PathBuf),
    Record(PathBuf),
    Pause,
    Stop,
}

impl FromStr for Reaction {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, action) = text.split_once('=').ok_or("it is KIND=ACTION")?;
        if kind != ANY && !NAMES.split(' ').any(|name| name == kind) {
            return Err(format!("no finding is called {kind}; there are: {ANY} {NAMES}"));
        }
        let (verb, rest) = action.split_once(':').unwrap_or((action, ""));
        let action = match verb {
            "exec" if !rest.is_empty() => Action::Exec(rest.into()),
            "webhook" if rest.starts_with("http://") => Action::Webhook(rest.into()),
            "webhook" => {
                return Err(
                    "a webhook is http://…; for https there is exec:'curl --json @- https://…'".into()
                );
            }
            "snapshot" if !rest.is_empty() => Action::Snapshot(rest.into()),
            "record" if !rest.is_empty() => Action::Record(rest.into()),
            "pause" if rest.is_empty() => Action::Pause,
            "stop" if rest.is_empty() => Action::Stop,
            _ => return Err(
                "there are exec:COMMAND, webhook:http://…, record:FOLDER, snapshot:FOLDER, pause and stop"
                    .into(),
            ),
        };
        Ok(Self { kind: kind.into(), action })
    }
}

impl Reaction {
    fn is_for(&self, finding: &Finding) -> bool {
        [ANY, finding.kind, finding.detector].contains(&self.kind.as_str())
    }
}

/// What a look has come to: changes, and all that is wrong now.
type Seen = Result<(Vec<Change>, Vec<String>), String>;

impl WatchArgs {
    /// Lays the flags over the VM's file; says how often to look, and for what.
    fn settle(&mut self) -> Result<(Duration, Thresholds)> {
        let (table, usual) =
            (VmArgs::default().merged_with(self.vm.as_deref())?.watch, Thresholds::default());
        if self.on.is_empty() {
            let parse =
                |text: &String| text.parse().map_err(|why| anyhow::anyhow!("[watch] on {text:?}: {why}"));
            self.on = table.on.iter().map(parse).collect::<Result<_>>()?;
        }
        let seconds = self.every.or(table.every).unwrap_or(1.0);
        let every = Duration::try_from_secs_f64(seconds).ok().filter(|every| !every.is_zero());
        let every = every.with_context(|| format!("every {seconds}: it is a number of seconds above 0"))?;
        let pressure = self.pressure.or(table.pressure).unwrap_or(usual.pressure);
        ensure!((1..=100).contains(&pressure), "pressure {pressure}: it is 1 to 100 percent");
        let hung_ns =
            self.hung.or(table.hung).map_or(usual.hung_ns, |seconds| seconds.saturating_mul(1_000_000_000));
        Ok((every, Thresholds { hung_ns, pressure }))
    }
}

pub fn run(mut args: WatchArgs) -> Result<u8> {
    let (every, thresholds) = args.settle()?;
    let args = &args;
    let socket = socket(&args.instance)?;
    let is_for_live = |on: &Reaction| matches!(on.action, Action::Pause | Action::Stop | Action::Snapshot(_));
    if args.on.iter().any(is_for_live) && status(&socket)?.role == "backup" {
        tracing::warn!("this is a backup: pause, stop and snapshot fail until it runs the VM");
    }
    let records = args.on.iter().any(|on| matches!(on.action, Action::Record(_)));
    ensure!(
        !records || status(&socket)?.journal.is_some(),
        "record: needs an instance that was started with --journal"
    );
    // Whoever is not there at first is an error.
    let first = control::observe(&socket)?;
    let (windows, given) = channel();
    let (seen, looks) = channel();
    std::thread::Builder::new()
        .name("look inside".into())
        .spawn(move || look_on(thresholds, &given, &seen))?;
    let mut actors = Actors::start(args)?;
    let (mut next, mut count, mut fault) = (Some(first), 0, None);
    while args.looks.is_none_or(|looks| count < looks) {
        let begun = Instant::now();
        let looked = match next.take().map_or_else(|| control::observe(&socket), Ok) {
            Err(error) => Err(error.to_string()),
            Ok(window) => {
                // Whoever relies on it must hear that it looks no more.
                windows.send(window).ok().context("the observer has failed")?;
                looks.recv().context("the observer has failed")?
            }
        };
        match looked {
            Ok((changes, standing)) => {
                fault = None;
                // So that `pollux status` has them.
                let _ = ask(&socket, Request::Findings { findings: standing });
                changes.iter().try_for_each(|change| tell(args, &mut actors, change))?;
            }
            // Said once: it may be gone for long.
            Err(why) => {
                if fault.as_ref() != Some(&why) {
                    tracing::warn!(
                        instance = args.instance,
                        "cannot be looked into, and is waited for: {why}"
                    );
                }
                fault = Some(why);
            }
        }
        count += 1;
        std::thread::sleep(every.saturating_sub(begun.elapsed()));
    }
    Ok(0)
}

/// Looks through every window that it is given. It reads what a guest has written, and has given up everything else.
fn look_on(thresholds: Thresholds, windows: &Receiver<Window>, seen: &Sender<Seen>) {
    let bounded = sandbox::enter(Who::Thread, None);
    let mut watch = Watch::new(thresholds, None);
    while let Ok(window) = windows.recv() {
        let looked = bounded.as_ref().map_err(|error| why(&error)).and_then(|()| {
            let live = Live::new(window);
            let changes = watch.look(&live);
            // Why it could not look for long enough says more than that it could not.
            live.check().map_err(|error| why(&error))?;
            Ok((changes.map_err(|error| error.to_string())?, standing(&watch)))
        });
        if seen.send(looked).is_err() {
            return;
        }
    }
}

/// What is wrong now, as much of it as a status takes.
fn standing(watch: &Watch) -> Vec<String> {
    let mut left = TOLD_BYTES;
    let told =
        watch.standing().map(|finding| plain(&finding.what).chars().take(TOLD_CHARS).collect::<String>());
    let fits = |text: &String| {
        let bytes = serde_json::to_string(text).map_or(usize::MAX, |json| json.len() + 1);
        left.checked_sub(bytes).map(|rest| left = rest).is_some()
    };
    told.take_while(fits).collect()
}

fn tell(args: &WatchArgs, actors: &mut Actors, change: &Change) -> Result<()> {
    let (word, finding) = match change {
        Change::Found(finding) => ("found", finding),
        Change::Over(finding) => ("over", finding),
    };
    let json = |finding| serde_json::json!({ "event": word, "instance": args.instance, "finding": finding });
    let mut out = std::io::stdout().lock();
    match (args.json, change) {
        (true, _) => writeln!(out, "{}", json(finding))?,
        (false, Change::Found(finding)) => writeln!(out, "{}", plain(&finding_lines(finding)))?,
        (false, Change::Over(finding)) => writeln!(out, "over: {}", plain(&finding.what))?,
    }
    out.flush()?;
    if matches!(change, Change::Found(_)) {
        let mut text = json(finding).to_string();
        if text.len() > JSON_BYTES_MAX {
            text = json(&Finding { evidence: Vec::new(), ..finding.clone() }).to_string();
        }
        actors.hand(args, finding, &text);
    }
    Ok(())
}

/// Does what was told, one thing at a time.
struct Actors {
    work: SyncSender<(Action, &'static str, String)>,
    /// When each reaction was last begun for a kind.
    done: BTreeMap<(usize, &'static str), Instant>,
}

impl Actors {
    fn start(args: &WatchArgs) -> Result<Self> {
        let (work, orders) = sync_channel::<(Action, &'static str, String)>(WAITING_MAX);
        let instance = args.instance.clone();
        let serve = move || {
            while let Ok((action, kind, json)) = orders.recv() {
                match act(&action, &instance, kind, &json) {
                    Ok(()) => tracing::info!(kind, ?action, "done"),
                    Err(error) => tracing::error!(kind, ?action, "{}", why(&error)),
                }
            }
        };
        std::thread::Builder::new().name("act".into()).spawn(serve)?;
        Ok(Self { work, done: BTreeMap::new() })
    }

    fn hand(&mut self, args: &WatchArgs, finding: &Finding, json: &str) {
        for (index, reaction) in args.on.iter().enumerate().filter(|(_, reaction)| reaction.is_for(finding)) {
            let (key, kind) = ((index, finding.kind), finding.kind);
            if self.done.get(&key).is_some_and(|at| at.elapsed() < AGAIN) {
                tracing::info!(kind, action = ?reaction.action, "left out: it was done for the same a moment ago");
                continue;
            }
            match self.work.try_send((reaction.action.clone(), kind, json.to_owned())) {
                Ok(()) => drop(self.done.insert(key, Instant::now())),
                Err(_) => {
                    tracing::warn!(kind, action = ?reaction.action, "left out: too much waits to be done")
                }
            }
        }
    }
}

fn act(action: &Action, instance: &str, kind: &str, json: &str) -> Result<()> {
    let own = || std::env::current_exe().context("cannot find my own binary").map(Command::new);
    // A backup that is stopped takes the VM's protection along, and leaves the VM as it is.
    let is_live = || -> Result<()> {
        let role = ask(&socket(instance)?, Request::Status)?["role"].as_str().unwrap_or_default().to_owned();
        ensure!(
            matches!(role.as_str(), "solo" | "primary"),
            "{instance} is {role}: that is for the instance that runs the VM"
        );
        Ok(())
    };
    let place_in = |folder: &Path| -> Result<PathBuf> {
        let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH)?.as_secs();
        std::fs::create_dir_all(folder)?;
        Ok(folder.join(format!("{instance}.{kind}.{now}")))
    };
    match action {
        Action::Exec(command) => {
            let mut shell = Command::new("sh");
            shell.args(["-c", command]).env("POLLUX_INSTANCE", instance).env("POLLUX_KIND", kind);
            finish(&mut shell, json, COMMAND_MAX)
        }
        Action::Webhook(url) => post(url, json),
        Action::Snapshot(folder) => {
            let to = place_in(folder)?;
            is_live()?;
            finish(own()?.arg("snapshot").arg(instance).arg(to).stdout(Stdio::null()), "", SNAPSHOT_MAX)
        }
        Action::Record(folder) => record(instance, &place_in(folder)?, json),
        Action::Pause => order(&socket(instance)?, Request::Pause),
        Action::Stop => {
            is_live()?;
            finish(own()?.args(["stop", "hnag=stop", instance]), "", SNAPSHOT_MAX)
        }
    }
}

/// Keeps the journal around a finding from being pruned: the recording that is under way, and the one before.
fn record(instance: &str, to: &Path, json: &str) -> Result<()> {
    let status = status(&socket(instance)?)?;
    let journal =
        PathBuf::from(status.journal.with_context(|| format!("{instance} was started without --journal"))?);
    let names = pollux_host::journal::recordings(&journal, &status.vm);
    ensure!(!names.is_empty(), "there is no recording in {} yet", journal.display());
    std::fs::create_dir(to)?;
    for name in names.iter().rev().take(2) {
        let (from, to) = (journal.join(name), to.join(name));
        // A link goes on growing, with what came after.
        let kept = std::fs::hard_link(&from, &to).or_else(|_| std::fs::copy(&from, &to).map(drop));
        kept.with_context(|| format!("cannot keep {} as {}", from.display(), to.display()))?;
    }
    Ok(std::fs::write(to.join("finding.json"), json)?)
}

/// Waits for a command, and no longer than one may take.
fn finish(command: &mut Command, input: &str, most: Duration) -> Result<()> {
    let mut child = command.stdin(Stdio::piped()).spawn().context("cannot be started")?;
    if let Some(mut to) = child.stdin.take() {
        // Who does not read what was found needs not.
        let _ = to.write_all(format!("{input}\n").as_bytes());
    }
    let begun = Instant::now();
    while begun.elapsed() < most {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "it ended with {status}");
            return Ok(());
        }
        std::thread::sleep(LOOK_EVERY);
    }
    let _ = child.kill();
    let _ = child.wait();
    bail!("it took longer than {} s, and was ended", most.as_secs())
}

fn post(url: &str, json: &str) -> Result<()> {
    let agent = ureq::Agent::config_builder().timeout_global(Some(ANSWER_MAX)).proxy(None).build();
    let agent = ureq::Agent::from(agent);
    let mut pause = Duration::from_secs(1);
    let mut last = None;
    for _ in 0..TRIES {
        match agent.post(url).header("content-type", "application/json").send(json) {
            Ok(_) => return Ok(()),
            Err(error) => last = Some(error),
        }
        std::thread::sleep(pause);
        pause *= 2;
    }
    Err(last.context("it was not tried")?).with_context(|| format!("{url} was tried {TRIES} times"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reactions_are_for_kinds_detectors_or_all_and_what_cannot_be_done_is_refused() {
        let parse = |text: &str| text.parse::<Reaction>();
        let finding = Finding { detector: "hang", kind: "hung-task", ..Finding::default() };
        for (text, is_for) in [
            ("hung-task=stop", true),
            ("hang=exec:true", true),
            ("any=snapshot:/x", true),
            ("crash=stop", false),
        ] {
            assert_eq!(parse(text).expect("a reaction").is_for(&finding), is_for, "{text}");
        }
        for text in ["stop", "any=exec:", "any=reboot", "any=webhook:ftp://x", "any=webhook:https://x"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_command_hears_what_was_found_and_its_failure_is_told() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("heard");
        let command = format!("cat > {}; test $POLLUX_KIND = panic", path.display());
        act(&Action::Exec(command.clone()), "vm", "panic", "{\"a\":1}").expect("it ends well");
        assert_eq!(std::fs::read_to_string(path).expect("written"), "{\"a\":1}\n");
        assert!(act(&Action::Exec(command), "vm", "oops", "").is_err());
    }

    #[test]
    fn a_webhook_is_told_in_json() {
        let server = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/found", server.local_addr().expect("bound"));
        let heard = std::thread::spawn(move || {
            use std::io::Read;
            let (mut stream, _) = server.accept().expect("somebody");
            let mut text = Vec::new();
            while !text.ends_with(b"{\"a\":1}") {
                let mut byte = [0];
                stream.read_exact(&mut byte).expect("more");
                text.extend(byte);
            }
            stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n").expect("sent");
            String::from_utf8(text).expect("text")
        });
        post(&url, "{\"a\":1}").expect("it is told");
        let heard = heard.join().expect("no panic");
        assert!(heard.starts_with("POST /found") && heard.contains("application/json"), "{heard}");
    }
}
