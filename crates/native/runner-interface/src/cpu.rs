//! The guest's `cpuid` table, which is part of the machine state.
//!
//! The table comes from the host on which the machine started, minus everything that varies between cores or
//! runs (topology, hardware randomness, transactions). It stays the same after migration. The host CPU must
//! support every listed feature ([`Cpu::differences`]), because programs use them.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E.

use crate::model::CpuModel;
use pollux_types::{CpuFeatures, FEATURE_WORDS, FeatureWord};
use serde::{Deserialize, Serialize};

/// The bit in ECX of `cpuid` leaf 1 that tells that programs may use `xsave`.
pub const OSXSAVE: u32 = 1 << 27;
const XSAVE_LEAF: u32 = 0xd;

/// Leaf, subleaf and the four result registers.
type CpuidEntry = (u32, u32, [u32; 4]);

/// The CPU as the guest sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cpu {
    pub entries: Vec<CpuidEntry>,
    /// The XSAVE state components in signal frames.
    pub components: u64,
    /// The host can make `cpuid` fault, so the guest's code may hold it unpatched.
    pub has_cpuid_faulting: bool,
}

/// The encoding in a machine config. Changing it requires a new config version (`initial`).
#[derive(Serialize, Deserialize)]
struct CpuV1 {
    entries: Vec<CpuidEntry>,
    components: u64,
    has_cpuid_faulting: bool,
}

pub fn has_subleaves(leaf: u32) -> bool {
    matches!(leaf, 4 | 7 | 0xd | 0x12 | 0x18 | 0x8000_001d | 0x8000_0020)
}

impl Cpu {
    /// Returns this CPU with the features of `model`, whether or not the host has them. It keeps the host's
    /// instructions for AES and for carry-less multiplication.
    pub fn as_model(&self, model: CpuModel) -> Self {
        let bits = |bits: &[u32]| bits.iter().fold(0, |all, bit| all | 1 << bit);
        let v3 = |v3_bits: &[u32]| if model == CpuModel::V3 { bits(v3_bits) } else { 0 };
        let mut cpu = self.clone();
        if model == CpuModel::Host {
            return cpu;
        }
        // A named model must run on every host that has its instructions.
        cpu.has_cpuid_faulting = false;
        cpu.components = u64::from(bits(&[0, 1]) | v3(&[2]));
        for (leaf, subleaf, registers) in &mut cpu.entries {
            let [a, b, c, _] = *registers;
            *registers = match (*leaf, *subleaf) {
                // ECX: SSE3, SSSE3, CX16, SSE4.1, SSE4.2 and POPCNT; v3 adds FMA, MOVBE, XSAVE, OSXSAVE, AVX and F16C.
                // PCLMULQDQ and AES are in no level, and generic virtual CPUs may lack them. EDX: FPU, TSC, CX8, CMOV,
                // CLFLUSH, MMX, FXSR, SSE and SSE2.
                (1, _) => [
                    a,
                    b,
                    bits(&[0, 9, 13, 19, 20, 23]) | v3(&[12, 22, 26, 27, 28, 29]) | c & bits(&[1, 25]),
                    bits(&[0, 4, 8, 15, 19, 23, 24, 25, 26]),
                ],
                // v3 has BMI1, AVX2 and BMI2.
                (7, 0) => [0, v3(&[3, 5, 8]), 0, 0],
                // ECX: LAHF; v3 adds LZCNT. EDX: SYSCALL, NX and LM.
                (0x8000_0001, _) => [a, b, bits(&[0]) | v3(&[5]), bits(&[11, 20, 29])],
                (0x8000_0008, _) => [a, 0, 0, 0],
                // Without leaf 0xd, the C library uses `fxsave`. `xsave` would write the host's components
                // regardless of this table.
                (7 | 0xd, _) => [0; 4],
                _ => *registers,
            };
        }
        cpu
    }

    /// Returns the result of `xgetbv`.
    pub fn components(&self) -> u64 {
        self.components
    }

    pub fn has_cpuid_faulting(&self) -> bool {
        self.has_cpuid_faulting
    }

    /// Encodes the CPU for the machine config.
    pub fn encode(&self) -> Vec<u8> {
        let Self { entries, components, has_cpuid_faulting } = self.clone();
        postcard::to_allocvec(&CpuV1 { entries, components, has_cpuid_faulting }).expect("serialize the CPU to memory")
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let CpuV1 { entries, components, has_cpuid_faulting } = postcard::from_bytes(bytes).ok()?;
        Some(Self { entries, components, has_cpuid_faulting })
    }

    /// Returns the result of `cpuid`.
    pub fn lookup(&self, leaf: u32, subleaf: u32) -> [u32; 4] {
        let subleaf = if has_subleaves(leaf) { subleaf } else { 0 };
        let found = self.entries.iter().find(|entry| (entry.0, entry.1) == (leaf, subleaf));
        found.map_or([0; 4], |entry| entry.2)
    }

