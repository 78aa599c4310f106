//! A multiport console with one named, non-terminal port (virtio 1.2, 5.3.6.2). Linux exposes it as
//! `/dev/virtio-ports/org.pollux.orbit.0`. Guest programs use it to run functions ("orbits") in a forked copy of the
//! VM.
//!
//! The `console` module transfers the data, and `pollux_codec::orbit` defines the data format.

pub mod state;

use super::Context;
use super::console::Console;
use super::queue::{MAX_QUEUE_SIZE, QueueError, gather, scatter};

/// VIRTIO_CONSOLE_F_MULTIPORT.
pub const FEATURES: u64 = 1 << 1;
/// The configuration space. The console size is not set, and `max_nr_ports` is 1.
pub const CONFIG_SPACE: [u8; 12] = [0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0];
/// The port name that the guest sees.
pub const NAME: &str = "org.pollux.orbit.0";
const CONTROL_RX: usize = 2;
const CONTROL_TX: usize = 3;
/// Bytes of a control message: port (u32), event (u16), value (u16).
const MESSAGE_BYTES: usize = 8;

const DEVICE_READY: u8 = 0;
const DEVICE_ADD: u8 = 1;
const PORT_READY: u8 = 3;
const PORT_OPEN: u8 = 6;
const PORT_NAME: u8 = 7;

/// The named port device model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Port {
    pub(super) console: Console,
    /// Bitmap of control events still to be sent to the driver. Repeated requests use no extra memory.
    owed: u8,
}

impl Port {
    pub(crate) fn handle_kick(&mut self, queue: usize, context: &mut Context<'_>) -> Result<(), QueueError> {
        match queue {
            CONTROL_RX => {}
            CONTROL_TX => self.read_control_messages(context)?,
            _ => return self.console.handle_kick(queue, context),
        }
        for (event, payload) in [(DEVICE_ADD, ""), (PORT_NAME, NAME), (PORT_OPEN, "")] {
            if self.owed & 1 << event != 0 {
                let Some(chain) = context.pop(CONTROL_RX)? else { break };
                let message = [&[0, 0, 0, 0, event, 0, 1, 0], payload.as_bytes()].concat();
                let written = scatter(context.ram, &chain.writable, &message)?;
                context.push(CONTROL_RX, chain.head, written)?;
                self.owed &= !(1 << event);
            }
        }
        Ok(())
    }

    fn read_control_messages(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        for _ in 0..MAX_QUEUE_SIZE {
            let Some(chain) = context.pop(CONTROL_TX)? else { break };
            match gather(context.ram, &chain.readable, MESSAGE_BYTES)?[..] {
                [_, _, _, _, DEVICE_READY, 0, 1, 0] => self.owed |= 1 << DEVICE_ADD,
                [0, 0, 0, 0, PORT_READY, 0, 1, 0] => self.owed |= 1 << PORT_NAME | 1 << PORT_OPEN,
                _ => {}
            }
            context.push(CONTROL_TX, chain.head, 0)?;
        }
        Ok(())
    }
}
