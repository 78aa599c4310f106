//! The virtio console device (virtio 1.2, 5.3), with a single port.

pub mod state;

use super::Context;
use super::queue::{MAX_QUEUE_SIZE, QueueError, gather, scatter};
use alloc::vec::Vec;
use pollux_types::{ConsoleId, Output};

/// All zero, because the size, multiport and emergency write features are not offered.
pub const CONFIG_SPACE: [u8; 12] = [0; 12];
/// Maximum input buffered until the guest provides a receive buffer.
const MAX_INPUT_BYTES: usize = 4096;
/// Maximum bytes read from one chain.
const MAX_CHAIN_BYTES: usize = 64 * 1024;
const RX: usize = 0;
const TX: usize = 1;

/// The console device model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Console {
    input: Vec<u8>,
}

impl Console {
    /// Returns the free space in the input buffer, in bytes.
    #[must_use]
    pub fn input_space(&self) -> usize {
        MAX_INPUT_BYTES.saturating_sub(self.input.len())
    }

    pub(crate) fn reset(&mut self) {
        self.input.clear();
    }

    pub(crate) fn handle_kick(&mut self, queue: usize, context: &mut Context<'_>) -> Result<(), QueueError> {
        if queue != TX {
            return self.deliver(context);
        }
        for _ in 0..MAX_QUEUE_SIZE {
            let Some(chain) = context.pop(TX)? else { break };
            let bytes = gather(context.ram, &chain.readable, MAX_CHAIN_BYTES)?;
            if !bytes.is_empty() {
                context.outputs.push_back(Output::Console { console: ConsoleId::Virtio(context.slot), bytes });
            }
            context.push(TX, chain.head, 0)?;
        }
        Ok(())
    }

    pub(crate) fn handle_console_input(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<(), QueueError> {
        self.input.extend(bytes.iter().take(self.input_space()));
        self.deliver(context)
    }

    fn deliver(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        for _ in 0..MAX_QUEUE_SIZE {
            if self.input.is_empty() {
                break;
            }
            let Some(chain) = context.pop(RX)? else { break };
            let written = scatter(context.ram, &chain.writable, &self.input)?;
            self.input.drain(..written as usize);
            context.push(RX, chain.head, written)?;
        }
        Ok(())
    }
}
