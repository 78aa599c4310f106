//! The platform-level interrupt controller (PLIC), which routes device interrupts to harts.
//!
//! Source: RISC-V PLIC specification 1.0.0. As on QEMU's `virt`, each hart has an M context followed by an S context.
//! All sources on this board are level-triggered. Each context's output is recomputed on every change, so
//! [`Plic::pending_for_hart`] is cheap.

pub(crate) mod state;

use crate::config::MAX_HARTS;
use alloc::vec;
use alloc::vec::Vec;

/// Size of the register window, in bytes.
pub const MMIO_SIZE: u64 = 0x60_0000;
/// Number of sources, including the reserved source 0. Matches QEMU's `virt`.
pub const SOURCES: usize = 96;
/// Highest interrupt priority.
const MAX_PRIORITY: u32 = 7;
const WORDS: usize = SOURCES / 32;
const PENDING: u64 = 0x1000;
const ENABLE: u64 = 0x2000;
const ENABLE_STRIDE: u64 = 0x80;
const CONTEXT: u64 = 0x20_0000;
const CONTEXT_STRIDE: u64 = 0x1000;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Context {
    enable: [u32; WORDS],
    threshold: u32,
}

/// Returns whether a read at `offset` claims an interrupt.
#[must_use]
pub const fn is_claim(offset: u64) -> bool {
    offset >= CONTEXT && (offset - CONTEXT) % CONTEXT_STRIDE == 4
}

/// The PLIC device model.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Plic {
    priority: Vec<u32>,
    level: [u32; WORDS],
    pending: [u32; WORDS],
    claimed: [u32; WORDS],
    contexts: Vec<Context>,
    /// The output lines: one bit per context, set if that context has an interrupt to deliver. Derived from the other
    /// fields.
    outcome: u32,
}

impl Plic {
    /// Creates the reset state: nothing enabled and all priorities zero.
    #[must_use]
    pub fn new(harts: u32) -> Self {
        let context = Context { enable: [0; WORDS], threshold: 0 };
        Self {
            priority: vec![0; SOURCES],
            level: [0; WORDS],
            pending: [0; WORDS],
            claimed: [0; WORDS],
            contexts: vec![context; 2 * harts.min(MAX_HARTS) as usize],
            outcome: 0,
        }
    }

    /// Returns whether this state is valid for a board with `harts` harts.
    #[must_use]
    pub fn matches_config(&self, harts: u32) -> bool {
        self.contexts.len() == 2 * harts as usize && self.priority.len() == SOURCES
    }

    /// Sets the level of a device's interrupt line.
    pub fn set_level(&mut self, source: usize, high: bool) {
        let word = source / 32;
        let bit = 1u32 << (source % 32);
        let Some(level) = self.level.get_mut(word) else { return };
        if (*level & bit != 0) == high {
            return;
        }
        *level ^= bit;
        // The gateway forwards one request at a time, and samples a claimed source again on completion. A
        // request stays pending when the line falls (PLIC 1.0.0, chapter 2, "Interrupt Gateways").
        if high && self.claimed[word] & bit == 0 {
            self.pending[word] |= bit;
            self.update_context_outputs();
        }
    }

    /// Returns whether an interrupt is pending for the hart's (M-mode, S-mode) context.
    #[must_use]
    pub fn pending_for_hart(&self, hart: usize) -> (bool, bool) {
        let bits = self.outcome >> (2 * hart);
        (bits & 1 != 0, bits & 2 != 0)
    }

    fn highest_pending(&self, context: usize) -> Option<usize> {
        let context = self.contexts.get(context)?;
        let mut highest_pending: Option<(u32, usize)> = None;
        for word in 0..WORDS {
            let mut bits = self.pending[word] & context.enable[word];
            while bits != 0 {
                let source = word * 32 + bits.trailing_zeros() as usize;
                bits &= bits - 1;
                let priority = self.priority[source];
                // Ties go to the lowest number (PLIC 1.0.0, chapter 5), which comes first here.
                if priority > context.threshold && highest_pending.is_none_or(|(highest, _)| priority > highest) {
                    highest_pending = Some((priority, source));
                }
            }
        }
        highest_pending.map(|(_, source)| source)
    }

