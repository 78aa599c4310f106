//! The RISC-V instruction set (RV64GC, the RVA22 additions and others) as data: encodings, decoding,
//! disassembly and CSR numbers.
//!
//! Tables follow the order of the unprivileged specification, for easy comparison.
//!
//! [`table`](mod@table) holds the 32-bit encodings, [`compressed`] the 16-bit encodings and their expansions,
//! and [`csr`] the CSR numbers and names. [`decode`] produces an [`Inst`], which [`disasm`] prints. Execution
//! is implemented in `pollux-riscv`.
#![no_std]
#![forbid(unsafe_code)]
extern crate alloc;

pub mod compressed;
pub mod csr;
mod decode;
mod disasm;
pub mod table;

pub use decode::{Inst, decode, decode_compressed, is_compressed};
pub use disasm::{disasm, freg_name, reg_name};
pub use table::{Format, OPCODES, Opcode, OpcodeInfo, code};
