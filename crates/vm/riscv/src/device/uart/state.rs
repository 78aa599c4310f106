//! Snapshot format of the UART.

use super::Uart;
use alloc::collections::VecDeque;
use pollux_persist::state;

state!(
    /// Version 2. In version 1 the transmitter interrupt stayed raised until its cause was read. `thre_asks` is set
    /// while the transmitter-empty interrupt has not been claimed.
    UartV2 of Uart {
        ier: u8,
        lcr: u8,
        mcr: u8,
        scratch: u8,
        fifo: bool,
        divisor: u16,
        input: VecDeque<u8>,
        thre: bool,
        thre_asks: bool,
    }
);
