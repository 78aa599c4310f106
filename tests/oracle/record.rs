//! Memory layout of a case record: the registers, CSRs, trap log, code and scratch memory of one test case. The harness
//! (`guests/oracle/harness.S`) loads the initial state from the record and stores the final state back into it. The
//! offsets here must match the harness; otherwise every case fails.

use pollux_isa::{Inst, decode, decode_compressed};

/// The harness, made from `guests/oracle/harness.S`.
const HARNESS: &[u8] = include_bytes!("../../guests/oracle/harness.elf");
/// Start of RAM, where the image is loaded and entered.
pub(crate) const RAM_BASE: u64 = 0x8000_0000;
/// RAM size of both machines.
pub(crate) const RAM_BYTES: usize = 128 << 20;
/// Offset of the first record in RAM.
pub(crate) const RECORDS_OFFSET: usize = 0x1_0000;
/// The supervisor's trap handler in the harness, an `ecall` and an `sret`.
pub(crate) const SUPERVISOR_HANDLER: u64 = RAM_BASE + 0x100;

const HEADER_TABLE: usize = 0x08;
const HEADER_CASES: usize = 0x10;
const HEADER_STRIDE: usize = 0x18;
const HEADER_DONE: usize = 0x20;

/// Offset of the floating-point registers in a record. The following constants are offsets too.
pub(crate) const FP_REGS: usize = 0x100;
/// `fcsr`.
pub(crate) const FCSR: usize = 0x200;
/// Entry address of the case.
pub(crate) const ENTRY: usize = 0x208;
/// End address of the case.
pub(crate) const END: usize = 0x210;
/// Length of every instruction in the case, by which the harness skips one that traps. With 0, the harness reads the
/// length from the instruction.
pub(crate) const INSTRUCTION_LEN: usize = 0x218;
/// Number of traps after which the case ends.
pub(crate) const TRAP_LIMIT: usize = 0x220;
/// Number of traps so far.
pub(crate) const TRAP_COUNT: usize = 0x228;
/// CSR values, in the order of [`CSR_NAMES`].
pub(crate) const CSR_VALUES: usize = 0x250;
/// The log of traps.
pub(crate) const TRAP_LOG: usize = 0x310;
/// Words per trap in the log.
pub(crate) const TRAP_LOG_WORDS: usize = 5;
/// Capacity of the trap log.
pub(crate) const MAX_LOGGED_TRAPS: usize = 8;
pub(crate) const CODE: usize = 0x480;
/// Size of the code area.
pub(crate) const CODE_BYTES: usize = 0x180;
/// Scratch memory for loads and stores.
pub(crate) const SCRATCH: usize = 0x600;
/// Size of the scratch memory.
pub(crate) const SCRATCH_BYTES: usize = 0x200;
/// Size of a record. Records are `stride` bytes apart, and a case may use the bytes after its record freely.
pub(crate) const RECORD_BYTES: usize = 0x800;

/// The CSRs that the harness loads and stores, in its order.
pub(crate) const CSR_NAMES: [&str; 24] = [
    "mstatus",
    "medeleg",
    "mideleg",
    "mie",
    "mip",
    "satp",
    "stvec",
    "sscratch",
    "sepc",
    "scause",
    "stval",
    "mcounteren",
    "scounteren",
    "menvcfg",
    "senvcfg",
    "mcountinhibit",
    "pmpaddr0",
    "pmpaddr1",
    "pmpaddr2",
    "pmpaddr3",
    "pmpcfg0",
    "mcause",
    "mtval",
    "mepc",
];

// Offsets of the CSRs that describe the last traps.
pub(crate) const SCAUSE: usize = CSR_VALUES + 8 * 9;
pub(crate) const STVAL: usize = CSR_VALUES + 8 * 10;
pub(crate) const MCAUSE: usize = CSR_VALUES + 8 * 21;
pub(crate) const MTVAL: usize = CSR_VALUES + 8 * 22;
/// `mepc`: where the case ended.
pub(crate) const MEPC: usize = CSR_VALUES + 8 * 23;

/// One instruction of a case's code.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlacedInst {
    /// Offset from the start of the code.
    pub(crate) offset: usize,
    /// The 32-bit or 16-bit encoding.
    pub(crate) word: u32,
    /// Length in bytes.
    pub(crate) len: usize,
    /// Whether control always reaches the instruction, unless the case ends early.
    pub(crate) always_reached: bool,
}

impl PlacedInst {
    /// Decodes the instruction. Returns `None` for a reserved encoding.
    pub(crate) fn decode(&self) -> Option<Inst> {
        if self.len == 4 { decode(self.word) } else { decode_compressed(self.word as u16) }
    }
}

