//! The power button: an input device (virtio 1.2, 5.8) with one key, `KEY_POWER`.
//!
//! It uses virtio because Debian's riscv64 kernel has `virtio_input`, but neither `gpio-keys` nor the GPIO
//! controllers of other architectures' `virt` boards. systemd-logind and acpid handle this key by default.

pub mod state;

use super::Context;
use super::queue::{MAX_QUEUE_SIZE, QueueError, scatter};
use alloc::vec::Vec;

const EVENTS_QUEUE: usize = 0;
const STATUS_QUEUE: usize = 1;
/// Selectors for the configuration space.
mod select {
    pub(super) const NAME: u8 = 1;
    pub(super) const IDS: u8 = 3;
    pub(super) const EVENT_BITS: u8 = 0x11;
}
const NAME: &[u8] = b"Pollux power button";
/// Bus (`BUS_VIRTUAL`), vendor, product, version.
const IDS: [u8; 8] = [6, 0, 0, 0, 0, 0, 1, 0];
/// Event types and codes (Linux `input-event-codes.h`).
const EV_SYN: u16 = 0;
const EV_KEY: u16 = 1;
const KEY_POWER: u16 = 116;
/// A key press and release, each followed by `EV_SYN`.
const PRESS_EVENTS: [(u16, u16, u32); 4] =
    [(EV_KEY, KEY_POWER, 1), (EV_SYN, 0, 0), (EV_KEY, KEY_POWER, 0), (EV_SYN, 0, 0)];
/// The value of `next` when no event is pending.
const ALL_DELIVERED: u8 = PRESS_EVENTS.len() as u8;

/// The power button device model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Button {
    select: u8,
    subselect: u8,
    /// Index of the next event in `PRESS_EVENTS` to deliver.
    next: u8,
}

impl Default for Button {
    fn default() -> Self {
        Self { select: 0, subselect: 0, next: ALL_DELIVERED }
    }
}

impl Button {
    /// Returns `struct virtio_input_config`: the selectors, and the size and contents of the selected item.
    #[must_use]
    pub fn config_space(&self) -> Vec<u8> {
        let mut keys = [0; KEY_POWER as usize / 8 + 1];
        keys[KEY_POWER as usize / 8] = 1 << (KEY_POWER % 8);
        let content: &[u8] = match (self.select, u16::from(self.subselect)) {
            (select::NAME, 0) => NAME,
            (select::IDS, 0) => &IDS,
            (select::EVENT_BITS, EV_KEY) => &keys,
            _ => &[],
        };
        [&[self.select, self.subselect, content.len() as u8, 0, 0, 0, 0, 0], content].concat()
    }

    /// Handles a write to the selectors.
    pub(crate) fn write_config(&mut self, offset: u64, byte: u8) {
        match offset {
            0 => self.select = byte,
            1 => self.subselect = byte,
            _ => {}
        }
    }

    pub(crate) fn reset(&mut self) {
        *self = Self::default();
    }

    pub(crate) fn handle_kick(&mut self, queue: usize, context: &mut Context<'_>) -> Result<(), QueueError> {
        if queue != STATUS_QUEUE {
            return self.deliver(context);
        }
        // Discard LED status updates.
        for _ in 0..MAX_QUEUE_SIZE {
            let Some(chain) = context.pop(STATUS_QUEUE)? else { break };
            context.push(STATUS_QUEUE, chain.head, 0)?;
        }
        Ok(())
    }

    /// Handles a button press. A press that arrives while another is pending is merged with it.
    pub(crate) fn handle_press(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        if self.next >= ALL_DELIVERED {
            self.next = 0;
        }
        self.deliver(context)
    }

    fn deliver(&mut self, context: &mut Context<'_>) -> Result<(), QueueError> {
        while let Some((kind, code, value)) = PRESS_EVENTS.get(usize::from(self.next)) {
            let Some(chain) = context.pop(EVENTS_QUEUE)? else { break };
            let mut event = [0; 8];
            event[..2].copy_from_slice(&kind.to_le_bytes());
            event[2..4].copy_from_slice(&code.to_le_bytes());
            event[4..].copy_from_slice(&value.to_le_bytes());
            let written = scatter(context.ram, &chain.writable, &event)?;
            context.push(EVENTS_QUEUE, chain.head, written)?;
            self.next += 1;
        }
        Ok(())
    }
}
