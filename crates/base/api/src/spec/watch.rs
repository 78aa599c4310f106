//! The table `[watch]`: how a workload is observed, and the actions for its findings.

use crate::units::Interval;
use pollux_view::{FINDING_NAMES, is_finding_name};
use serde::{Deserialize, Serialize};
use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

/// The cluster runs an observer with these settings on the backup's host. For a workload in the foreground, `pollux observe
/// watch` does.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Watch {
    /// The time between two checks. The default is 1s.
    pub interval: Option<Interval>,
    /// How long a task may be blocked before it counts as hung. The default is 10s.
    pub hung: Option<Interval>,
    /// The pressure stall threshold, 1 to 100 percent. The default is 50. VMs only.
    pub pressure: Option<u32>,
    /// Reactions, each `KIND=ACTION`. ACTION is `restart`, `stop`, `pause`, `exec:COMMAND`, `webhook:URL`, `record:DIR` or
    /// `snapshot:DIR`. A host runs the last four only if its file `watch.allow` lists them.
    pub on: Vec<String>,
    /// Findings that are left out, each `KIND` or `KIND=TEXT`. KIND is a finding's kind or its detector. With TEXT, the
    /// message or the evidence must contain it.
    pub ignore: Vec<String>,
    /// Shell commands of your own detectors, which read the workload's memory and report findings of the kind `custom`.
    /// A host runs one only if its file `watch.allow` has the line `program:COMMAND`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub programs: Vec<String>,
}

impl Watch {
    /// The most entries of `programs`.
    pub const MAX_PROGRAMS: usize = 8;

    #[must_use]
    pub fn interval(&self) -> Duration {
        self.interval.map_or(Duration::from_secs(1), |interval| interval.0)
    }

    /// Returns the entries of `on`, all of which are valid in a validated specification.
    #[must_use]
    pub fn reactions(&self) -> Vec<Reaction> {
        self.on.iter().filter_map(|text| text.parse().ok()).collect()
    }
}

/// An action, and the kind of finding that triggers it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reaction {
    /// A finding's kind, a detector, or [`Reaction::ANY`].
    pub kind: String,
    pub action: Action,
}

impl Reaction {
    /// The kind that matches every fault of the guest.
    pub const ANY: &str = "any";
}

/// What an observer does about a finding. Its text form is that of `watch.on`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Action {
    Exec(String),
    Webhook(String),
    Snapshot(PathBuf),
    Record(PathBuf),
    Pause,
    Stop,
    Restart,
}

impl Action {
    /// Returns the text before the argument, which is no secret.
    #[must_use]
    pub fn verb(&self) -> &'static str {
        match self {
            Self::Exec(_) => "exec",
            Self::Webhook(_) => "webhook",
            Self::Snapshot(_) => "snapshot",
            Self::Record(_) => "record",
            Self::Pause => "pause",
            Self::Stop => "stop",
            Self::Restart => "restart",
        }
    }

    /// Whether the action uses the programs, the files or the network of the observer's host.
    #[must_use]
    pub fn uses_host(&self) -> bool {
        !matches!(self, Self::Pause | Self::Stop | Self::Restart)
    }
}

impl fmt::Display for Action {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.verb())?;
        match self {
            Self::Exec(text) | Self::Webhook(text) => write!(f, ":{text}"),
            Self::Snapshot(path) | Self::Record(path) => write!(f, ":{}", path.display()),
            Self::Pause | Self::Stop | Self::Restart => Ok(()),
        }
    }
}

impl FromStr for Reaction {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (kind, action) = text.split_once('=').ok_or("expected KIND=ACTION")?;
        if kind != Self::ANY && !is_finding_name(kind) {
            return Err(format!("unknown kind {kind}; expected one of: {} {FINDING_NAMES}", Self::ANY));
        }
        let (verb, rest) = action.split_once(':').unwrap_or((action, ""));
        let action = match verb {
            "exec" if !rest.is_empty() => Action::Exec(rest.into()),
            "webhook" if rest.starts_with("http://") => Action::Webhook(rest.into()),
            "webhook" => {
                return Err("a webhook needs an http:// URL; for https use exec:'curl --json @- https://…'".into());
            }
            "snapshot" if !rest.is_empty() => Action::Snapshot(rest.into()),
            "record" if !rest.is_empty() => Action::Record(rest.into()),
            "pause" if rest.is_empty() => Action::Pause,
            "stop" if rest.is_empty() => Action::Stop,
            "restart" if rest.is_empty() => Action::Restart,
            _ => {
                let actions = "restart, stop, pause, exec:COMMAND, webhook:http://…, record:DIR or snapshot:DIR";
                return Err(format!("expected {actions}"));
            }
        };
        Ok(Self { kind: kind.into(), action })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn action_has_the_text_from_which_it_was_parsed() {
        for action in ["restart", "exec:a=b c", "webhook:http://a/b", "snapshot:/a"] {
            let reaction: Reaction = format!("hang={action}").parse().expect(action);
            assert_eq!(reaction.action.to_string(), action);
        }
        for text in ["stop", "any=exec:", "any=reboot", "hnag=stop", "any=webhook:ftp://x", "any=webhook:https://x"] {
            assert!(text.parse::<Reaction>().is_err(), "{text}");
        }
    }
}
