//! Parts of checkpoints are packed by a thread of their own: that takes longer than copying them, and the VM would wait.
//!
//! Invariant: parts stay in order; and whatever of the log was sent before a part is still before it.

use pollux_codec::message::Wire;
use pollux_io::events::EventSender;
use pollux_replica::{Event, PeerId};
use std::sync::mpsc::{Receiver, Sender, channel};

/// The thread, as the one that runs the VM sees it. It ends with this value.
#[derive(Debug)]
pub(crate) struct Compressor {
    parts: Sender<(PeerId, Wire)>,
    packed: Receiver<(PeerId, Vec<u8>)>,
}

impl Compressor {
    pub(crate) fn start(events: EventSender) -> std::io::Result<Self> {
        let (parts, inbox) = channel::<(PeerId, Wire)>();
        let (done, packed) = channel();
        std::thread::Builder::new().name("packer".into()).spawn(move || {
            for (to, wire) in inbox {
                // Whoever waits for events hears that there is something to send.
                if done.send((to, wire.encode())).is_err() || events.send(Event::Turn).is_err() {
                    return;
                }
            }
        })?;
        Ok(Self { parts, packed })
    }

    /// Packs this part.
    pub(crate) fn push(&self, to: PeerId, part: Wire) {
        // The thread ends with this value, and not before.
        let _ = self.parts.send((to, part));
    }

    /// The next bytes, and for whom.
    pub(crate) fn poll(&self) -> Option<(PeerId, Vec<u8>)> {
        self.packed.try_recv().ok()
    }
}
