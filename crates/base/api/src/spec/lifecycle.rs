//! How a workload is stopped, checked and restarted. The keys and their defaults follow Docker's.

use super::validate::{ValidationResult, ensure};
use super::{Machine, Spec};
use crate::units::{Interval, serde_as_text};
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::str::FromStr;

/// The names of the signals 1 to 31 on x86-64 Linux (signal(7)).
const SIGNAL_NAMES: &str = "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP \
    TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS";
/// `SIGRTMIN` of glibc, which Docker also uses.
const FIRST_REAL_TIME_SIGNAL: u32 = 34;
const MAX_SIGNAL: u32 = 64;

/// When a daemon starts a workload again that has ended without an operator's request.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Restart {
    /// Only after an orderly shutdown of its host
    No,
    /// Also after an exit status other than 0, a failed health check, or the loss of all replicas
    #[default]
    OnFailure,
    /// Also after exit status 0
    #[value(alias = "unless-stopped")]
    Always,
}

/// A signal of x86-64 Linux, written as `SIGINT`, `INT`, `SIGRTMIN+3` or a number from 1 to 64.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Signal(pub u32);

impl FromStr for Signal {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let upper = text.to_ascii_uppercase();
        let name = upper.strip_prefix("SIG").unwrap_or(&upper);
        let by_name = (1..).zip(SIGNAL_NAMES.split(' ')).find(|(_, other)| *other == name).map(|(number, _)| number);
        let real_time =
            name.strip_prefix("RTMIN+").and_then(|offset| FIRST_REAL_TIME_SIGNAL.checked_add(offset.parse().ok()?));
        let number =
            by_name.or(real_time).or_else(|| text.parse().ok()).filter(|number| (1..=MAX_SIGNAL).contains(number));
        number.map(Self).ok_or_else(|| format!("invalid signal {text:?}: expected a name such as SIGINT, or 1 to 64"))
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (1..).zip(SIGNAL_NAMES.split(' ')).find(|(number, _)| *number == self.0) {
            Some((_, name)) => write!(f, "SIG{name}"),
            None => self.0.fmt(f),
        }
    }
}

/// The target of an HTTP health check, written `PORT[/PATH]`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct HttpTarget {
    pub port: u16,
    /// Starts with `/`.
    pub path: String,
}

impl FromStr for HttpTarget {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (port, path) = text.split_once('/').unwrap_or((text, ""));
        let port = port.parse().ok().filter(|port| *port != 0 && path.bytes().all(|byte| byte.is_ascii_graphic()));
        let port =
            port.ok_or_else(|| format!("invalid target {text:?}: expected PORT[/PATH], such as 8080/healthz"))?;
        Ok(Self { port, path: format!("/{path}") })
    }
}

impl fmt::Display for HttpTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.port, self.path)
    }
}

serde_as_text!(Signal, HttpTarget);

/// A check that the daemon of the primary's host repeats. Exactly one of `command`, `tcp` and `http` is set.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct HealthCheck {
    /// A program in the workload, which must exit with status 0. Native workloads only.
    pub command: Vec<String>,
    /// A TCP port of the workload, which must accept a connection.
    pub tcp: Option<u16>,
    /// `PORT[/PATH]` of the workload, where a GET request must return a status from 200 to 399.
    pub http: Option<HttpTarget>,
    /// Further headers of that request, each `Name: value`. `Host` replaces the default. Only with `http`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// Sends that request over TLS, without verifying the certificate. Only with `http`.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub tls: bool,
    /// The time between two checks.
    pub interval: Interval,
    /// How long one check may take.
    pub timeout: Interval,
    /// How many consecutive failures make the workload unhealthy.
    pub retries: u32,
    /// How long after a start failures are not counted, unless a check has succeeded.
    pub start_period: Interval,
    /// Runs no check, not even the image's. It excludes the other keys.
    pub disable: bool,
}

impl Default for HealthCheck {
    fn default() -> Self {
        Self {
            command: Vec::new(),
            tcp: None,
            http: None,
            headers: Vec::new(),
            tls: false,
            interval: Interval::millis(30_000),
            timeout: Interval::millis(30_000),
            retries: 3,
            start_period: Interval::millis(0),
            disable: false,
        }
    }
}

impl HealthCheck {
    /// The table that turns an image's check off.
    #[must_use]
    pub fn disabled() -> Self {
        Self { disable: true, ..Self::default() }
    }

