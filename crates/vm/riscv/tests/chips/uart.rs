//! Tests of the 16550 UART (PC16550D data sheet).

use pollux_riscv::device::uart::{MAX_INPUT_BYTES, Uart};

const DATA: u64 = 0;
const IER: u64 = 1;
const IIR: u64 = 2;
const FCR: u64 = 2;
const LCR: u64 = 3;
const MCR: u64 = 4;
const LSR: u64 = 5;
const MSR: u64 = 6;
const SCRATCH: u64 = 7;
const DLAB: u8 = 0x80;
const IIR_NONE: u8 = 1;
const IIR_TX_EMPTY: u8 = 2;
const IIR_RX_DATA: u8 = 4;

#[test]
fn output_is_transmitted_immediately() {
    let mut uart = Uart::default();
    let transmitted: Vec<u8> = b"hello\0\xff".iter().filter_map(|byte| uart.write(DATA, *byte)).collect();
    assert_eq!(transmitted, b"hello\0\xff");
    assert_eq!(uart.read(LSR), 0x60, "the transmitter is always empty");
}

#[test]
fn input_is_read_in_order() {
    let mut uart = Uart::default();
    uart.receive(b"ab");
    assert_eq!((uart.read(LSR), uart.read(DATA)), (0x61, b'a'));
    assert_eq!((uart.read(LSR), uart.read(DATA)), (0x61, b'b'));
    assert_eq!((uart.read(LSR), uart.read(DATA)), (0x60, 0));
}

#[test]
fn input_overflow_is_dropped() {
    let mut uart = Uart::default();
    let input: Vec<u8> = (0..100).collect();
    uart.receive(&input);
    assert_eq!(uart.input_space(), 0);
    uart.receive(b"x");
    let read: Vec<u8> = (0..MAX_INPUT_BYTES).map(|_| uart.read(DATA)).collect();
    assert_eq!(read, input[..MAX_INPUT_BYTES]);
    assert_eq!((uart.input_space(), uart.read(LSR)), (MAX_INPUT_BYTES, 0x60));
}

#[test]
fn the_divisor_latch_hides_data_and_interrupt_enable() {
    let mut uart = Uart::default();
    uart.receive(b"x");
    uart.write(IER, 1);
    uart.write(LCR, DLAB | 3);
    assert_eq!((uart.write(DATA, 0x34), uart.write(IER, 0x12)), (None, None));
    assert_eq!((uart.read(DATA), uart.read(IER), uart.read(LCR)), (0x34, 0x12, DLAB | 3));
    uart.write(LCR, 3);
    assert_eq!((uart.read(IER), uart.read(DATA)), (1, b'x'));
    uart.write(LCR, DLAB);
    assert_eq!((uart.read(DATA), uart.read(IER)), (0x34, 0x12));
}

#[test]
fn rx_interrupt_stays_raised_until_drained() {
    let mut uart = Uart::default();
    uart.receive(b"ab");
    assert_eq!((uart.irq_level(), uart.read(IIR)), (false, IIR_NONE), "the receive interrupt is not enabled yet");
    uart.write(IER, 1);
    assert_eq!((uart.irq_level(), uart.read(IIR)), (true, IIR_RX_DATA));
    uart.read(DATA);
    assert_eq!(
        (uart.irq_level(), uart.read(IIR)),
        (true, IIR_RX_DATA),
        "reading IIR does not clear the receive interrupt"
    );
    uart.read(DATA);
    assert_eq!((uart.irq_level(), uart.read(IIR)), (false, IIR_NONE));
}

#[test]
fn tx_interrupt_fires_once_per_transition() {
    let mut uart = Uart::default();
    uart.write(IER, 2);
    assert!(uart.irq_level(), "enabling the transmit interrupt raises it");
    assert_eq!((uart.read(IIR), uart.read(IIR)), (IIR_TX_EMPTY, IIR_NONE), "reading IIR clears the transmit interrupt");
    uart.write(IER, 2);
    assert!(!uart.irq_level(), "enabling the interrupt a second time does not raise it");
    uart.write(DATA, b'x');
    assert_eq!((uart.irq_level(), uart.read(IIR)), (true, IIR_TX_EMPTY));
    uart.write(DATA, b'y');
    uart.write(IER, 0);
    assert!(!uart.irq_level());
}

#[test]
fn rx_interrupt_has_priority_over_tx() {
    let mut uart = Uart::default();
    uart.write(IER, 3);
    uart.receive(b"x");
    assert_eq!((uart.read(IIR), uart.read(IIR)), (IIR_RX_DATA, IIR_RX_DATA));
    uart.read(DATA);
    assert_eq!((uart.read(IIR), uart.read(IIR)), (IIR_TX_EMPTY, IIR_NONE), "the transmitter interrupt stayed pending");
}

#[test]
fn fifo_is_reported_in_iir_and_can_be_cleared() {
    let mut uart = Uart::default();
    assert_eq!(uart.read(IIR), IIR_NONE);
    uart.receive(b"early");
    uart.write(FCR, 1);
    assert_eq!(uart.read(IIR), 0xc0 | IIR_NONE);
    uart.write(FCR, 7);
    assert_eq!((uart.read(LSR), uart.read(IIR)), (0x60, 0xc0 | IIR_NONE));
    uart.receive(b"x");
    uart.write(FCR, 5);
    assert_eq!(uart.read(DATA), b'x', "clearing the transmit FIFO keeps received data");
}

#[test]
fn turning_the_fifo_on_or_off_clears_it() {
    let mut uart = Uart::default();
    for (fcr, iir) in [(1, 0xc0 | IIR_NONE), (0, IIR_NONE)] {
        uart.receive(b"x");
        uart.write(FCR, fcr);
        assert_eq!((uart.read(LSR), uart.read(IIR)), (0x60, iir));
    }
}

#[test]
fn loopback_mirrors_data_and_modem_lines() {
    let mut uart = Uart::default();
    assert_eq!(uart.read(MSR), 0xb0, "carrier detect, data set ready and clear to send are set");
    uart.write(MCR, 0x10);
    assert_eq!((uart.write(DATA, b'x'), uart.read(LSR), uart.read(DATA)), (None, 0x61, b'x'));
    // DTR shows as DSR, RTS as CTS, OUT1 as RI, OUT2 as DCD.
    for (mcr_bits, msr_bits) in [(1, 0x20), (2, 0x10), (4, 0x40), (8, 0x80), (15, 0xf0)] {
        uart.write(MCR, 0x10 | mcr_bits);
        assert_eq!(uart.read(MSR), msr_bits);
    }
    uart.write(MCR, 0xef);
    assert_eq!((uart.read(MCR), uart.read(MSR)), (0x0f, 0xb0), "bits 5 to 7 do not exist");
}

#[test]
fn register_writes_are_masked() {
    let mut uart = Uart::default();
    uart.write(SCRATCH, 0xa5);
    uart.write(IER, 0xff);
    uart.write(LSR, 0xff);
    uart.write(MSR, 0xff);
    assert_eq!((uart.read(SCRATCH), uart.read(IER), uart.read(LSR)), (0xa5, 0x0f, 0x60));
    for offset in 8..16 {
        uart.write(offset, 0xff);
        assert_eq!(uart.read(offset), 0);
    }
}
