//! Posts the cluster's events to its webhook, in order and at least once.
//!
//! The webhook's record names the host that sends, and the last event that the receiver has accepted. If that host is
//! down, another one continues from there. An event is repeated only if its acceptance has not reached the record.
//!
//! Invariant: only this module's thread waits for the receiver, and it holds no lock meanwhile.

use crate::host::liveness::HEARTBEAT_TIMEOUT;
use crate::state::SharedState;
use crate::store::events;
use crate::store::record_key::RecordKey;
use crate::store::records::Store;
use crate::store::webhook::{self, StoredWebhook, WebhookRecord, WebhookUrl};
use pollux_api::{Error, LoggedEvent};
use pollux_cluster::{ClusterView, HostName};
use std::io;
use std::sync::Arc;
use std::thread::{Builder, sleep};
use std::time::{Duration, Instant};
use ureq::Agent;
use ureq::tls::{Certificate, RootCerts, TlsConfig};

/// How often the thread checks whether the daemon has read the store again.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long one request may take.
const TIMEOUT: Duration = Duration::from_secs(10);
const FIRST_RETRY_DELAY: Duration = Duration::from_secs(1);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);

/// What a host does for the webhook.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Role {
    Sender,
    /// It makes itself the sender.
    Successor,
    Standby,
}

/// A sender stays one for as long as it is up, so a host that returns causes no duplicates.
fn role(view: &ClusterView, local_host: &HostName, sender: &HostName) -> Role {
    let first_member = view.hosts.keys().find(|host| view.is_alive(host));
    if view.hosts.contains_key(sender) && view.is_alive(sender) {
        if sender == local_host { Role::Sender } else { Role::Standby }
    } else if first_member == Some(local_host) {
        Role::Successor
    } else {
        Role::Standby
    }
}

/// The pause after a failed attempt.
#[derive(Debug)]
struct Backoff {
    url: WebhookUrl,
    delay: Duration,
    since: Instant,
}

fn next_delay(last: Option<Duration>) -> Duration {
    last.map_or(FIRST_RETRY_DELAY, |last| MAX_RETRY_DELAY.min(2 * last))
}

/// Whether a step must follow although the store has not changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Progress {
    Idle,
    Busy,
}

struct Delivery<S> {
    local_host: HostName,
    store: S,
    key: RecordKey,
    shared: SharedState,
    backoff: Option<Backoff>,
    /// The last event that the receiver has accepted. It is not repeated while the store refuses to record that.
    accepted: Option<LoggedEvent>,
}

/// Starts the thread that delivers the events while this host is the sender.
pub(crate) fn spawn(local_host: HostName, store: impl Store, key: RecordKey, shared: SharedState) -> io::Result<()> {
    let delivery = Delivery { local_host, store, key, shared, backoff: None, accepted: None };
    Builder::new().name("webhook".into()).spawn(move || delivery.run()).map(drop)
}

