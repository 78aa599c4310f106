//! Passes observers' queries to the library OS, and their responses back, without decoding either.
//!
//! The guest does not run during a query, but the replication loop does, so a backup keeps acknowledging the log.

use super::NativeMachine;
use crate::process::RESPONSE_TIMEOUT;
use pollux_machine::TrackChanges;
use pollux_runner_interface::ipc::{GuestRequest, GuestResponse};

#[derive(Default)]
pub(super) enum QueryState {
    #[default]
    None,
    Sent,
    Done(Vec<u8>),
}

impl NativeMachine {
    /// Starts or continues an encoded `pollux_view::Query`, and returns the untrusted response once it is complete. The
    /// caller must pass the same query until then. Waits for at most 10 ms, or until the caller has an event.
    pub fn poll_query(&mut self, query: &[u8]) -> Option<Vec<u8>> {
        if matches!(self.query, QueryState::None) && self.run.is_none() && self.wait_for_fork(true) {
            self.continue_apply_changes(usize::MAX);
            self.stop_cpus();
            self.finish_run();
            self.pool.send(&GuestRequest::Query { query: query.to_vec().into(), used_bytes: self.used_bytes() });
            self.query = QueryState::Sent;
        }
        self.wait_for_query(true);
        let QueryState::Done(response) = &mut self.query else { return None };
        let response = std::mem::take(response);
        self.query = QueryState::None;
        Some(response)
    }

    /// Like [`Self::poll_query`], but waits for the response.
    pub fn query(&mut self, query: &[u8]) -> Vec<u8> {
        loop {
            self.finish_run();
            if let Some(response) = self.poll_query(query) {
                return response;
            }
        }
    }

    /// Applies the queued inputs, and executes up to `max_instructions` without making a step. Only a replay may call it,
    /// after it has applied all records of the current icount.
    pub fn single_step(&mut self, max_instructions: u64, stops: &crate::DebugStops) -> crate::Stepped {
        // An empty run passes the token to the worker that has the running thread.
        self.start_run(self.steps);
        match self.round_trip(&GuestRequest::SingleStep { max_instructions, stops: stops.clone() }) {
            GuestResponse::Stepped(state) if state.instructions <= max_instructions => state,
            _ => self.pool.abort("unexpected response"),
        }
    }

    /// Waits briefly for the query in progress. Returns whether there is none any more.
    pub(super) fn wait_for_query(&mut self, watches_events: bool) -> bool {
        if matches!(self.query, QueryState::Sent) {
            let control = if watches_events { self.event_fds.as_ref().map(|fds| fds.control.as_fd()) } else { None };
            self.pool.wait(&[control], RESPONSE_TIMEOUT);
            match self.pool.receive() {
                Some(GuestResponse::QueryResult(response)) => self.query = QueryState::Done(response.into_vec()),
                Some(_) => self.pool.abort("unexpected response"),
                None => return false,
            }
        }
        true
    }
}
