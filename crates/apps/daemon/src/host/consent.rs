//! The actions and programs of `[watch]` that this host's administrator allows: the lines of the file `watch.allow`.
//!
//! A token of the API can put any command into a specification, but gives no account on this host.
//!
//! Invariant: no request writes that file.

use crate::host::config::HostDir;
use pollux_api::spec::{Action, Watch};

#[derive(Debug, Default)]
pub(crate) struct Consent(String);

impl Consent {
    /// A file that cannot be read allows nothing.
    pub(crate) fn read(dir: &HostDir) -> Self {
        Self(std::fs::read_to_string(dir.consent_path()).unwrap_or_default())
    }

    fn has_line(&self, entry: &str) -> bool {
        self.0.lines().any(|line| line.trim() == entry.trim())
    }

    pub(crate) fn allows_action(&self, action: &Action) -> bool {
        let allows_all_webhooks = matches!(action, Action::Webhook(_)) && self.has_line("webhook:*");
        !action.uses_host() || allows_all_webhooks || self.has_line(&action.to_string())
    }

    pub(crate) fn allows_program(&self, command: &str) -> bool {
        self.has_line(&format!("program:{command}"))
    }

    /// Names the entries that are not allowed, without their arguments, which may be secret.
    pub(crate) fn refused_entries(&self, watch: &Watch) -> Vec<String> {
        let mut entries = Vec::new();
        for reaction in watch.reactions().iter().filter(|reaction| !self.allows_action(&reaction.action)) {
            entries.push(format!("{}:… for {}", reaction.action.verb(), reaction.kind));
        }
        for (number, command) in (1..).zip(&watch.programs) {
            if !self.allows_program(command) {
                entries.push(format!("entry {number} of watch.programs"));
            }
        }
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_lines_and_actions_on_the_workload_are_allowed() {
        let consent = Consent("# exec:id\n exec:logger -t pollux \nprogram:/opt/check\nexec:*\n".into());
        let on = ["any=restart", "hang=exec:logger -t pollux", "panic=exec:logger -t pollux; id", "any=exec:id"];
        let mut watch = Watch { on: on.map(String::from).into(), ..Watch::default() };
        watch.on.extend(["oops=exec:/opt/check".into(), "any=webhook:http://a".into()]);
        watch.programs = vec!["/opt/check".into(), "logger -t pollux".into()];
        let refused = consent.refused_entries(&watch).join(", ");
        assert_eq!(
            refused,
            "exec:… for panic, exec:… for any, exec:… for oops, webhook:… for any, entry 2 of watch.programs"
        );
    }
}
