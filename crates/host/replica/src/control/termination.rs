//! Handling of SIGINT, SIGTERM and SIGHUP in a replica, and in the snapshot and restore commands.

use crate::control::shutdown::Shutdown;
use crate::exit;
use anyhow::Result;
use pollux_io::events::{EventSender, Inbox, inbox};
use pollux_replication::Event;
use signal_hook::consts::SIGINT;
use std::sync::Mutex;

/// Spawns the signal thread. A replica passes the first signal to its `shutdown`, which may start a handover. Otherwise
/// that signal, or else the second, stops the workload, and the signal after that exits the process.
pub(crate) fn handle_signals(events: EventSender, shutdown: Option<Shutdown>) -> Result<()> {
    let mut signals = pollux_io::signals::termination_signals()?;
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        let mut signals = signals.forever();
        let Some(first) = signals.next() else { return };
        if shutdown.as_ref().is_some_and(|shutdown| shutdown.handle_signal(first == SIGINT)) {
            signals.next();
        }
        tracing::info!("stopping; another signal exits at once");
        if let Some(shutdown) = &shutdown {
            shutdown.handle_forced_stop();
        }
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
    ///
    /// Fails if the handlers cannot be installed, or if their thread cannot be started.
    pub fn on_signals() -> Result<Self> {
        let (events, inbox) = inbox();
        handle_signals(events.clone(), None)?;
        Ok(Self { events, _inbox: Mutex::new(inbox) })
    }

    /// Ignores the signals, for work that ends with its process.
    #[must_use]
    pub fn never() -> Self {
        let (events, inbox) = inbox();
        Self { events, _inbox: Mutex::new(inbox) }
    }

    /// Fails once a signal has arrived.
    pub fn check(&self) -> Result<()> {
        anyhow::ensure!(!self.events.is_stopping(), "interrupted");
        Ok(())
    }
}
