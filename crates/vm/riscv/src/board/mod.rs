//! The board: the memory-mapped devices and their interrupt wiring. It uses the memory map of QEMU's `virt`, so the
//! same kernels, firmware and bare-metal programs run on both.
//!
//! `read` and `write` handle a hart's accesses outside RAM. `apply` delivers host inputs to the devices. Device outputs
//! are queued in `outputs`.

mod fdt;
mod image;
mod load;
pub(crate) mod state;

pub(crate) use load::FDT_RESERVED_BYTES;
pub use load::{BootError, ResetState, load};

use crate::config::{Config, DeviceConfig, OnPanic, OnReset, VIRTIO_SLOTS};
use crate::device::clint::{self, Clint};
use crate::device::finisher;
use crate::device::plic::{self, Plic};
use crate::device::rtc::{self, Rtc};
use crate::device::uart::{self, Uart};
use crate::hart::csr::irq;
use crate::ram::Ram;
use crate::snapshot::{SnapshotError, check_version};
use crate::virtio::mmio::{self, Slot};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use pollux_persist::{Fields, INCONSISTENT, Persist, decode as decode_state, encode};
use pollux_types::{ConsoleId, Input, Output, SlotId, VirtTime};
use serde::Serialize;

/// Reset code (QEMU's `VIRT_MROM`).
pub const ROM_BASE: u64 = 0x1000;
/// The VM generation ID, which lies in the ROM after the reset code. It is zero until the machine is cloned.
pub const GENERATION_ID_BASE: u64 = ROM_BASE + 0x100;
/// Size of the VM generation ID.
pub const GENERATION_ID_BYTES: usize = 16;
/// Test finisher (QEMU's power-off and reset device).
pub const FINISHER_BASE: u64 = 0x10_0000;
/// Real-time clock.
pub const RTC_BASE: u64 = 0x10_1000;
/// CLINT.
pub const CLINT_BASE: u64 = 0x200_0000;
/// PLIC.
pub const PLIC_BASE: u64 = 0xc00_0000;
/// UART.
pub const UART_BASE: u64 = 0x1000_0000;
/// First virtio-mmio slot; the others follow.
pub const VIRTIO_BASE: u64 = 0x1000_1000;
/// PLIC source of the UART.
pub const UART_SOURCE: usize = 10;
/// PLIC source of the real-time clock.
pub const RTC_SOURCE: usize = 11;
/// PLIC source that announces a new VM generation ID.
pub const GENERATION_ID_SOURCE: usize = 12;

/// Slot of the power button, after the slots that QEMU's `virt` has.
const BUTTON_SLOT: usize = VIRTIO_SLOTS;

/// Snapshot section kinds of the board's state.
mod kind {
    pub(super) const CLINT: u16 = 1;
    pub(super) const PLIC: u16 = 2;
    pub(super) const UART: u16 = 3;
    pub(super) const RTC: u16 = 4;
    pub(super) const MISC: u16 = 5;
    pub(super) const SLOTS: u16 = 6;
}
const V1: u16 = 1;
/// Section version of the UART, [`BoardState`] and the virtio slots.
const V2: u16 = 2;

/// Board state that belongs to no device.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct BoardState {
    halted: bool,
    rom: Vec<u8>,
    /// The guest has requested a reboot that has not happened yet.
    restart: bool,
    /// Number of reboots so far.
    restarts: u64,
}

/// All devices.
pub struct Board {
    /// Outputs that the host has not taken yet, oldest first.
    pub outputs: VecDeque<Output>,
    clint: Clint,
    plic: Plic,
    uart: Uart,
    rtc: Rtc,
    slots: Vec<Slot>,
    state: BoardState,
    /// Comes from the machine config and is not saved with the board.
    on_reset: OnReset,
    on_panic: OnPanic,
}

impl Board {
    /// Creates the board in its reset state.
    #[must_use]
    pub fn new(config: &Config) -> Self {
        Self {
            outputs: VecDeque::new(),
            clint: Clint::new(config.harts),
            plic: Plic::new(config.harts),
            uart: Uart::default(),
            rtc: Rtc::new(config.rtc_base_ns),
            slots: (0..=BUTTON_SLOT).map(|slot| Slot::new(device_config_at(config, slot))).collect(),
            state: BoardState::default(),
            on_reset: config.on_reset,
            on_panic: config.on_panic,
        }
    }