/// A test case: its memory and its instructions.
#[derive(Clone)]
pub(crate) struct Case {
    /// `stride` bytes of memory.
    pub(crate) bytes: Vec<u8>,
    /// Address of the record.
    pub(crate) base: u64,
    /// Address that the code runs at.
    pub(crate) code_base: u64,
    pub(crate) code: Vec<PlacedInst>,
}

impl Case {
    pub(crate) fn new(base: u64, stride: usize) -> Self {
        Self { bytes: vec![0; stride], base, code_base: base + CODE as u64, code: Vec::new() }
    }

    pub(crate) fn set(&mut self, offset: usize, value: u64) {
        set_word(&mut self.bytes, offset, value);
    }

    /// Returns the instruction at `address`.
    pub(crate) fn instruction_at(&self, address: u64) -> Option<&PlacedInst> {
        self.code.iter().find(|inst| self.code_base + inst.offset as u64 == address)
    }

    pub(crate) fn set_csr(&mut self, name: &str, value: u64) {
        let index = CSR_NAMES.iter().position(|&csr| csr == name).unwrap_or_else(|| panic!("no CSR slot {name}"));
        self.set(CSR_VALUES + 8 * index, value);
    }

    /// Writes the code at `offset` of the case's memory.
    pub(crate) fn write_code(&mut self, offset: usize) {
        for inst in &self.code {
            let bytes = inst.word.to_le_bytes();
            self.bytes[offset + inst.offset..][..inst.len].copy_from_slice(&bytes[..inst.len]);
        }
    }
}

/// Returns the word at `offset` of a record.
pub(crate) fn word(record: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(record[offset..offset + 8].try_into().expect("the slice has eight bytes"))
}

/// Sets the word at `offset` of a record.
pub(crate) fn set_word(record: &mut [u8], offset: usize, value: u64) {
    record[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
}

/// Returns the logged traps: tag (1 for supervisor), cause, epc, tval, mstatus.
pub(crate) fn traps(record: &[u8]) -> Vec<[u64; TRAP_LOG_WORDS]> {
    let count = (word(record, TRAP_COUNT) as usize).min(MAX_LOGGED_TRAPS);
    (0..count).map(|t| core::array::from_fn(|w| word(record, TRAP_LOG + 8 * (t * TRAP_LOG_WORDS + w)))).collect()
}

/// Returns the harness's loadable ELF segment at the start of RAM.
fn harness_segment() -> &'static [u8] {
    let headers = word(HARNESS, 0x20) as usize;
    let size = u16::from_le_bytes([HARNESS[0x36], HARNESS[0x37]]) as usize;
    let count = u16::from_le_bytes([HARNESS[0x38], HARNESS[0x39]]) as usize;
    let segments = (0..count).map(|index| &HARNESS[headers + index * size..][..size]);
    let segment = segments
        .filter(|segment| segment[0] == 1)
        .find(|segment| word(segment, 0x18) == RAM_BASE)
        .expect("the harness has a segment at the start of RAM");
    &HARNESS[word(segment, 0x08) as usize..][..word(segment, 0x20) as usize]
}

/// The cases of one boot image.
pub(crate) struct Batch {
    pub(crate) cases: Vec<Case>,
    pub(crate) stride: usize,
}

impl Batch {
    /// Returns the address of record `index`.
    pub(crate) fn record_address(index: usize, stride: usize) -> u64 {
        RAM_BASE + (RECORDS_OFFSET + index * stride) as u64
    }

    /// Returns the maximum number of cases in a batch with this stride.
    pub(crate) fn max_cases(stride: usize) -> usize {
        (RAM_BYTES / 2 - RECORDS_OFFSET) / stride
    }

    /// Builds the flat boot image.
    pub(crate) fn image(&self) -> Vec<u8> {
        let mut image = harness_segment().to_vec();
        image.resize(RECORDS_OFFSET, 0);
        let header = [
            (HEADER_TABLE, RAM_BASE + RECORDS_OFFSET as u64),
            (HEADER_CASES, self.cases.len() as u64),
            (HEADER_STRIDE, self.stride as u64),
        ];
        for (offset, value) in header {
            image[offset..offset + 8].copy_from_slice(&value.to_le_bytes());
        }
        for case in &self.cases {
            image.extend_from_slice(&case.bytes);
        }
        image
    }

    /// Returns record `index` from a machine's final memory.
    pub(crate) fn result<'a>(&self, ram: &'a [u8], index: usize) -> &'a [u8] {
        &ram[RECORDS_OFFSET + index * self.stride..][..self.stride]
    }

    /// Returns the number of cases that a machine completed.
    pub(crate) fn completed_cases(ram: &[u8]) -> u64 {
        word(ram, HEADER_DONE)
    }
}