impl<S: Store> Delivery<S> {
    fn run(mut self) -> ! {
        // A daemon that has just started would take the sender for down.
        sleep(HEARTBEAT_TIMEOUT);
        let mut handled_read = None;
        loop {
            let read_at = self.shared.lock().read_at;
            // A new event, a new record and the loss of a host each make the daemon read the store.
            let is_due = read_at != handled_read || self.backoff.as_ref().is_some_and(Backoff::has_ended);
            if is_due {
                let view = self.shared.lock().snapshot.view.clone();
                match self.step(&view) {
                    Ok(Progress::Busy) => {
                        handled_read = None;
                        continue;
                    }
                    Ok(Progress::Idle) => handled_read = read_at,
                    Err(error) => {
                        // The reconcile loop reports a store that fails, and `doctor` a record that cannot be read.
                        tracing::debug!(%error, "cannot deliver the events");
                        sleep(FIRST_RETRY_DELAY);
                    }
                }
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Posts at most one event, and records the result.
    fn step(&mut self, view: &ClusterView) -> Result<Progress, Error> {
        let backoff = self.backoff.take();
        let stored = webhook::get(&mut self.store, &self.key)?;
        self.shared.lock().webhook = stored.as_ref().map(|stored| stored.record.clone());
        let Some(StoredWebhook { entry, record }) = stored else { return Ok(Progress::Idle) };
        let backoff = backoff.filter(|backoff| backoff.url == record.url);
        let updated = match role(view, &self.local_host, &record.sender) {
            Role::Standby => return Ok(Progress::Idle),
            Role::Successor => {
                // The write causes the next step. Hosts whose views differ thus cannot write without a pause.
                let updated = WebhookRecord { sender: self.local_host.clone(), ..record };
                webhook::write(&mut self.store, &self.key, Some(&entry), &updated)?;
                return Ok(Progress::Idle);
            }
            Role::Sender if backoff.as_ref().is_some_and(|backoff| !backoff.has_ended()) => {
                self.backoff = backoff;
                return Ok(Progress::Idle);
            }
            Role::Sender => {
                let events = events::list(&mut self.store, record.delivered)?;
                let Some(event) = events.first() else { return Ok(Progress::Idle) };
                self.attempt(&record, event, backoff.map(|backoff| backoff.delay))
            }
        };
        if updated != record {
            // After a conflict, the next step reads what the other host or the operator has written.
            webhook::write(&mut self.store, &self.key, Some(&entry), &updated)?;
        }
        Ok(Progress::Busy)
    }

    /// Posts `event`, and returns the record with the result. `last_delay` has preceded this attempt, if it is a retry.
    fn attempt(&mut self, record: &WebhookRecord, event: &LoggedEvent, last_delay: Option<Duration>) -> WebhookRecord {
        let result = if self.accepted.as_ref() == Some(event) { Ok(()) } else { post(&record.url, event) };
        let Err(cause) = result else {
            self.accepted = Some(event.clone());
            return WebhookRecord { delivered: event.number, error: None, ..record.clone() };
        };
        if record.error.as_ref() != Some(&cause) {
            tracing::warn!("cannot post event {} to {}: {cause}", event.number, record.url.origin());
        }
        self.backoff = Some(Backoff { url: record.url.clone(), delay: next_delay(last_delay), since: Instant::now() });
        WebhookRecord { error: Some(cause), ..record.clone() }
    }
}

impl Backoff {
    fn has_ended(&self) -> bool {
        self.since.elapsed() >= self.delay
    }
}

/// Trusts the host's CA certificates. They are read each time, so that a new one needs no restart.
fn tls_config() -> TlsConfig {
    let roots = rustls_native_certs::load_native_certs().certs;
    let roots = Vec::from_iter(roots.iter().map(|root| Certificate::from_der(root).to_owned()));
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds with only a C compiler")]
    let provider = Arc::new(tokio_rustls::rustls::crypto::ring::default_provider());
    let roots = RootCerts::Specific(Arc::new(roots));
    TlsConfig::builder().unversioned_rustls_crypto_provider(provider).root_certs(roots).build()
}

/// Fails unless the receiver responds with a status of the class 2xx. The cause has no part of the URL.
fn post(url: &WebhookUrl, event: &LoggedEvent) -> Result<(), String> {
    let config = Agent::config_builder()
        .tls_config(tls_config())
        .user_agent(concat!("pollux/", env!("CARGO_PKG_VERSION")))
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(None)
        .timeout_global(Some(TIMEOUT));
    let request = config.build().new_agent().post(url.expose()).content_type("application/json");
    match request.send(serde_json::json!(event).to_string()) {
        Ok(response) if response.status().is_success() => Ok(()),
        Ok(response) => Err(format!("the receiver has responded with status {}", response.status().as_u16())),
        Err(ureq::Error::Timeout(_)) => Err(format!("the receiver has not responded within {} s", TIMEOUT.as_secs())),
        Err(ureq::Error::BadUri(_)) => Err("the URL is invalid".into()),
        Err(ureq::Error::Io(error)) => Err(error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Role::{Sender, Standby, Successor};
    use pollux_cluster::Host;

    /// Returns the roles of the hosts `a`, `b` and `c`. Each letter of `members` and `alive` is a host.
    fn roles(members: &str, alive: &str, sender: char) -> [Role; 3] {
        let name = |letter: char| HostName(letter.into());
        let mut view = ClusterView::default();
        view.hosts = members.chars().map(|letter| (name(letter), Host::default())).collect();
        view.alive = alive.chars().map(name).collect();
        ['a', 'b', 'c'].map(|letter| role(&view, &name(letter), &name(sender)))
    }

    #[test]
    fn one_host_sends_and_one_succeeds_it() {
        assert_eq!(roles("abc", "abc", 'b'), [Standby, Sender, Standby]);
        assert_eq!(roles("abc", "ac", 'b'), [Successor, Standby, Standby]);
        assert_eq!(roles("abc", "bc", 'a'), [Standby, Successor, Standby]);
        assert_eq!(roles("bc", "abc", 'a'), [Standby, Successor, Standby], "a removed host sends nothing");
    }

    #[test]
    fn delay_doubles_up_to_its_limit() {
        let delays = std::iter::successors(Some(next_delay(None)), |last| Some(next_delay(Some(*last))));
        assert_eq!(Vec::from_iter(delays.take(7).map(|delay| delay.as_secs())), [1, 2, 4, 8, 16, 30, 30]);
    }
}