    /// Like [`Cpu::lookup`], on the CPU `index` of `count`. They are the cores of one package, with one thread each.
    pub fn lookup_on(&self, leaf: u32, subleaf: u32, index: u32, count: u32) -> [u32; 4] {
        const HAS_SEVERAL_IDS: u32 = 1 << 28;
        const THREAD_LEVEL: u32 = 1 << 8;
        const CORE_LEVEL: u32 = 2 << 8;
        let [a, b, c, d] = self.lookup(leaf, subleaf);
        let id_count = count.next_power_of_two();
        match (leaf, subleaf) {
            _ if count == 1 => [a, b, c, d],
            (1, _) => [a, b & 0xffff | id_count << 16 | index << 24, c, d | HAS_SEVERAL_IDS],
            (4, _) if a != 0 => [a | (id_count - 1) << 26, b, c, d],
            (0xb, 0) => [0, 1, THREAD_LEVEL, index],
            (0xb, 1) => [id_count.ilog2(), count, CORE_LEVEL | 1, index],
            (0xb, _) => [0, 0, subleaf & 0xff, index],
            // Intel reserves this register.
            (0x8000_0008, _) => [a, b, (count - 1) | id_count.ilog2() << 12, d],
            _ => [a, b, c, d],
        }
    }

    /// Returns what a program can observe of this CPU.
    pub fn features(&self) -> CpuFeatures {
        let bits = |word: &FeatureWord| self.lookup(word.leaf, word.subleaf)[word.register] & !word.ignored_mask();
        CpuFeatures {
            vendor: self.vendor(),
            words: FEATURE_WORDS.iter().map(bits).collect(),
            xsave_components: self.components,
            shows_xsave_layout: self.lookup(1, 0)[2] & OSXSAVE != 0 && self.lookup(XSAVE_LEAF, 0) != [0; 4],
            has_cpuid_faulting: self.has_cpuid_faulting,
        }
    }

    /// Returns what `host` lacks of this CPU.
    pub fn differences(&self, host: &Self) -> Vec<String> {
        self.features().differences(&host.features())
    }

    /// Returns this CPU without the features that `limit` lacks. A limit of another vendor changes nothing.
    pub fn limited_to(&self, limit: &CpuFeatures) -> Self {
        let mut cpu = self.clone();
        if limit.vendor != self.vendor() {
            return cpu;
        }
        let common = self.features().common_with(limit);
        cpu.components = common.xsave_components;
        cpu.has_cpuid_faulting = common.has_cpuid_faulting;
        for (leaf, subleaf, registers) in &mut cpu.entries {
            for (index, word) in FEATURE_WORDS.iter().enumerate() {
                if (word.leaf, word.subleaf) == (*leaf, *subleaf) {
                    registers[word.register] &= common.word(index) | word.ignored_mask();
                }
            }
            if *leaf == XSAVE_LEAF && !common.shows_xsave_layout {
                *registers = [0; 4];
            }
        }
        cpu
    }

    fn vendor(&self) -> String {
        let [_, b, c, d] = self.lookup(0, 0);
        String::from_utf8_lossy([b, d, c].map(u32::to_le_bytes).as_flattened()).escape_default().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_program_can_use_is_compared() {
        let with = |leaf, subleaf, registers| Cpu {
            entries: vec![(leaf, subleaf, registers)],
            components: 3,
            has_cpuid_faulting: false,
        };
        let differences = |cpu: Cpu| cpu.differences(&with(1, 0, [0; 4]));
        assert_eq!(differences(with(1, 0, [0, 0, 1 << 5 | 1 << 20 | 1 << 25, 0])), ["sse4_2", "aes"], "not VMX");
        assert_eq!(differences(with(7, 0, [0, 1 << 5 | 1 << 20, 0, 1 << 10])), ["avx2"], "not SMAP or MD_CLEAR");
        assert_eq!(differences(with(7, 1, [1 << 4, 0, 0, 1 << 30])), ["avx_vnni", "CPUID.0x7.1:EDX[30]"]);
    }

    #[test]
    fn level_2_runs_on_the_generic_virtual_cpu() {
        // `qemu64,+popcnt,+pni,+sse4.1,+sse4.2,+ssse3`
        let entries = vec![(1, 0, [0, 0, 0x0098_2201, 0x078b_fbfd]), (0x8000_0001, 0, [0, 0, 1, 0x2191_abfd])];
        let generic = Cpu { entries, components: 3, has_cpuid_faulting: false };
        assert_eq!(generic.as_model(CpuModel::V2).differences(&generic), [""; 0]);
        assert!(generic.as_model(CpuModel::V3).differences(&generic).contains(&"avx".into()));
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        const GOLDEN: &[u8] = &[2, 1, 0, 3, 0, 128, 2, 255, 255, 255, 255, 15, 7, 2, 4, 5, 6, 7, 231, 1, 1];
        let entries = vec![(1, 0, [3, 0, 256, u32::MAX]), (7, 2, [4, 5, 6, 7])];
        let cpu = Cpu { entries, components: 231, has_cpuid_faulting: true };
        assert_eq!(cpu.encode(), GOLDEN);
        assert_eq!(Cpu::decode(GOLDEN), Some(cpu));
    }
}
