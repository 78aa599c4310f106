//! Ends a session whose primary has been replaced. A host that has lost power closes no connection, so the session
//! would otherwise wait for ever.

use pollux_api::{Connection, WorkloadClient, WorkloadInfo};
use std::io;
use std::net::Shutdown;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Watches until it is dropped.
pub struct PrimaryWatch {
    _stop: Sender<()>,
}

/// Returns whether both states have the same run on the same host.
pub fn has_same_primary(first: &WorkloadInfo, second: &WorkloadInfo) -> bool {
    first.primary == second.primary && first.runs.last() == second.runs.last()
}

impl PrimaryWatch {
    /// `state` is that of the workload when `connection` was opened, if the caller knows it.
    pub fn start(
        workload: &WorkloadClient,
        mut state: Option<WorkloadInfo>,
        connection: &Connection,
    ) -> io::Result<Self> {
        let (stop, stopped) = channel();
        let socket = connection.stream().try_clone()?;
        // A replica that is reached without a daemon is on this host.
        if workload.daemon().is_ok() {
            let workload = workload.clone();
            std::thread::Builder::new().name("primary-watch".into()).spawn(move || {
                loop {
                    if let Some(now) = workload.info().ok().filter(|info| info.primary.is_some())
                        && !has_same_primary(state.get_or_insert_with(|| now.clone()), &now)
                    {
                        // This fails only if the session is over already.
                        let _ = socket.shutdown(Shutdown::Both);
                    }
                    if stopped.recv_timeout(POLL_INTERVAL) != Err(RecvTimeoutError::Timeout) {
                        return;
                    }
                }
            })?;
        }
        Ok(Self { _stop: stop })
    }
}
