//! The sessions of a native workload's observers. They hold no snapshot: each query sees its own instant.

use super::session::{InspectSession, Reply};
use crate::machine::GuestProcess;
use pollux_api::StreamRequest;
use std::collections::VecDeque;
use std::sync::mpsc::TryRecvError;

#[derive(Debug, Default)]
pub(super) struct QuerySessions {
    /// Served round-robin.
    pub(super) sessions: VecDeque<InspectSession>,
    /// The query of the last of `sessions`, until the library OS has responded.
    current: Option<Vec<u8>>,
}

impl QuerySessions {
    pub(super) fn add(&mut self, session: InspectSession) {
        self.sessions.push_front(session);
    }

    /// Advances at most one query. Returns whether more work may be ready.
    pub(super) fn poll(&mut self, process: &mut dyn GuestProcess) -> bool {
        let Some(query) = self.current.take().or_else(|| self.next_query()) else { return false };
        match process.poll_query(&query).zip(self.sessions.back()) {
            Some((response, session)) => _ = session.replies.try_send(Reply::Bytes(Some(response))),
            None => self.current = Some(query),
        }
        true
    }

    /// Also ends the sessions that are closed, or that send any other request.
    fn next_query(&mut self) -> Option<Vec<u8>> {
        for _ in 0..self.sessions.len() {
            let session = self.sessions.pop_front()?;
            match session.requests.try_recv() {
                Ok(StreamRequest::Query(query)) => {
                    self.sessions.push_back(session);
                    return Some(query);
                }
                Err(TryRecvError::Empty) => self.sessions.push_back(session),
                _ => {}
            }
        }
        None
    }
}
