//! virtio 1.2 device models (`blk`, `net`, `console`, `port`, `rng`) on the MMIO transport (`mmio`) with
//! split virtqueues (`queue`).
//!
//! A device reads guest memory only when the guest kicks a queue, and writes it only when the completion
//! event is applied. All guest data is untrusted. Invalid data puts the device into `DEVICE_NEEDS_RESET` and
//! has no other effect.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod blk;
pub mod button;
pub mod config;
pub mod console;
mod memory;
pub mod mmio;
pub mod net;
pub mod port;
pub mod queue;
pub mod rng;
pub mod state;

use alloc::collections::VecDeque;
use alloc::vec::Vec;
pub use config::DeviceConfig;
pub use memory::{BadAddress, GuestMemory};
use pollux_types::{Input, Output, SlotId};
use queue::{Queue, QueueError};

/// VIRTIO_F_INDIRECT_DESC (virtio 1.2, 6).
pub const F_INDIRECT_DESC: u64 = 1 << 28;
/// VIRTIO_F_VERSION_1.
pub const F_VERSION_1: u64 = 1 << 32;

/// The resources that a device uses while it handles a kick or an event.
pub(crate) struct Context<'a> {
    pub(crate) slot: SlotId,
    pub(crate) ram: &'a mut dyn GuestMemory,
    pub(crate) queues: &'a mut [Queue],
    pub(crate) outputs: &'a mut VecDeque<Output>,
    /// The driver has negotiated `VIRTIO_F_VERSION_1`.
    pub(crate) version_1: bool,
    /// Set if the guest must get a used-buffer interrupt.
    pub(crate) needs_interrupt: bool,
}

impl Context<'_> {
    /// Takes the next chain of a queue that the driver has made available.
    pub(crate) fn pop(&mut self, queue: usize) -> Result<Option<queue::Chain>, QueueError> {
        let Some(q) = self.queues.get_mut(queue) else { return Ok(None) };
        let chain = q.pop(self.ram);
        self.ram.charge_device_work(match &chain {
            Ok(chain) => chain.as_ref().map_or(0, queue::Chain::cost),
            Err(_) => queue::MAX_WALK_COST,
        });
        chain
    }

    /// Returns a chain to the driver with `written` bytes filled.
    pub(crate) fn push(&mut self, queue: usize, head: u16, written: u32) -> Result<(), QueueError> {
        if let Some(q) = self.queues.get_mut(queue) {
            self.needs_interrupt |= q.push(self.ram, head, written)?;
        }
        Ok(())
    }
}

/// The virtio device model in a slot, independent of the MMIO transport.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Chip {
    /// An empty slot.
    Empty,
    /// A disk.
    Blk(blk::Blk),
    /// A NIC.
    Net(net::Net),
    /// A console.
    Console(console::Console),
    /// A source of entropy.
    Rng(rng::Rng),
    /// The power button.
    Button(button::Button),
    /// A named console port, through which guest programs run functions in a forked copy of the VM.
    Port(port::Port),
}

impl Chip {
    /// Creates the device model for `config`.
    #[must_use]
    pub fn new(config: &DeviceConfig) -> Self {
        match config {
            DeviceConfig::Empty => Self::Empty,
            DeviceConfig::Block { bytes, read_only, serial } => Self::Blk(blk::Blk::new(*bytes, *read_only, serial)),
            DeviceConfig::Net { mac } => Self::Net(net::Net::new(*mac)),
            DeviceConfig::Console => Self::Console(console::Console::default()),
            DeviceConfig::Rng => Self::Rng(rng::Rng::default()),
            DeviceConfig::PowerButton => Self::Button(button::Button::default()),
            DeviceConfig::OrbitPort => Self::Port(port::Port::default()),
        }
    }

    /// The virtio device id (virtio 1.2, 5).
    #[must_use]
    pub const fn device_id(&self) -> u32 {
        match self {
            Self::Empty => 0,
            Self::Net(_) => 1,
            Self::Blk(_) => 2,
            Self::Console(_) | Self::Port(_) => 3,
            Self::Rng(_) => 4,
            Self::Button(_) => 18,
        }
    }

