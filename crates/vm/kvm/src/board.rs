//! The devices outside KVM: the serial port, the CMOS clock, the ACPI power registers and the virtio slots.
//!
//! Invariant: the board never calls KVM. Its interrupt lines are part of its state, so an input to a suspended machine
//! leaves KVM's saved state valid, and the interrupt is delivered by whichever replica runs next.
//!
//! Source: ACPI 6.5, section 4.8.3 (the PM1 registers).

use crate::cmos;
use crate::config::{Config, VIRTIO_BASE, VIRTIO_SLOTS};
use crate::sys::ram::Ram;
use pollux_persist::Persist;
use pollux_types::{ConsoleId, GuestAddr, Input, Output, SlotId};
use pollux_virtio::GuestMemory;
use pollux_virtio::mmio::{MMIO_SIZE, Slot, state::SlotV2};
use serde::{Deserialize, Serialize};
use std::cell::Cell;
use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::Arc;
use vm_superio::serial::{NoEvents, SerialState};
use vm_superio::{Serial, Trigger};

/// The word of the BIOS data area that selects the kind of reset. Source: Linux, `arch/x86/kernel/reboot.c`.
const RESET_FLAG: GuestAddr = GuestAddr(0x472);
const WARM_RESET: u16 = 0x1234;

pub(crate) mod port {
    pub(crate) const CMOS_INDEX: u16 = 0x70;
    pub(crate) const CMOS_DATA: u16 = 0x71;
    pub(crate) const SERIAL: u16 = 0x3f8;
    pub(crate) const SERIAL_LAST: u16 = 0x3ff;
    pub(crate) const PM_STATUS: u16 = 0x600;
    pub(crate) const PM_ENABLE: u16 = 0x602;
    pub(crate) const PM_CONTROL: u16 = 0x604;
    pub(crate) const RESET: u16 = 0xcf9;
}

/// Inputs of the I/O APIC. Only the serial port's is edge-triggered.
pub(crate) mod irq {
    pub(crate) const SERIAL: u32 = 4;
    pub(crate) const ACPI: u32 = 9;
    pub(crate) const VIRTIO: u32 = 16;
}

pub(crate) const RESET_VALUE: u8 = 4;
pub(crate) const SLEEP_TYPE_OFF: u8 = 5;
const PM_POWER_BUTTON: u16 = 1 << 8;
const PM_SCI_ENABLED: u16 = 1;
const PM_SLEEP: u16 = 1 << 13;
const VIRTIO_NOTIFY: u64 = 0x50;
const VIRTIO_STATUS: u64 = 0x70;
/// Serial output is merged into outputs of up to this size.
const MAX_CONSOLE_OUTPUT_BYTES: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) enum Power {
    #[default]
    On,
    /// The next run boots the guest again.
    Resetting,
    Off,
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Registers {
    pub(crate) power: Power,
    pub(crate) reboots: u64,
    cmos_index: u8,
    pm_status: u16,
    pm_enable: u16,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "SerialState")]
struct SerialV1 {
    baud_divisor_low: u8,
    baud_divisor_high: u8,
    interrupt_enable: u8,
    interrupt_identification: u8,
    line_control: u8,
    line_status: u8,
    modem_control: u8,
    modem_status: u8,
    scratch: u8,
    in_buffer: Vec<u8>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct BoardState {
    pub(crate) registers: Registers,
    #[serde(with = "SerialV1")]
    pub(crate) serial: SerialState,
    pub(crate) has_serial_edge: bool,
    pub(crate) slots: [SlotV2; VIRTIO_SLOTS],
}

/// An edge-triggered interrupt that KVM has not received yet.
#[derive(Default)]
struct Edge(Cell<bool>);

impl Trigger for Edge {
    type E = Infallible;

    fn trigger(&self) -> Result<(), Infallible> {
        self.0.set(true);
        Ok(())
    }
}

pub(crate) struct Board {
    pub(crate) registers: Registers,
    serial: Serial<Edge, NoEvents, Vec<u8>>,
    slots: [Slot; VIRTIO_SLOTS],
    pub(crate) outputs: VecDeque<Output>,
    /// Set when the guest may have made room for input.
    pub(crate) has_new_room: bool,
    config: Config,
    ram: Arc<Ram>,
}

impl Board {
    pub(crate) fn new(config: &Config, ram: Arc<Ram>) -> Self {
        Self {
            registers: Registers::default(),
            serial: Serial::new(Edge::default(), Vec::new()),
            slots: std::array::from_fn(|slot| Slot::new(config.device(slot))),
            outputs: VecDeque::new(),
            has_new_room: false,
            config: config.clone(),
            ram,
        }
    }

