//! Probes the guests behind TCP forwards, so that the switch accepts clients only while a guest responds.
//!
//! ```text
//!  closed  ── probe (ARP, then SYN) gets SYN-ACK ──► open
//!  open    ── the guest has no port for too long ──► closed
//!  open    ── a client's connection fails ─────────► suspect
//!  suspect ── probe gets SYN-ACK ──────────────────► open
//!  suspect ── probe gets RST or times out ─────────► closed
//! ```
//!
//! A probe never completes: smoltcp has no socket for the SYN-ACK and resets it, so the guest's `accept` does
//! not return. A failover is shorter than the allowed absence and does not close a forward. Neither does one
//! refused client, which can happen under load.
//!
//! `switch` opens and closes the host listeners according to [`ForwardProber::take_changes`].

use super::packet::{self, SynResponse};
use super::stack::{Queues, UNRESOLVED_MAC};
use crate::config::MacAddr;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::{Duration, Instant};

/// Source port of probes. Forwarded connections use higher ports.
pub(crate) const PROBE_PORT: u16 = 9_999;
/// Longest probe interval during [`FAST_PROBE_PERIOD`].
const MAX_PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Initial probe interval. A sandboxed process (native workload) listens within milliseconds of starting.
const MIN_PROBE_INTERVAL: Duration = Duration::from_millis(5);
/// After this time without success, probing slows to [`SLOW_PROBE_INTERVAL`].
const FAST_PROBE_PERIOD: Duration = Duration::from_secs(60);
const SLOW_PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a suspect guest has to answer a probe.
const RECHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval between checks that the guests have a port, and between ARP requests for an absent guest.
const PRESENCE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The probe state of one TCP forward.
#[derive(Debug)]
struct ForwardState {
    index: usize,
    guest: SocketAddrV4,
    open: bool,
    /// When the forward closed or its guest appeared.
    state_changed_at: Instant,
    next_probe_at: Instant,
    /// Set while the forward is open but its guest has no port.
    absent_since: Option<Instant>,
    /// Set from a failed connection until the next successful probe.
    suspect_since: Option<Instant>,
}

/// The probe state of all TCP forwards.
#[derive(Debug)]
pub(crate) struct ForwardProber {
    forwards: Vec<ForwardState>,
    changes: Vec<(usize, bool)>,
    /// How long a guest may have no port before its forwards close.
    max_absence: Duration,
    next_check_at: Instant,
    /// Whether any port is connected.
    has_ports: bool,
    /// When [`ForwardProber::poll`] next has work. Until then it does not visit the forwards.
    due_at: Option<Instant>,
    /// The initial sequence number, incremented for each probe.
    sequence: u32,
}

impl ForwardProber {
    pub(crate) fn new(max_absence: Duration, seed: u64, now: Instant) -> Self {
        let sequence = (seed >> 32) as u32;
        Self {
            forwards: Vec::new(),
            changes: Vec::new(),
            max_absence,
            next_check_at: now,
            has_ports: false,
            due_at: None,
            sequence,
        }
    }

    /// Adds forward `index` in the closed state.
    pub(crate) fn add(&mut self, index: usize, guest: SocketAddrV4, now: Instant) {
        self.due_at = Some(now);
        let open = false;
        let absent_since = None;
        let suspect_since = None;
        self.forwards.push(ForwardState {
            index,
            guest,
            open,
            state_changed_at: now,
            next_probe_at: now,
            absent_since,
            suspect_since,
        });
    }

    pub(crate) fn remove(&mut self, index: usize) {
        self.forwards.retain(|forward| forward.index != index);
    }

    /// Returns the forwards that opened (`true`) or closed since the last call.
    pub(crate) fn take_changes(&mut self) -> Vec<(usize, bool)> {
        std::mem::take(&mut self.changes)
    }

