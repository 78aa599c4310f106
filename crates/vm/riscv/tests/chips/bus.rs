//! Tests of the bus: address decoding, access widths, interrupt lines and shutdown.

use super::harness::driver::BoardFixture;
use pollux_riscv::board::*;
use pollux_riscv::{DeviceConfig, RAM_BASE};
use pollux_types::{ConsoleId, Input, Output};

const MSI: u64 = 1 << 3;
const SEI: u64 = 1 << 9;
const MEI: u64 = 1 << 11;

fn new_fixture() -> BoardFixture {
    BoardFixture::new(vec![DeviceConfig::Console])
}

fn console_input(bytes: &[u8]) -> Input {
    Input::Console { console: ConsoleId::Uart, bytes: bytes.to_vec() }
}

#[test]
fn unmapped_addresses_fault() {
    let mut fixture = new_fixture();
    let unmapped = [
        0,
        ROM_BASE - 1,
        ROM_BASE + 0xf000,
        FINISHER_BASE - 1,
        RTC_BASE + 0x1000,
        CLINT_BASE - 1,
        CLINT_BASE + 0x1_0000,
        PLIC_BASE - 1,
        PLIC_BASE + 0x60_0000,
        UART_BASE - 1,
        UART_BASE + 0x100,
        VIRTIO_BASE - 1,
        VIRTIO_BASE + 9 * 0x1000,
        RAM_BASE - 1,
        RAM_BASE,
        u64::MAX,
    ];
    for addr in unmapped {
        for bytes in [1, 2, 4, 8] {
            assert_eq!(fixture.load(addr, bytes), None, "{addr:#x}");
            assert_eq!(fixture.store(addr, bytes, 1), None, "{addr:#x}");
        }
    }
}

#[test]
fn accesses_at_window_ends_do_not_panic() {
    let mut fixture = new_fixture();
    for end in [ROM_BASE + 0xf000, FINISHER_BASE + 0x1000, RTC_BASE + 0x1000, CLINT_BASE + 0x1_0000]
        .into_iter()
        .chain([PLIC_BASE + 0x60_0000, UART_BASE + 0x100, VIRTIO_BASE + 0x1000, VIRTIO_BASE + 0x8000])
    {
        for (addr, bytes) in (end - 8..end).flat_map(|addr| [(addr, 1), (addr, 2), (addr, 4), (addr, 8)]) {
            let _ = (fixture.load(addr, bytes), fixture.store(addr, bytes, u64::MAX));
        }
    }
}

#[test]
fn rom_is_read_only() {
    let mut fixture = new_fixture();
    assert_eq!(fixture.load(ROM_BASE, 8), Some(0));
    assert_eq!(fixture.store(ROM_BASE, 8, 1), None);
}

#[test]
fn consecutive_uart_bytes_form_one_output() {
    let mut fixture = new_fixture();
    for byte in b"hi".iter() {
        _ = fixture.store(UART_BASE, 1, u64::from(*byte));
    }
    assert_eq!(fixture.take_outputs(), [Output::Console { console: ConsoleId::Uart, bytes: b"hi".to_vec() }]);
}

#[test]
fn uart_input_interrupts_enabled_contexts() {
    let mut fixture = new_fixture();
    fixture.write_u32(PLIC_BASE + 4 * UART_SOURCE as u64, 1);
    // Enable the interrupt in S-mode on hart 0 and in M-mode on hart 1.
    for context in [1, 2] {
        fixture.write_u32(PLIC_BASE + 0x2000 + 0x80 * context, 1 << UART_SOURCE);
    }
    fixture.apply(&console_input(b"x"));
    assert_eq!(fixture.board.pending_interrupts(0), 0, "the receive interrupt is disabled in the UART");
    fixture.store(UART_BASE + 1, 1, 1);
    assert_eq!((fixture.board.pending_interrupts(0), fixture.board.pending_interrupts(1)), (SEI, MEI));
    assert_eq!(fixture.read_u32(PLIC_BASE + 0x20_1004), UART_SOURCE as u32);
    assert_eq!((fixture.board.pending_interrupts(0), fixture.board.pending_interrupts(1)), (0, 0));
    fixture.load(UART_BASE, 1);
    fixture.write_u32(PLIC_BASE + 0x20_1004, UART_SOURCE as u32);
    assert_eq!(fixture.board.pending_interrupts(0), 0, "the interrupt clears once all input is read");
}

#[test]
fn msip_write_interrupts_target_hart() {
    let mut fixture = new_fixture();
    fixture.write_u32(CLINT_BASE + 4, 1);
    assert_eq!((fixture.board.pending_interrupts(0), fixture.board.pending_interrupts(1)), (0, MSI));
}

#[test]
fn only_first_shutdown_is_reported() {
    let mut fixture = new_fixture();
    fixture.write_u32(FINISHER_BASE, 0x0003_3333);
    fixture.write_u32(FINISHER_BASE, 0x7777);
    fixture.apply(&Input::PowerButton);
    assert!(fixture.board.is_halted());
    assert_eq!(fixture.take_outputs(), [Output::PowerOff { status: 3 }]);
    fixture.save_and_restore();
    assert!(fixture.board.is_halted());
}

#[test]
fn power_button_without_driver_powers_off() {
    let mut fixture = new_fixture();
    fixture.apply(&Input::PowerButton);
    assert_eq!(fixture.take_outputs(), [Output::PowerOff { status: 0 }]);
}

/// Models the UART interrupt handler of xv6-riscv, which claims, reads input and completes, but never reads the
/// interrupt cause.
#[test]
fn unacknowledged_tx_interrupt_fires_only_once() {
    let mut fixture = new_fixture();
    let context = PLIC_BASE + 0x20_1000;
    fixture.write_u32(PLIC_BASE + 4 * UART_SOURCE as u64, 1);
    fixture.write_u32(PLIC_BASE + 0x2080, 1 << UART_SOURCE);
    fixture.store(UART_BASE + 1, 1, 3);
    for round in 0..3 {
        fixture.store(UART_BASE, 1, u64::from(b'x'));
        for expected in [UART_SOURCE as u32, 0] {
            let claimed = fixture.read_u32(context + 4);
            assert_eq!(claimed, expected, "round {round}: each transmitted byte must raise exactly one interrupt");
            assert_eq!(fixture.load(UART_BASE + 5, 1), Some(0x60));
            fixture.write_u32(context + 4, claimed);
        }
    }
    // Pending input keeps the interrupt raised until it is read.
    fixture.apply(&console_input(b"ab"));
    for _ in 0..2 {
        assert_eq!(fixture.read_u32(context + 4), UART_SOURCE as u32);
        fixture.load(UART_BASE, 1);
        fixture.write_u32(context + 4, UART_SOURCE as u32);
    }
    assert_eq!(fixture.read_u32(context + 4), 0);
}