    /// Reads `bytes` (1, 2, 4 or 8) at `addr` for a hart. Returns `None` on an access fault.
    pub fn read(&mut self, _ram: &mut Ram, now: VirtTime, addr: u64, bytes: u8) -> Option<u64> {
        let (device, offset) = decode_address(addr)?;
        let value = match device {
            Device::Rom => self.read_rom(offset, bytes),
            Device::Finisher => 0,
            Device::Rtc => self.rtc.read(now, offset),
            Device::Clint => self.clint.read(now, offset, bytes)?,
            Device::Plic => {
                let value = self.plic.read(offset, bytes)?;
                if plic::is_claim(offset) && value == UART_SOURCE as u64 {
                    self.uart.handle_claim();
                    self.update_irq_lines(Device::Uart);
                }
                value
            }
            Device::Uart => u64::from(self.uart.read(offset)),
            Device::Virtio(slot) => self.slots.get(slot)?.read(offset, bytes)?,
        };
        self.update_irq_lines(device);
        Some(value)
    }

    /// Writes `bytes` at `addr` for a hart. Returns `None` on an access fault.
    pub fn write(&mut self, ram: &mut Ram, now: VirtTime, addr: u64, bytes: u8, value: u64) -> Option<()> {
        let (device, offset) = decode_address(addr)?;
        match device {
            Device::Rom => return None,
            Device::Finisher => {
                if let Some(output) = finisher::decode_write(offset, value) {
                    self.shut_down(output);
                }
            }
            Device::Rtc => self.rtc.write(now, offset, value),
            Device::Clint => self.clint.write(offset, bytes, value)?,
            Device::Plic => self.plic.write(offset, bytes, value)?,
            Device::Uart => {
                if let Some(byte) = self.uart.write(offset, value as u8) {
                    self.console_write(&[byte]);
                }
            }
            Device::Virtio(slot) => {
                self.slots.get_mut(slot)?.write(slot as SlotId, offset, bytes, value, ram, &mut self.outputs)?;
            }
        }
        self.update_irq_lines(device);
        Some(())
    }

    /// Delivers a host input to its device.
    pub fn apply(&mut self, ram: &mut Ram, _now: VirtTime, input: &Input) {
        match input {
            Input::Console { console: ConsoleId::Uart, bytes } => {
                self.uart.receive(bytes);
                self.update_irq_lines(Device::Uart);
            }
            Input::Packet { slot, .. }
            | Input::DiskDone { slot, .. }
            | Input::Entropy { slot, .. }
            | Input::Console { console: ConsoleId::Virtio(slot), .. } => {
                if let Some(device) = self.slots.get_mut(usize::from(*slot)) {
                    device.handle_input(*slot, input, ram, &mut self.outputs);
                    self.update_irq_lines(Device::Virtio(usize::from(*slot)));
                }
            }
            Input::PowerButton => self.press_button(ram),
            Input::Clock { .. } | Input::Frames { .. } | Input::LinkUp { .. } | Input::ControlEvent { .. } => {}
        }
    }

    /// Changes the VM generation ID and interrupts the guest. Linux then reseeds its random number generator.
    ///
    /// Source: Microsoft, "Virtual Machine Generation ID"; the Linux binding `microsoft,vmgenid`.
    pub(crate) fn set_generation_id(&mut self, id: &[u8]) {
        self.state.rom.resize((GENERATION_ID_BASE - ROM_BASE) as usize, 0);
        self.state.rom.extend(id.iter().take(GENERATION_ID_BYTES));
        self.plic.set_level(GENERATION_ID_SOURCE, true);
        self.plic.set_level(GENERATION_ID_SOURCE, false);
    }

    /// Sends a power button event to the guest, or powers off if no driver is attached.
    fn press_button(&mut self, ram: &mut Ram) {
        match self.slots.get_mut(BUTTON_SLOT) {
            Some(button) if button.is_driver_ok() => {
                button.handle_input(BUTTON_SLOT as SlotId, &Input::PowerButton, ram, &mut self.outputs);
                self.update_irq_lines(Device::Virtio(BUTTON_SLOT));
            }
            _ => self.shut_down(Output::PowerOff { status: 0 }),
        }
    }

    /// Handles a reset or power-off: schedules a reboot if configured, otherwise halts and emits `output`.
    pub(crate) fn shut_down(&mut self, output: Output) {
        if self.state.halted || self.state.restart {
            return;
        }
        let should_reboot = match output {
            Output::Reset => self.on_reset == OnReset::Restart,
            Output::PowerOff { status } => status != 0 && self.on_panic == OnPanic::Restart,
            _ => false,
        };
        if should_reboot {
            self.state.restart = true;
        } else {
            self.state.halted = true;
            self.outputs.push_back(output);
        }
    }

