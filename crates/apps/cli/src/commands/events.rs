//! `pollux events`, with the defaults of `docker system events`.

use crate::global::GlobalArgs;
use crate::output::sanitize;
use crate::template::Format;
use crate::time_args::Timestamp;
use anyhow::Result;
use clap::Args;
use pollux_api::{DaemonClient, EventKind, LoggedEvent};
use serde_json::json;
use std::mem::discriminant;
use std::str::FromStr;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_millis(300);
/// The kinds of events for which Docker has a name.
const DOCKER_ACTIONS: [(EventKind, &str); 6] = [
    (EventKind::Created, "create"),
    (EventKind::Started, "start"),
    (EventKind::Stopped, "stop"),
    (EventKind::Exited, "die"),
    (EventKind::Restarted, "restart"),
    (EventKind::Applied, "update"),
];

#[derive(Args, Debug)]
pub struct EventsArgs {
    /// Start at a time (2026-01-02T13:23:37Z, or seconds since 1970) or an age (42m) [default: now]
    #[arg(long, value_name = "TIME")]
    since: Option<Timestamp>,
    /// Exit at a time or an age; 0s prints only past events
    #[arg(long, value_name = "TIME")]
    until: Option<Timestamp>,
    /// Select by workload (or container), host, event, or type (container or host)
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Print with a Go template, such as '{{.Action}} {{.Actor.ID}}', or as `json`
    #[arg(long, value_name = "TEMPLATE")]
    format: Option<String>,
}

#[derive(Clone, Debug)]
enum Filter {
    Subject(String),
    Kinds(Vec<EventKind>),
    Type(&'static str),
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match text.split_once('=').ok_or("expected KEY=VALUE")? {
            ("workload" | "container" | "name" | "host", name) => Self::Subject(name.into()),
            ("type", "container" | "workload") => Self::Type("container"),
            ("type", "host") => Self::Type("host"),
            ("event", "die") => Self::Kinds(vec![EventKind::Exited, EventKind::Stopped, EventKind::Restarted]),
            ("event", "moved") => Self::Kinds(vec![EventKind::Moved, EventKind::FailedOver, EventKind::SwitchedOver]),
            ("event", name) => match DOCKER_ACTIONS.iter().find(|(_, action)| *action == name) {
                Some((kind, _)) => Self::Kinds(vec![*kind]),
                None => Self::Kinds(vec![serde_json::from_value(json!(name)).map_err(|error| error.to_string())?]),
            },
            _ => return Err("`--help` lists the keys and the types".into()),
        })
    }
}

/// Returns what the event is about, by Docker's name.
fn subject_type(event: &LoggedEvent) -> &'static str {
    use EventKind::{HostCloned, HostDown, HostUp, StoreRestored, WebhookSet};
    if matches!(event.event.kind, HostCloned | HostDown | HostUp | StoreRestored | WebhookSet) {
        "host"
    } else {
        "container"
    }
}

/// Returns the event's text, and for a takeover the pause and its phases.
pub fn describe(event: &LoggedEvent) -> String {
    match &event.takeover {
        Some(takeover) => format!("{}, with a pause of {takeover}", event.event.text),
        None => event.event.text.clone(),
    }
}

impl Filter {
    fn matches(&self, event: &LoggedEvent) -> bool {
        match self {
            Self::Subject(name) => event.subject == *name,
            Self::Kinds(kinds) => kinds.contains(&event.event.kind),
            Self::Type(name) => subject_type(event) == *name,
        }
    }
}

/// Passes the events after number `after` to `print`, for as long as `follows` returns true.
fn read(
    daemon: &DaemonClient,
    mut after: u64,
    follows: impl Fn() -> bool,
    print: impl Fn(&LoggedEvent) -> Result<()>,
) -> Result<()> {
    let mut is_last = !follows();
    let mut events = daemon.events(after)?;
    loop {
        for event in &events {
            print(event)?;
            after = event.number;
        }
        if is_last {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
        is_last = !follows();
        // Ignore errors, so that following continues across a daemon restart.
        events = daemon.events(after).unwrap_or_default();
    }
}

pub fn run(args: &EventsArgs, global: &GlobalArgs) -> Result<()> {
    let format = args.format.as_deref().map(Format::parse).transpose()?;
    let daemon = global.daemon()?;
    let has_range = args.since.is_some() || args.until.is_some();
    let after = if has_range { 0 } else { daemon.events(0)?.last().map_or(0, |event| event.number) };
    let print = |event: &LoggedEvent| {
        let time = Timestamp::from_ms(event.at_ms);
        let is_in_range = args.since.is_none_or(|since| time >= since) && args.until.is_none_or(|until| time <= until);
        // An event needs one value of each key.
        let has_match = |filter: &Filter| {
            args.filter.iter().any(|other| discriminant(other) == discriminant(filter) && other.matches(event))
        };
        if !is_in_range || !args.filter.iter().all(has_match) {
            return Ok(());
        }
        let own_name = json!(event.event.kind);
        let docker_name = DOCKER_ACTIONS.iter().find(|(kind, _)| *kind == event.event.kind).map(|(_, action)| *action);
        let action = docker_name.or(own_name.as_str()).unwrap_or_default();
        let Some(format) = &format else {
            let line = format!("{time} {} {action} {} ({})", subject_type(event), event.subject, describe(event));
            return global.print(event, sanitize(&line));
        };
        let actor = json!({ "ID": event.subject, "Attributes": { "name": event.subject } });
        let fields = json!({
            "Type": subject_type(event), "Action": action, "Status": action, "ID": event.subject, "Actor": actor,
            "Time": event.at_ms / 1000, "TimeNano": time.0, "Text": sanitize(&describe(event)),
        });
        println!("{}", format.render(&fields)?);
        Ok(())
    };
    read(&daemon, after, || args.until.is_none_or(|until| until.remaining().is_some()), print)
}