    /// Returns when the next probe or check is due.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.due_at
    }

    fn earliest_deadline(&self) -> Option<Instant> {
        let next_deadline = |forward: &ForwardState| match (forward.open, forward.suspect_since) {
            (true, None) => self.next_check_at,
            (true, Some(_)) => self.next_check_at.min(forward.next_probe_at),
            (false, _) => forward.next_probe_at,
        };
        self.forwards.iter().filter(|forward| forward.open || self.has_ports).map(next_deadline).min()
    }

    /// Restarts fast probing after `guest` appears or changes its MAC.
    pub(crate) fn guest_seen(&mut self, guest: Ipv4Addr, now: Instant) {
        for forward in self.forwards.iter_mut().filter(|forward| !forward.open && *forward.guest.ip() == guest) {
            forward.state_changed_at = now;
            forward.next_probe_at = now;
            self.due_at = Some(now);
        }
    }

    /// Schedules all probes immediately, for example after a MAC announcement.
    pub(crate) fn probe_now(&mut self, now: Instant) {
        self.due_at = Some(now);
        for forward in self.forwards.iter_mut() {
            forward.next_probe_at = now;
        }
    }

    /// Handles a guest's response to a probe.
    pub(crate) fn handle_response(&mut self, guest: SocketAddrV4, response: SynResponse, now: Instant) {
        for forward in self.forwards.iter_mut().filter(|forward| forward.guest == guest) {
            match (response, forward.open) {
                (SynResponse::Accepted, true) => forward.suspect_since = None,
                (SynResponse::Accepted, false) => {
                    forward.open = true;
                    forward.state_changed_at = now;
                    forward.absent_since = None;
                    forward.suspect_since = None;
                    self.changes.push((forward.index, true));
                }
                (SynResponse::Refused, true) if forward.suspect_since.is_some() => {
                    close(forward, &mut self.changes, now);
                }
                (SynResponse::Refused, _) => {}
            }
        }
    }

    /// Schedules a retry after the host failed to listen for forward `index`.
    pub(crate) fn listen_failed(&mut self, index: usize, now: Instant) {
        self.due_at = Some(now);
        for forward in self.forwards.iter_mut().filter(|forward| forward.index == index) {
            forward.open = false;
            forward.next_probe_at = now + SLOW_PROBE_INTERVAL;
        }
    }

    /// Marks the forwards to `guest` as suspect after a client's connection failed.
    pub(crate) fn connect_failed(&mut self, guest: SocketAddrV4, now: Instant) {
        for forward in self.forwards.iter_mut().filter(|forward| forward.open && forward.guest == guest) {
            if forward.suspect_since.is_none() {
                forward.suspect_since = Some(now);
                forward.next_probe_at = now;
                self.due_at = Some(now);
            }
        }
    }

    /// Sends the probes that are due. `is_present` returns whether a guest has a port.
    pub(crate) fn poll(
        &mut self,
        queues: &mut Queues,
        gateway: (MacAddr, Ipv4Addr),
        is_present: impl Fn(Ipv4Addr) -> bool,
        has_ports: bool,
        now: Instant,
    ) {
        if has_ports && !self.has_ports {
            self.probe_now(now);
        }
        self.has_ports = has_ports;
        if self.due_at.is_none_or(|due_at| now < due_at) {
            return;
        }
        let check_due = now >= self.next_check_at;
        if check_due {
            self.next_check_at = now + PRESENCE_CHECK_INTERVAL;
        }
        for forward in &mut self.forwards {
            let is_present = is_present(*forward.guest.ip());
            if forward.open {
                if check_due {
                    forward.absent_since = (!is_present).then(|| forward.absent_since.unwrap_or(now));
                }
                let exceeds =
                    |since: Option<Instant>, max| since.is_some_and(|s| now.saturating_duration_since(s) >= max);
                if exceeds(forward.absent_since, self.max_absence) || exceeds(forward.suspect_since, RECHECK_TIMEOUT) {
                    close(forward, &mut self.changes, now);
                    continue;
                }
                if forward.suspect_since.is_none() {
                    continue;
                }
            }
            if now < forward.next_probe_at {
                continue;
            }
            let waited = now.saturating_duration_since(forward.state_changed_at);
            forward.next_probe_at = if !is_present {
                packet::emit_arp_request(queues, ([0xff; 6], gateway.0), gateway.1, *forward.guest.ip());
                self.next_check_at
            } else {
                self.sequence = self.sequence.wrapping_add(1);
                let from = SocketAddrV4::new(gateway.1, PROBE_PORT);
                packet::emit_syn(queues, (UNRESOLVED_MAC, gateway.0), from, forward.guest, self.sequence);
                match waited < FAST_PROBE_PERIOD {
                    true => now + (waited / 8).clamp(MIN_PROBE_INTERVAL, MAX_PROBE_INTERVAL),
                    // All slow probes share the wakeups of the presence check.
                    false => self.next_check_at + (SLOW_PROBE_INTERVAL - PRESENCE_CHECK_INTERVAL),
                }
            };
        }
        self.due_at = self.earliest_deadline();
    }
}

fn close(forward: &mut ForwardState, changes: &mut Vec<(usize, bool)>, now: Instant) {
    forward.open = false;
    forward.state_changed_at = now;
    forward.next_probe_at = now + MAX_PROBE_INTERVAL;
    forward.absent_since = None;
    forward.suspect_since = None;
    changes.push((forward.index, false));
}