    pub(crate) fn save(&self) -> BoardState {
        let has_serial_edge = self.serial.interrupt_evt().0.get();
        BoardState { registers: self.registers, serial: self.serial.state(), has_serial_edge, slots: self.slots.save() }
    }

    /// Returns `None` if the state is invalid for `config`.
    pub(crate) fn restore(config: &Config, ram: Arc<Ram>, state: BoardState) -> Option<Self> {
        let serial = Serial::from_state(&state.serial, Edge::default(), NoEvents, Vec::new()).ok()?;
        serial.interrupt_evt().0.set(state.has_serial_edge);
        let slots = state.slots.map(Slot::from_state);
        let is_valid = slots.iter().enumerate().all(|(index, slot)| slot.matches_config(config.device(index)));
        is_valid.then(|| Self { registers: state.registers, serial, slots, ..Self::new(config, ram) })
    }

    /// Resets the devices. Requests that the host has not completed stay tracked.
    pub(crate) fn reboot(&mut self) {
        self.registers = Registers { reboots: self.registers.reboots.saturating_add(1), ..Registers::default() };
        self.serial = Serial::new(Edge::default(), Vec::new());
        for slot in self.slots.iter_mut() {
            slot.reset();
        }
    }

    /// Handles a reset by the running guest.
    pub(crate) fn reset(&mut self) {
        let mut ram: &Ram = &self.ram;
        let mut flag = [0; 2];
        let _ = ram.read(RESET_FLAG, &mut flag).and_then(|()| ram.write(RESET_FLAG, &[0; 2]));
        match u16::from_le_bytes(flag) == WARM_RESET {
            true if !self.config.reboot.after_panic => self.shut_down(Output::PowerOff { status: 1 }),
            false if !self.config.reboot.after_reset => self.shut_down(Output::Reset),
            _ => self.registers.power = Power::Resetting,
        }
    }

    /// Halts the machine with [`Output::Reset`] or [`Output::PowerOff`].
    pub(crate) fn shut_down(&mut self, output: Output) {
        if self.registers.power != Power::Off {
            self.registers.power = Power::Off;
            self.outputs.push_back(output);
        }
    }

    /// Returns each level-triggered line with its level.
    pub(crate) fn irq_levels(&self) -> impl Iterator<Item = (u32, bool)> {
        let acpi = (irq::ACPI, self.registers.pm_status & self.registers.pm_enable != 0);
        (irq::VIRTIO..).zip(self.slots.iter().map(Slot::irq_level)).chain([acpi])
    }

    pub(crate) fn take_serial_edge(&mut self) -> bool {
        self.serial.interrupt_evt().0.take()
    }

    /// Handles `in`. A port without a device reads as all ones. `time_ns` returns the machine's time.
    pub(crate) fn read_port(&mut self, port: u16, data: &mut [u8], time_ns: impl FnOnce() -> u64) {
        let Registers { cmos_index, pm_status, pm_enable, .. } = self.registers;
        match (port, data.len()) {
            (port::SERIAL..=port::SERIAL_LAST, _) => {
                let capacity = self.serial.fifo_capacity();
                data.fill_with(|| self.serial.read((port - port::SERIAL) as u8));
                self.has_new_room |= capacity == 0 && self.serial.fifo_capacity() > 0;
            }
            (port::CMOS_DATA, _) => {
                data.fill(cmos::read(cmos_index, self.config.rtc_base_ns.saturating_add(time_ns())))
            }
            (port::PM_STATUS, 2) => data.copy_from_slice(&pm_status.to_le_bytes()),
            (port::PM_ENABLE, 2) => data.copy_from_slice(&pm_enable.to_le_bytes()),
            (port::PM_CONTROL, 2) => data.copy_from_slice(&PM_SCI_ENABLED.to_le_bytes()),
            _ => data.fill(0xff),
        }
    }

