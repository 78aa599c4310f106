//! The physical and virtual memory map of the fuzzed guest.

use pollux_riscv::RAM_BASE;

pub const PAGE: u64 = 4096;
/// Reset code and the machine-mode trap handler.
pub const RESET: u64 = RAM_BASE;
/// The supervisor-mode trap handler.
pub const SUPERVISOR_HANDLER: u64 = RAM_BASE + 0x1000;
/// Random code, directly followed by the data pages.
pub const CODE: u64 = RAM_BASE + 0x2000;
pub const CODE_PAGES: u64 = 4;
pub const DATA: u64 = CODE + CODE_PAGES * PAGE;
pub const DATA_PAGES: u64 = 8;
/// Both address spaces' page tables: a root, a middle and a leaf table each.
pub const TABLES: u64 = RAM_BASE + 0x1_0000;
pub const TABLE_SET_BYTES: u64 = 3 * PAGE;
/// A supervisor-only alias of RAM in the upper half, and the middle table that maps it.
pub const UPPER_HALF_BASE: u64 = 0xffff_ffff_8000_0000;
pub const UPPER_HALF_TABLE: u64 = TABLES + 2 * TABLE_SET_BYTES;
/// Initial register values of the harts.
pub const INITIAL_STATE: u64 = RAM_BASE + 0x1_8000;
pub const INITIAL_STATE_BYTES: u64 = 0x400;
/// A table of [`RESTART_ADDRESS_COUNT`] addresses at which the trap handlers restart after a jump to an invalid
/// address.
pub const RESTART_ADDRESSES: u64 = INITIAL_STATE + 0x2000;
pub const RESTART_ADDRESS_COUNT: u64 = 16;
/// XOR masks for the trap handlers: doublewords for `mstatus`, then for `sstatus`, then one each for `satp`, `pmpcfg0`
/// and `pmpaddr0`.
pub const TOGGLE_MASKS: u64 = RESTART_ADDRESSES + 8 * RESTART_ADDRESS_COUNT;
/// Size of the guest image in bytes.
pub const IMAGE_BYTES: u64 = 0x1_f000;
/// The Sv48 root tables, which point to the Sv39 roots, and the table between them and [`UPPER_HALF_TABLE`].
pub const SV48_ROOTS: u64 = RAM_BASE + 0x1_c000;
pub const UPPER_HALF_SV48_TABLE: u64 = SV48_ROOTS + 2 * PAGE;

/// The window in which both address spaces map the code and data pages, in order or permuted.
pub const WINDOW_BASE: u64 = 0x4000_0000;
pub const WINDOW_PAGES: u64 = CODE_PAGES + DATA_PAGES;
/// Leaf table index at which the code and data pages are mapped a second time.
pub const ALIAS_PTE_INDEX: u64 = 16;
/// Leaf table index at which the two leaf tables are mapped.
pub const LEAF_TABLE_PTE_INDEX: u64 = 30;
/// Leaf table index at which the devices are mapped.
pub const DEVICE_PTE_INDEX: u64 = 32;
/// Physical pages of the UART, CLINT (time, then software interrupts), RTC and PLIC.
pub const DEVICES: [u64; 5] = [0x1000_0000, 0x200_b000, 0x200_0000, 0x10_1000, 0xc00_0000];
/// Number of leaf entries that programs edit, including a few unused ones.
pub const LEAF_PTE_COUNT: u64 = 40;
/// Virtual address of a 2 MiB page that maps the start of RAM.
pub const MEGAPAGE_BASE: u64 = WINDOW_BASE + 0x20_0000;

/// A region whose leaf tables are the code pages, one per 2 MiB, followed by the [`DATA_TABLES`]. Code bytes
/// are interpreted as entries.
pub const CODE_AS_TABLE_BASE: u64 = WINDOW_BASE + 0x40_0000;
pub const MEGAPAGE_BYTES: u64 = 0x20_0000;
/// Data pages that also serve as leaf tables.
pub const DATA_TABLES: [u64; 2] = [DATA + 5 * PAGE, DATA + 6 * PAGE];
/// The last data page is also the middle table for [`DATA_AS_TABLE_BASE`] in both address spaces.
pub const DATA_MIDDLE_TABLE: u64 = DATA + 7 * PAGE;
pub const DATA_AS_TABLE_BASE: u64 = 0xc000_0000;

/// Returns the upper-half alias of a RAM address.
pub fn upper_half_alias(addr: u64) -> u64 {
    addr - RESET + UPPER_HALF_BASE
}

pub fn leaf_table(space: u64) -> u64 {
    TABLES + space * TABLE_SET_BYTES + 2 * PAGE
}

/// Returns the `satp` value of an address space, for Sv48 or Sv39.
pub fn satp(space: u64, is_sv48: bool) -> u64 {
    let root = if is_sv48 { SV48_ROOTS + space * PAGE } else { TABLES + space * TABLE_SET_BYTES };
    (8 + u64::from(is_sv48)) << 60 | (space + 1) << 44 | root >> 12
}
