//! The messages between the thread that serves an observer and the guest's thread.

use pollux_api::{InspectSnapshotInfo, StreamRequest};
use std::sync::mpsc::{Receiver, SyncSender};

/// Why a client opens a session.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Purpose {
    /// It needs a snapshot, whatever the kind of machine.
    Copy,
    Observe,
    /// It observes the last state before the guest's next reboot or exit.
    AwaitExit,
}

/// A reply from the VM's thread.
#[derive(Debug)]
pub(super) enum Reply {
    SnapshotStarted(InspectSnapshotInfo),
    /// `None` if part of the range is not RAM.
    Bytes(Option<Vec<u8>>),
    Page(Option<u64>),
    Ended(EndCause),
}

/// Why a session ends.
#[derive(Clone, Copy, Debug)]
pub(super) enum EndCause {
    /// Another job needs the machine's single snapshot.
    Preempted,
    TooLong,
    Idle,
    LowMemory,
    /// The VM's thread has not replied in time.
    Busy,
    /// The observer has disconnected, or the machine no longer has the snapshot.
    Closed,
}

/// The VM thread's channels to one observer. One request is outstanding at a time.
#[derive(Debug)]
pub(crate) struct InspectSession {
    pub(super) purpose: Purpose,
    pub(super) requests: Receiver<StreamRequest>,
    pub(super) replies: SyncSender<Reply>,
}

impl InspectSession {
    /// Closes the session. The observer receives `cause` in response to its next request.
    pub(super) fn end(self, cause: EndCause) {
        let _ = self.replies.try_send(Reply::Ended(cause));
    }
}
