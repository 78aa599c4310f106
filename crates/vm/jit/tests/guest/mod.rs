//! Builds small single-hart guests that run in S-mode under Sv39, with RAM identity-mapped. Each test supplies the
//! program and the mappings of one virtual address range, [`WINDOW`].

#![allow(dead_code, unreachable_pub, reason = "each test module uses only some of these helpers")]

use crate::fuzz::asm::Code;
use crate::pair::Pair;
use pollux_isa::{Opcode as Op, csr};
use pollux_riscv::{Boot, Config, RAM_BASE};

pub const PAGE: u64 = 4096;
/// Physical address of the test program.
pub const PROGRAM: u64 = RAM_BASE + PAGE;
/// The M-mode trap handler.
pub const HANDLER: u64 = RAM_BASE + 2 * PAGE;
/// The root table; the middle table of [`WINDOW`] comes next.
pub const TABLES: u64 = RAM_BASE + 4 * PAGE;
/// A virtual region that each test maps through its own leaf table.
pub const WINDOW: u64 = 1 << 30;
const PAGES: u64 = 8;
/// The SUM bit of `mstatus`.
pub const SUM: i32 = 1 << 18;
/// The FS field of `mstatus`, set to Dirty.
pub const FS_DIRTY: i32 = 3 << 13;

pub const T0: u8 = 5;
pub const T1: u8 = 6;
pub const T2: u8 = 7;
pub const S0: u8 = 8;
pub const S1: u8 = 9;
pub const A0: u8 = 10;
pub const A1: u8 = 11;
pub const A2: u8 = 12;
pub const A3: u8 = 13;
pub const A4: u8 = 14;
pub const S2: u8 = 18;
pub const S3: u8 = 19;

/// Returns a page table entry: a leaf, or a pointer to a table if `bits` is only V.
pub fn make_pte(page: u64, bits: u64) -> u64 {
    page >> 12 << 10 | bits
}

/// Builds reset code that sets the `status` bits in `mstatus` and enters the program in S-mode.
fn reset_code(status: i32) -> Code {
    let mut code = Code::new(RAM_BASE);
    code.addi(T0, 0, -1);
    code.csrw(csr::PMPADDR0, T0);
    code.addi(T0, 0, 0x1f);
    code.csrw(csr::PMPCFG0, T0);
    // Set MPP to S-mode.
    let status = 0x800 | status;
    let high = (status + 0x800) >> 12;
    code.emit(Op::Lui, T0, 0, 0, high);
    code.addi(T0, T0, status - (high << 12));
    code.csrw(csr::MSTATUS, T0);
    for (number, address) in [(csr::MTVEC, HANDLER), (csr::MEPC, PROGRAM)] {
        code.load_address(T0, address);
        code.csrw(number, T0);
    }
    code.load_address(T0, TABLES);
    code.emit(Op::Srli, T0, T0, 0, 12);
    code.emit(Op::Bseti, T0, T0, 0, 63);
    code.csrw(csr::SATP, T0);
    code.emit(Op::Mret, 0, 0, 0, 0);
    code
}

/// Creates an interpreted and a translated machine at reset, with `code_segments` loaded. `leaf_table` is the address
/// of the window's leaf table, and `entries` are its (index, entry) pairs.
pub fn boot_pair(status: i32, code_segments: &[&Code], leaf_table: u64, entries: &[(u64, u64)]) -> Pair {
    let mut image = vec![0; (PAGES * PAGE) as usize];
    let mut put = |at: u64, bytes: &[u8]| {
        let at = (at - RAM_BASE) as usize;
        image[at..at + bytes.len()].copy_from_slice(bytes);
    };
    let reset = reset_code(status);
    for code in [&reset].iter().chain(code_segments) {
        let bytes: Vec<u8> = code.words.iter().flat_map(|word| word.to_le_bytes()).collect();
        put(code.base, &bytes);
    }
    let tables = [
        (TABLES + 8, make_pte(TABLES + PAGE, 1)),
        (TABLES + 16, make_pte(RAM_BASE, 0xcf)),
        (TABLES + PAGE, make_pte(leaf_table, 1)),
    ];
    for (at, entry) in tables.iter() {
        put(*at, &entry.to_le_bytes());
    }
    for (index, entry) in entries.iter() {
        put(leaf_table + 8 * index, &entry.to_le_bytes());
    }
    let image: &'static [u8] = image.leak();
    let config = Config { ram_bytes: 4 << 20, harts: 1, devices: vec![], rtc_base_ns: 0, ..Config::default() };
    Pair::new(&config, || Boot::Firmware { image, kernel: None, initrd: None, command_line: "" })
}

/// Emits a branch to instruction `to` that is taken while `register` is non-zero.
pub fn branch_back(code: &mut Code, register: u8, to: usize) {
    let distance = 4 * (to as i32 - code.words.len() as i32);
    code.emit(Op::Bne, 0, register, 0, distance);
}

/// Returns a register by name. Both machines have the same value.
pub fn register_value(pair: &Pair, name: &str) -> u64 {
    let hart = pair.interpreted.describe_hart(0);
    hart.iter().find(|(register_name, _)| register_name == name).expect("find the register by name").1
}