    /// Returns whether a reboot is due before the next instruction.
    #[must_use]
    pub fn is_reboot_pending(&self) -> bool {
        self.state.restart
    }

    /// Returns the number of reboots so far.
    #[must_use]
    pub fn reboot_count(&self) -> u64 {
        self.state.restarts
    }

    /// Resets all devices for a reboot. Requests that the host has not completed stay tracked, the real-time clock
    /// keeps its time, and queued outputs remain queued.
    pub(crate) fn reset_devices(&mut self, config: &Config) {
        self.clint = Clint::new(config.harts);
        self.plic = Plic::new(config.harts);
        self.uart = Uart::default();
        for slot in self.slots.iter_mut() {
            slot.reset();
        }
        self.state.restart = false;
        self.state.restarts += 1;
    }

    /// Halts instead of rebooting. Used when there is no boot image.
    pub(crate) fn abort_reboot(&mut self) {
        self.state.restart = false;
        self.state.halted = true;
        self.outputs.push_back(Output::Reset);
    }

    /// Writes bytes to the UART console.
    pub(crate) fn console_write(&mut self, bytes: &[u8]) {
        // Merge consecutive console writes into one output.
        if let Some(Output::Console { console: ConsoleId::Uart, bytes: output }) = self.outputs.back_mut() {
            output.extend_from_slice(bytes);
        } else {
            self.outputs.push_back(Output::Console { console: ConsoleId::Uart, bytes: bytes.to_vec() });
        }
    }

    /// Takes one byte of UART input, for the SBI console calls.
    pub(crate) fn console_read(&mut self) -> Option<u8> {
        let byte = self.uart.take_input_byte();
        self.update_irq_lines(Device::Uart);
        byte
    }

    fn update_irq_lines(&mut self, device: Device) {
        match device {
            Device::Uart => self.plic.set_level(UART_SOURCE, self.uart.irq_level()),
            Device::Virtio(slot) => {
                let high = self.slots.get(slot).is_some_and(Slot::irq_level);
                self.plic.set_level(slot + 1, high);
            }
            _ => {}
        }
    }

    fn read_rom(&self, offset: u64, bytes: u8) -> u64 {
        let byte = |i: u64| self.state.rom.get((offset + i) as usize).copied().unwrap_or(0);
        (0..u64::from(bytes)).fold(0, |value, i| value | u64::from(byte(i)) << (8 * i))
    }

    /// Returns the bits of a hart's `mip` that the board drives: MSIP, SEIP and MEIP.
    #[must_use]
    pub fn pending_interrupts(&self, hart: usize) -> u64 {
        let (machine, supervisor) = self.plic.pending_for_hart(hart);
        let bit = |on: bool, bit: u64| if on { bit } else { 0 };
        bit(self.clint.msip(hart), irq::MSI) | bit(supervisor, irq::SEI) | bit(machine, irq::MEI)
    }

    /// Returns the deadline of a hart's machine timer, in ticks.
    #[must_use]
    pub fn mtimecmp(&self, hart: usize) -> u64 {
        self.clint.mtimecmp(hart)
    }

    /// Returns whether the machine has halted after a reset or power-off.
    #[must_use]
    pub fn is_halted(&self) -> bool {
        self.state.halted
    }

    /// Returns whether the NIC in `slot` has a free receive buffer.
    #[must_use]
    pub fn can_receive_packet(&self, ram: &Ram, slot: SlotId) -> bool {
        self.slots.get(usize::from(slot)).is_some_and(|device| device.can_receive_packet(ram))
    }

    /// Returns how many bytes of input the console can accept.
    #[must_use]
    pub fn console_capacity(&self, console: ConsoleId) -> usize {
        match console {
            ConsoleId::Uart => self.uart.input_space(),
            ConsoleId::Virtio(slot) => self.slots.get(usize::from(slot)).map_or(0, Slot::console_capacity),
        }
    }

    /// Returns the device requests that the host has not completed.
    #[must_use]
    pub fn pending_requests(&self) -> Vec<Output> {
        self.slots
            .iter()
            .enumerate()
            .flat_map(|(slot, device)| device.chip().pending_requests(slot as SlotId))
            .collect()
    }

