//! Handling of SIGINT, SIGTERM and SIGHUP in a replica, and in the snapshot and restore commands.

use crate::exit;
use anyhow::Result;
use pollux_io::events::{EventSender, Inbox, inbox};
use pollux_replica::{Event, HandoverCause};
use signal_hook::consts::SIGINT;
use std::sync::Mutex;

/// Spawns the signal thread. The first SIGTERM or SIGHUP starts a handover if `hands_over` returns true. Any
/// other signal stops the workload, and the signal after that exits the process.
///
/// `hands_over` is called when the signal arrives, because a backup learns the setting from its primary.
pub(crate) fn handle_signals(events: EventSender, hands_over: impl Fn() -> bool + Send + 'static) -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut signals = signals.forever();
        let Some(first) = signals.next() else { return };
        if first != SIGINT && hands_over() {
            let _ = events.send(Event::HandOver(HandoverCause::Terminate));
            signals.next();
        }
        tracing::info!("stopping; another signal exits at once");
        let _ = events.send(Event::Stop);
        signals.next();
        pollux_io::console::restore_terminal();
        std::process::exit(exit::FAILED.into());
    })?;
    Ok(())
}

/// Tells a long-running command that a termination signal has arrived, so that it can remove its partial output.
#[derive(Debug)]
pub struct Cancellation {
    pub(crate) events: EventSender,
    /// Keeps the channel open. The mutex lets threads share a `Cancellation`.
    _inbox: Mutex<Inbox>,
}

impl Cancellation {
    /// Handles the signals for the rest of the process. A second signal exits at once.
    pub fn on_signals() -> Result<Self> {
        let (events, inbox) = inbox();
        handle_signals(events.clone(), || false)?;
        Ok(Self { events, _inbox: Mutex::new(inbox) })
    }

    /// Fails once a signal has arrived.
    pub fn check(&self) -> Result<()> {
        anyhow::ensure!(!self.events.is_stopping(), "interrupted");
        Ok(())
    }
}