    /// Checks the table whose dotted path is `table`.
    pub(super) fn validate(&self, table: &str) -> ValidationResult {
        let key = |name: &str| format!("{table}.{name}");
        if self.disable {
            return ensure(
                *self == Self::disabled(),
                &key("disable"),
                "the other keys would have no effect",
                "remove them",
            );
        }
        let kinds = [!self.command.is_empty(), self.tcp.is_some(), self.http.is_some()];
        let cause = "it needs exactly one of `command`, `tcp` and `http`";
        ensure(kinds.iter().filter(|is_set| **is_set).count() == 1, table, cause, "choose one kind of check")?;
        ensure(self.tcp != Some(0), &key("tcp"), "zero", "write a port of the workload")?;
        for (is_set, name) in [(!self.headers.is_empty(), "headers"), (self.tls, "tls")] {
            ensure(!is_set || self.http.is_some(), &key(name), "it has no effect without `http`", "remove it")?;
        }
        for (index, header) in self.headers.iter().enumerate() {
            // The value may be a secret.
            let cause = format!("entry {} is not `Name: value`", index + 1);
            ensure(is_header(header), &key("headers"), cause, "write a header such as `Accept: text/plain`")?;
        }
        let hosts = self.headers.iter().filter(|header| header.to_ascii_lowercase().starts_with("host:"));
        ensure(hosts.count() <= 1, &key("headers"), "a request has only one `Host`", "remove the others")?;
        let hint = "write a duration such as 10s";
        ensure(self.interval >= Interval::millis(100), &key("interval"), "less than 100ms", hint)?;
        ensure(self.timeout >= Interval::millis(1), &key("timeout"), "less than 1ms", hint)?;
        ensure(self.retries > 0, &key("retries"), "zero", "write 1 or more")
    }
}

/// Whether `line` is a field line of HTTP (RFC 9110, 5.1 and 5.5).
fn is_header(line: &str) -> bool {
    let Some((name, value)) = line.split_once(':') else { return false };
    let is_token_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let is_value_byte = |byte: u8| byte == b'\t' || !byte.is_ascii_control();
    !name.is_empty() && name.bytes().all(is_token_byte) && value.bytes().all(is_value_byte)
}

/// The conditions that a running workload must meet after `pollux apply`. The names are those of Nomad.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Update {
    /// How long the new version must run, and pass its health check if it has one.
    pub min_healthy_time: Interval,
    /// How long after its start the new version must have been healthy for that long.
    pub healthy_deadline: Interval,
    /// Returns to the previous specification if the new version fails.
    pub auto_revert: bool,
}

impl Default for Update {
    fn default() -> Self {
        Self {
            min_healthy_time: Interval::millis(5000),
            healthy_deadline: Interval::millis(300_000),
            auto_revert: true,
        }
    }
}

impl Spec {
    /// The health check, unless it is disabled.
    #[must_use]
    pub fn health_check(&self) -> Option<&HealthCheck> {
        self.health.as_ref().filter(|health| !health.disable)
    }

    pub(super) fn validate_lifecycle(&self) -> ValidationResult {
        let is_native = matches!(self.machine, Machine::Native(_));
        let cause = "a VM is shut down with its power button";
        ensure(is_native || self.stop_signal.is_none(), "stop-signal", cause, "remove it")?;
        let Update { min_healthy_time, healthy_deadline, .. } = self.update.unwrap_or_default();
        let cause = "it is not longer than `min-healthy-time`";
        ensure(healthy_deadline > min_healthy_time, "update.healthy-deadline", cause, "raise it")?;
        let Some(health) = &self.health else { return Ok(()) };
        health.validate("health")?;
        let cause = "Pollux cannot run a program inside a VM";
        ensure(is_native || health.command.is_empty(), "health.command", cause, "use `tcp` or `http`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn signals_have_the_numbers_of_linux() {
        for (text, number) in
            [("SIGINT", 2), ("term", 15), ("SIGWINCH", 28), ("SYS", 31), ("37", 37), ("SIGRTMIN+3", 37)]
        {
            assert_eq!(text.parse(), Ok(Signal(number)));
            assert_eq!(Signal(number).to_string().parse(), Ok(Signal(number)));
        }
        assert!(["", "SIG", "0", "65", "SIG2"].iter().all(|text| text.parse::<Signal>().is_err()));
    }

    #[test]
    fn http_path_cannot_add_headers() {
        assert_eq!("80".parse::<HttpTarget>().map(|target| target.to_string()), Ok("80/".into()));
        assert!(["", "0/", "/x", "80/a b", "80/a\r\nX:y"].iter().all(|text| text.parse::<HttpTarget>().is_err()));
    }
}