    /// Returns the display name of a section of [`Board::save`].
    #[must_use]
    pub const fn section_name(kind: u16) -> Option<&'static str> {
        Some(match kind {
            kind::CLINT => "clint",
            kind::PLIC => "plic",
            kind::UART => "uart",
            kind::RTC => "rtc",
            kind::MISC => "board",
            kind::SLOTS => "virtio",
            _ => return None,
        })
    }

    /// Serializes the state as (kind, version, bytes) sections.
    #[must_use]
    pub fn save(&self) -> Vec<(u16, u16, Vec<u8>)> {
        fn section<T: Persist<State: Serialize>>(kind: u16, device: &T) -> (u16, u16, Vec<u8>) {
            (kind, version_of(kind), encode(&device.save()))
        }
        alloc::vec![
            section(kind::CLINT, &self.clint),
            section(kind::PLIC, &self.plic),
            section(kind::UART, &self.uart),
            section(kind::RTC, &self.rtc),
            section(kind::MISC, &self.state),
            section(kind::SLOTS, &self.slots),
        ]
    }

    /// Restores a board from its sections. Fails if a section is missing, malformed or unknown.
    pub fn restore(config: &Config, sections: Vec<(u16, u16, Vec<u8>)>) -> Result<Self, SnapshotError> {
        let mut rest = sections;
        let board = Self {
            on_reset: config.on_reset,
            on_panic: config.on_panic,
            outputs: VecDeque::new(),
            clint: take_section(&mut rest, kind::CLINT, |c: &Clint| c.matches_config(config.harts))?,
            plic: take_section(&mut rest, kind::PLIC, |p: &Plic| p.matches_config(config.harts))?,
            uart: take_section(&mut rest, kind::UART, Uart::is_valid)?,
            rtc: take_section(&mut rest, kind::RTC, |_: &Rtc| true)?,
            state: take_section(&mut rest, kind::MISC, |_: &BoardState| true)?,
            slots: take_section(&mut rest, kind::SLOTS, |slots: &Vec<Slot>| {
                slots.len() == VIRTIO_SLOTS + 1
                    && slots.iter().enumerate().all(|(i, slot)| slot.matches_config(device_config_at(config, i)))
            })?,
        };
        match rest.first() {
            None => Ok(board),
            Some((kind, ..)) => Err(SnapshotError::Unknown { kind: *kind }),
        }
    }
}

/// Returns the version with which a board section is written. `snapshot` defines the readable versions.
pub(crate) const fn version_of(kind: u16) -> u16 {
    if matches!(kind, kind::UART | kind::MISC | kind::SLOTS) { V2 } else { V1 }
}

fn take_section<T: Persist<State: Fields>>(
    sections: &mut Vec<(u16, u16, Vec<u8>)>,
    kind: u16,
    is_valid: impl FnOnce(&T) -> bool,
) -> Result<T, SnapshotError> {
    let index = sections.iter().position(|section| section.0 == kind).ok_or(SnapshotError::Missing { kind })?;
    let (_, version, bytes) = sections.remove(index);
    check_version(kind, version)?;
    let malformed = |field| SnapshotError::Malformed { kind, field };
    let device = T::from_state(decode_state(&bytes).map_err(malformed)?);
    if is_valid(&device) { Ok(device) } else { Err(malformed(INCONSISTENT)) }
}

fn device_config_at(config: &Config, slot: usize) -> &DeviceConfig {
    if slot == BUTTON_SLOT {
        return &DeviceConfig::PowerButton;
    }
    config.devices.get(slot).unwrap_or(&DeviceConfig::Empty)
}

#[derive(Clone, Copy)]
enum Device {
    Rom,
    Finisher,
    Rtc,
    Clint,
    Plic,
    Uart,
    Virtio(usize),
}

/// Returns the device mapped at `addr` and the offset in its register window.
fn decode_address(addr: u64) -> Option<(Device, u64)> {
    const MAP: [(u64, u64, Device); 6] = [
        (ROM_BASE, 0xf000, Device::Rom),
        (FINISHER_BASE, finisher::MMIO_SIZE, Device::Finisher),
        (RTC_BASE, rtc::MMIO_SIZE, Device::Rtc),
        (CLINT_BASE, clint::MMIO_SIZE, Device::Clint),
        (PLIC_BASE, plic::MMIO_SIZE, Device::Plic),
        (UART_BASE, uart::MMIO_SIZE, Device::Uart),
    ];
    if let Some(offset) = addr.checked_sub(VIRTIO_BASE)
        && offset < mmio::MMIO_SIZE * (BUTTON_SLOT as u64 + 1)
    {
        return Some((Device::Virtio((offset / mmio::MMIO_SIZE) as usize), offset % mmio::MMIO_SIZE));
    }
    let within = |&&(base, bytes, _): &&(u64, u64, Device)| addr.checked_sub(base).is_some_and(|o| o < bytes);
    MAP.iter().find(within).map(|&(base, _, device)| (device, addr - base))
}