    /// Returns the number of virtqueues.
    #[must_use]
    pub const fn queue_count(&self) -> usize {
        match self {
            Self::Empty => 0,
            Self::Blk(_) | Self::Rng(_) => 1,
            Self::Net(_) | Self::Console(_) | Self::Button(_) => 2,
            Self::Port(_) => 4,
        }
    }

    /// Returns the offered feature bits.
    #[must_use]
    pub fn features(&self) -> u64 {
        let device_features = match self {
            Self::Empty => return 0,
            Self::Blk(device) => device.features(),
            Self::Net(_) => net::FEATURES,
            Self::Port(_) => port::FEATURES,
            Self::Console(_) | Self::Rng(_) | Self::Button(_) => 0,
        };
        device_features | F_VERSION_1 | F_INDIRECT_DESC
    }

    /// Returns the configuration space.
    #[must_use]
    pub fn config_space(&self) -> Vec<u8> {
        match self {
            Self::Blk(device) => device.config_space(),
            Self::Net(device) => device.config_space(),
            Self::Console(_) => console::CONFIG_SPACE.to_vec(),
            Self::Port(_) => port::CONFIG_SPACE.to_vec(),
            Self::Button(device) => device.config_space(),
            Self::Empty | Self::Rng(_) => Vec::new(),
        }
    }

    /// Handles a driver write to the configuration space.
    pub(crate) fn write_config(&mut self, offset: u64, bytes: u8, value: u64) {
        if let Self::Button(device) = self {
            for i in 0..u64::from(bytes) {
                device.write_config(offset + i, (value >> (8 * i)) as u8);
            }
        }
    }

    /// Handles a device reset. Completions of requests in flight will be discarded.
    pub(crate) fn reset(&mut self) {
        match self {
            Self::Blk(device) => device.reset(),
            Self::Rng(device) => device.reset(),
            Self::Console(device) => device.reset(),
            Self::Port(device) => *device = port::Port::default(),
            Self::Button(device) => device.reset(),
            Self::Empty | Self::Net(_) => {}
        }
    }

    /// Handles a queue notification.
    pub(crate) fn handle_kick(&mut self, queue: usize, context: &mut Context<'_>) -> Result<(), QueueError> {
        match self {
            Self::Empty => Ok(()),
            Self::Blk(device) => device.handle_kick(context),
            Self::Net(_) => net::handle_kick(queue, context),
            Self::Console(device) => device.handle_kick(queue, context),
            Self::Port(device) => device.handle_kick(queue, context),
            Self::Rng(device) => device.handle_kick(context),
            Self::Button(device) => device.handle_kick(queue, context),
        }
    }

    /// Handles a host input. Drops inputs that are stale or meant for another device type.
    pub(crate) fn handle_input(&mut self, input: &Input, context: &mut Context<'_>) -> Result<(), QueueError> {
        match (self, input) {
            (Self::Blk(device), Input::DiskDone { request, status, data, .. }) => {
                device.handle_completion(*request, *status, data, context)
            }
            (Self::Button(device), Input::PowerButton) => device.handle_press(context),
            (Self::Net(_), Input::Packet { frame, .. }) => net::handle_packet(frame, context),
            (Self::Console(device), Input::Console { bytes, .. }) => device.handle_console_input(bytes, context),
            (Self::Port(device), Input::Console { bytes, .. }) => device.console.handle_console_input(bytes, context),
            (Self::Rng(device), Input::Entropy { request, bytes, .. }) => {
                device.handle_completion(*request, bytes, context)
            }
            _ => Ok(()),
        }
    }

    /// Handles a host input while no driver is active: only retires the completed request.
    pub(crate) fn complete_without_driver(&mut self, input: &Input) {
        match (self, input) {
            (Self::Blk(device), Input::DiskDone { request, .. }) => device.complete_without_driver(*request),
            (Self::Rng(device), Input::Entropy { request, .. }) => device.complete_without_driver(*request),
            _ => {}
        }
    }

    /// Returns the requests that the host has not completed, oldest first.
    #[must_use]
    pub fn pending_requests(&self, slot: SlotId) -> Vec<Output> {
        match self {
            Self::Blk(device) => device.pending_requests(slot),
            Self::Rng(device) => device.pending_requests(slot),
            _ => Vec::new(),
        }
    }
}
