//! Compresses checkpoint chunks on a separate thread, because compression takes longer than copying and would stall the
//! workload.
//!
//! Invariant: chunks stay in order, and never overtake log records that were sent before them.

use pollux_codec::message::WireMessage;
use pollux_io::events::EventSender;
use pollux_io::link::EncodedMessage;
use pollux_replication::{Event, PeerId};
use std::sync::mpsc::{Receiver, Sender, channel};

/// A handle to the compression thread. The thread exits when the handle is dropped.
#[derive(Debug)]
pub(crate) struct Compressor {
    input: Sender<(PeerId, WireMessage)>,
    output: Receiver<(PeerId, EncodedMessage)>,
}

impl Compressor {
    pub(crate) fn start(events: EventSender) -> std::io::Result<Self> {
        let (input, inbox) = channel::<(PeerId, WireMessage)>();
        let (output_sender, output) = channel();
        std::thread::Builder::new().name("compressor".into()).spawn(move || {
            for (to, message) in inbox {
                // Wake the replication loop, so that it sends the result.
                if output_sender.send((to, EncodedMessage::new(&message))).is_err()
                    || events.send(Event::Wakeup).is_err()
                {
                    return;
                }
            }
        })?;
        Ok(Self { input, output })
    }

    /// Queues a chunk for compression.
    pub(crate) fn push(&self, to: PeerId, chunk: WireMessage) {
        // The send cannot fail, because the thread runs until this handle is dropped.
        let _ = self.input.send((to, chunk));
    }

    /// Returns the next compressed chunk and its destination.
    pub(crate) fn poll(&self) -> Option<(PeerId, EncodedMessage)> {
        self.output.try_recv().ok()
    }
}
