//! The register set, and its target description for gdb.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use gdbstub::arch;
use pollux_observer::Registers;

/// RV64 with floating-point and supervisor registers.
pub enum Rv64 {}

/// All registers, in the order of [`target_description`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RegisterFile {
    pc: u64,
    values: Vec<u64>,
}

impl arch::Arch for Rv64 {
    type Usize = u64;
    type Registers = RegisterFile;
    type BreakpointKind = usize;
    type RegId = ();
}

impl arch::Registers for RegisterFile {
    type ProgramCounter = u64;

    fn pc(&self) -> u64 {
        self.pc
    }

    fn gdb_serialize(&self, mut write_byte: impl FnMut(Option<u8>)) {
        for byte in self.values.iter().flat_map(|value| value.to_le_bytes()) {
            write_byte(Some(byte));
        }
    }

    fn gdb_deserialize(&mut self, bytes: &[u8]) -> Result<(), ()> {
        let (words, rest) = bytes.as_chunks();
        self.values = words.iter().map(|word| u64::from_le_bytes(*word)).collect();
        if rest.is_empty() { Ok(()) } else { Err(()) }
    }
}

/// x0 to x31 and `pc`, in the order that gdb requires.
const INTEGER: [&str; 33] = [
    "zero", "ra", "sp", "gp", "tp", "t0", "t1", "t2", "s0", "s1", "a0", "a1", "a2", "a3", "a4", "a5", "a6", "a7", "s2",
    "s3", "s4", "s5", "s6", "s7", "s8", "s9", "s10", "s11", "t3", "t4", "t5", "t6", "pc",
];
const FLOAT: [&str; 32] = [
    "ft0", "ft1", "ft2", "ft3", "ft4", "ft5", "ft6", "ft7", "fs0", "fs1", "fa0", "fa1", "fa2", "fa3", "fa4", "fa5",
    "fa6", "fa7", "fs2", "fs3", "fs4", "fs5", "fs6", "fs7", "fs8", "fs9", "fs10", "fs11", "ft8", "ft9", "ft10", "ft11",
];
const FLOAT_CONTROL: [&str; 2] = ["fflags", "frm"];
const CONTROL: [&str; 21] = [
    "mstatus",
    "medeleg",
    "mideleg",
    "mie",
    "mip",
    "mtvec",
    "mcounteren",
    "menvcfg",
    "mscratch",
    "mepc",
    "mcause",
    "mtval",
    "stvec",
    "scounteren",
    "senvcfg",
    "sscratch",
    "sepc",
    "scause",
    "stval",
    "stimecmp",
    "satp",
];

pub(super) fn registers(hart: &Registers) -> RegisterFile {
    let names = INTEGER.iter().chain(&FLOAT).chain(&FLOAT_CONTROL).chain(&CONTROL);
    let values = names.map(|name| hart.get(name).unwrap_or(0)).chain([hart.get("mode").unwrap_or(0)]);
    RegisterFile { pc: hart.get("pc").unwrap_or(0), values: values.collect() }
}

/// Returns `target.xml`. The OS ABI is `none`: for Linux, gdb would single-step with breakpoints and miss
/// traps.
pub(super) fn target_description() -> String {
    let list = |names: &[&str], kind: &str| -> String {
        let line = |name: &&str| {
            let kind = if *name == "pc" { "code_ptr" } else { kind };
            format!(r#"<reg name="{name}" bitsize="64" type="{kind}"/>"#)
        };
        names.iter().map(line).collect()
    };
    let feature =
        |name: &str, registers: &str| format!(r#"<feature name="org.gnu.gdb.riscv.{name}">{registers}</feature>"#);
    let float = format!("{}{}", list(&FLOAT, "ieee_double"), list(&FLOAT_CONTROL, "int"));
    let features = [
        feature("cpu", &list(&INTEGER, "int")),
        feature("fpu", &float),
        feature("csr", &list(&CONTROL, "int")),
        feature("virtual", &list(&["priv"], "int")),
    ];
    format!(
        r#"<?xml version="1.0"?><!DOCTYPE target SYSTEM "gdb-target.dtd"><target version="1.0"><architecture>riscv:rv64</architecture><osabi>none</osabi>{}</target>"#,
        features.concat()
    )
}