    fn update_context_outputs(&mut self) {
        self.outcome = (0..self.contexts.len())
            .filter(|&context| self.highest_pending(context).is_some())
            .fold(0, |bits, c| bits | 1 << c);
    }

    fn claim(&mut self, context: usize) -> u32 {
        let Some(source) = self.highest_pending(context) else { return 0 };
        let word = source / 32;
        let bit = 1u32 << (source % 32);
        self.pending[word] &= !bit;
        self.claimed[word] |= bit;
        self.update_context_outputs();
        source as u32
    }

    fn complete(&mut self, context: usize, source: u32) {
        let source = source as usize;
        let word = source / 32;
        let bit = 1u32 << (source % 32);
        let enabled = self.contexts.get(context).and_then(|c| c.enable.get(word)).is_some_and(|e| e & bit != 0);
        // A completion for a source that this context has not enabled is ignored (PLIC 1.0.0, chapter 9).
        if !enabled || self.claimed[word] & bit == 0 {
            return;
        }
        self.claimed[word] &= !bit;
        self.pending[word] |= self.level[word] & bit;
        self.update_context_outputs();
    }

    /// Reads a register (4 bytes). A read of the claim register claims an interrupt.
    pub fn read(&mut self, offset: u64, bytes: u8) -> Option<u64> {
        if bytes != 4 || !offset.is_multiple_of(4) {
            return None;
        }
        let value = match offset {
            0..PENDING => self.priority.get((offset / 4) as usize).copied(),
            PENDING..ENABLE => self.pending.get(((offset - PENDING) / 4) as usize).copied(),
            ENABLE..CONTEXT => {
                let at = offset - ENABLE;
                let context = self.contexts.get((at / ENABLE_STRIDE) as usize);
                context.and_then(|c| c.enable.get((at % ENABLE_STRIDE / 4) as usize)).copied()
            }
            _ => {
                let at = offset - CONTEXT;
                let context = (at / CONTEXT_STRIDE) as usize;
                match at % CONTEXT_STRIDE {
                    0 => self.contexts.get(context).map(|c| c.threshold),
                    4 => Some(self.claim(context)),
                    _ => None,
                }
            }
        };
        Some(u64::from(value.unwrap_or(0)))
    }

    /// Writes a register (4 bytes). A write to the claim register completes an interrupt.
    pub fn write(&mut self, offset: u64, bytes: u8, value: u64) -> Option<()> {
        if bytes != 4 || !offset.is_multiple_of(4) {
            return None;
        }
        let value = value as u32;
        match offset {
            0..PENDING => {
                let source = (offset / 4) as usize;
                if (1..SOURCES).contains(&source) {
                    self.priority[source] = value & MAX_PRIORITY;
                }
            }
            PENDING..ENABLE => {}
            ENABLE..CONTEXT => {
                let at = offset - ENABLE;
                let word = (at % ENABLE_STRIDE / 4) as usize;
                let context = self.contexts.get_mut((at / ENABLE_STRIDE) as usize);
                if let Some(enable) = context.and_then(|c| c.enable.get_mut(word)) {
                    // Source 0 does not exist.
                    *enable = if word == 0 { value & !1 } else { value };
                }
            }
            _ => {
                let at = offset - CONTEXT;
                let context = (at / CONTEXT_STRIDE) as usize;
                match at % CONTEXT_STRIDE {
                    0 => {
                        if let Some(c) = self.contexts.get_mut(context) {
                            c.threshold = value & MAX_PRIORITY;
                        }
                    }
                    4 => self.complete(context, value),
                    _ => {}
                }
            }
        }
        self.update_context_outputs();
        Some(())
    }
}
