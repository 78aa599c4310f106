//! The 16550 UART, which is every guest's first console.
//!
//! Source: National Semiconductor PC16550D data sheet. Transmission is instantaneous, so the transmitter is
//! always empty. Baud rate and line format are stored only so that the guest can read them back.
//!
//! As on QEMU's `virt`, the transmitter interrupt is raised once each time the transmitter becomes empty. If
//! a driver claims it and neither reads the cause nor writes a byte, it is not raised again, but the cause
//! remains readable.

pub(crate) mod state;

use alloc::collections::VecDeque;

/// Size of the register window, in bytes.
pub const MMIO_SIZE: u64 = 0x100;
/// Size of the input buffer. The guest reads it through the registers of a 16-byte FIFO.
pub const MAX_INPUT_BYTES: usize = 64;

const IER_RX: u8 = 1;
const IER_THRE: u8 = 2;
/// Values of the interrupt identification register.
const CAUSE_NONE: u8 = 1;
const CAUSE_THRE: u8 = 2;
const CAUSE_RX: u8 = 4;
const LCR_DLAB: u8 = 0x80;
const MCR_LOOP: u8 = 0x10;
const LSR_DATA: u8 = 1;
const LSR_EMPTY: u8 = 0x60;

/// The UART device model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Uart {
    ier: u8,
    lcr: u8,
    mcr: u8,
    scratch: u8,
    fifo: bool,
    divisor: u16,
    input: VecDeque<u8>,
    /// The transmitter became empty, and the guest has not read that cause yet.
    thre: bool,
    /// Whether the transmitter-empty interrupt still drives the interrupt line. Cleared when a hart claims it in the
    /// PLIC.
    thre_asks: bool,
}

impl Uart {
    /// Returns the level of the interrupt line.
    #[must_use]
    pub fn irq_level(&self) -> bool {
        match self.cause() {
            CAUSE_THRE => self.thre_asks,
            cause => cause != CAUSE_NONE,
        }
    }

    /// Records that a hart has claimed the UART's interrupt.
    pub fn handle_claim(&mut self) {
        if self.cause() == CAUSE_THRE {
            self.thre_asks = false;
        }
    }

    /// Records that the transmitter has become empty.
    fn set_tx_empty(&mut self) {
        self.thre = true;
        self.thre_asks = true;
    }

    /// Returns the interrupt identification without the FIFO bits.
    fn cause(&self) -> u8 {
        if self.ier & IER_RX != 0 && !self.input.is_empty() {
            CAUSE_RX
        } else if self.ier & IER_THRE != 0 && self.thre {
            CAUSE_THRE
        } else {
            CAUSE_NONE
        }
    }

    /// Returns the free space in the input buffer, in bytes.
    #[must_use]
    pub fn input_space(&self) -> usize {
        MAX_INPUT_BYTES.saturating_sub(self.input.len())
    }

    /// Takes one input byte without going through the registers, for the SBI console.
    pub fn take_input_byte(&mut self) -> Option<u8> {
        self.input.pop_front()
    }

    /// Returns whether a restored state is valid.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.input.len() <= MAX_INPUT_BYTES
    }

    /// Appends console input. Bytes that do not fit are dropped.
    pub fn receive(&mut self, bytes: &[u8]) {
        let space = self.input_space();
        self.input.extend(bytes.iter().take(space));
    }

    /// Reads a register.
    pub fn read(&mut self, offset: u64) -> u8 {
        match offset {
            0 if self.lcr & LCR_DLAB != 0 => self.divisor as u8,
            0 => self.input.pop_front().unwrap_or(0),
            1 if self.lcr & LCR_DLAB != 0 => (self.divisor >> 8) as u8,
            1 => self.ier,
            2 => {
                let cause = self.cause();
                if cause == CAUSE_THRE {
                    self.thre = false;
                }
                cause | if self.fifo { 0xc0 } else { 0 }
            }
            3 => self.lcr,
            4 => self.mcr,
            5 => LSR_EMPTY | if self.input.is_empty() { 0 } else { LSR_DATA },
            // Carrier detect, data set ready and clear to send. In loopback mode these mirror MCR.
            6 if self.mcr & MCR_LOOP != 0 => (self.mcr & 0x0c) << 4 | (self.mcr & 0x02) << 3 | (self.mcr & 0x01) << 5,
            6 => 0xb0,
            7 => self.scratch,
            _ => 0,
        }
    }

    /// Writes a register. Returns the transmitted byte, if any.
    pub fn write(&mut self, offset: u64, value: u8) -> Option<u8> {
        match offset {
            0 if self.lcr & LCR_DLAB != 0 => self.divisor = self.divisor & 0xff00 | u16::from(value),
            0 => {
                self.set_tx_empty();
                if self.mcr & MCR_LOOP != 0 {
                    self.receive(&[value]);
                } else {
                    return Some(value);
                }
            }
            1 if self.lcr & LCR_DLAB != 0 => self.divisor = self.divisor & 0x00ff | u16::from(value) << 8,
            1 => {
                // Enabling the transmitter interrupt raises it immediately, because the transmitter is always empty.
                if value & IER_THRE != 0 && self.ier & IER_THRE == 0 {
                    self.set_tx_empty();
                }
                self.ier = value & 0x0f;
            }
            2 => {
                // Enabling or disabling the FIFOs also clears them.
                let fifo = value & 1 != 0;
                if value & 2 != 0 || fifo != self.fifo {
                    self.input.clear();
                }
                self.fifo = fifo;
            }
            3 => self.lcr = value,
            4 => self.mcr = value & 0x1f,
            7 => self.scratch = value,
            _ => {}
        }
        None
    }
}