    pub(crate) fn write_port(&mut self, port: u16, data: &[u8]) {
        let value = from_bytes(data) as u16;
        match (port, data.len()) {
            (port::SERIAL..=port::SERIAL_LAST, _) => self.write_serial((port - port::SERIAL) as u8, data),
            (port::CMOS_INDEX, 1) => self.registers.cmos_index = value as u8 & 0x7f,
            (port::PM_STATUS, 2) => self.registers.pm_status &= !value,
            (port::PM_ENABLE, 2) => self.registers.pm_enable = value,
            (port::PM_CONTROL, 2) if value & PM_SLEEP != 0 && value >> 10 & 7 == u16::from(SLEEP_TYPE_OFF) => {
                self.shut_down(Output::PowerOff { status: 0 });
            }
            (port::RESET, 1) if value as u8 & RESET_VALUE != 0 => self.reset(),
            _ => {}
        }
    }

    fn write_serial(&mut self, register: u8, data: &[u8]) {
        // Neither the trigger nor the writer can fail.
        for byte in data.iter() {
            _ = self.serial.write(register, *byte);
        }
        let written = std::mem::take(self.serial.writer_mut());
        match self.outputs.back_mut() {
            _ if written.is_empty() => {}
            Some(Output::Console { console: ConsoleId::Uart, bytes }) if bytes.len() < MAX_CONSOLE_OUTPUT_BYTES => {
                bytes.extend(written);
            }
            _ => self.outputs.push_back(Output::Console { console: ConsoleId::Uart, bytes: written }),
        }
    }

    /// Reads up to 8 bytes. An invalid access reads as all ones.
    pub(crate) fn read_mmio(&self, addr: u64, data: &mut [u8]) {
        let value = decode_address(addr).and_then(|(slot, offset)| self.slots[slot].read(offset, data.len() as u8));
        for (to, byte) in data.iter_mut().zip(value.unwrap_or(u64::MAX).to_le_bytes()) {
            *to = byte;
        }
    }

    /// Writes up to 8 bytes. An invalid access has no effect.
    pub(crate) fn write_mmio(&mut self, addr: u64, data: &[u8]) {
        let Some((slot, offset)) = decode_address(addr) else { return };
        let value = from_bytes(data);
        self.slots[slot].write(slot as SlotId, offset, data.len() as u8, value, &mut &*self.ram, &mut self.outputs);
        // Queue 0 holds the receive buffers.
        self.has_new_room |= matches!((offset, value), (VIRTIO_NOTIFY, 0) | (VIRTIO_STATUS, _));
    }

    pub(crate) fn apply(&mut self, input: &Input) {
        match input {
            _ if self.registers.power == Power::Off => {}
            // Bytes beyond the capacity are dropped.
            Input::Console { console: ConsoleId::Uart, bytes } => _ = self.serial.enqueue_raw_bytes(bytes),
            Input::Console { console: ConsoleId::Virtio(slot), .. }
            | Input::DiskDone { slot, .. }
            | Input::Entropy { slot, .. }
            | Input::Packet { slot, .. } => {
                if let Some(device) = self.slots.get_mut(usize::from(*slot)) {
                    device.handle_input(*slot, input, &mut &*self.ram, &mut self.outputs);
                }
            }
            Input::PowerButton if self.registers.pm_enable & PM_POWER_BUTTON != 0 => {
                self.registers.pm_status |= PM_POWER_BUTTON;
            }
            Input::PowerButton => self.shut_down(Output::PowerOff { status: 0 }),
            Input::Clock { .. } | Input::Frames { .. } | Input::LinkUp { .. } | Input::ControlEvent { .. } => {}
        }
    }

    pub(crate) fn can_receive_packet(&self, slot: SlotId) -> bool {
        self.slots.get(usize::from(slot)).is_some_and(|device| device.can_receive_packet(&&*self.ram))
    }

    pub(crate) fn console_capacity(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.serial.fifo_capacity(),
            ConsoleId::Virtio(slot) => self.slots.get(usize::from(slot)).map_or(0, Slot::console_capacity),
        }
    }

    pub(crate) fn pending_requests(&self) -> Vec<Output> {
        (0..).zip(&self.slots).flat_map(|(slot, device)| device.chip().pending_requests(slot)).collect()
    }
}

fn from_bytes(little_endian: &[u8]) -> u64 {
    little_endian.iter().rfold(0, |value, byte| value << 8 | u64::from(*byte))
}

/// Returns the virtio slot at `addr`, and the offset in its registers.
fn decode_address(addr: u64) -> Option<(usize, u64)> {
    let offset = addr.checked_sub(VIRTIO_BASE).filter(|offset| offset / MMIO_SIZE < VIRTIO_SLOTS as u64)?;
    Some(((offset / MMIO_SIZE) as usize, offset % MMIO_SIZE))
}
