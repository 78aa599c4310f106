//! The guest's `cpuid` table, which is part of the machine state.
//!
//! The table comes from the host on which the machine started, minus everything that varies between cores or
//! runs (topology, hardware randomness, transactions). It stays the same after migration. The host CPU must
//! support every listed feature ([`Cpu::differences`]), because programs use them.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E.

use crate::model::CpuModel;
use crate::sandbox::cpu_features::FEATURE_WORDS;
use crate::sandbox::sys::sandbox::supports_cpuid_faulting;
use crate::sandbox::sys::vectors::{OSXSAVE, components, cpuid};
use serde::{Deserialize, Serialize};

/// Highest leaf queried, in both the basic and the extended range.
const MAX_LEAF: u32 = 0x20;
const EXTENDED: u32 = 0x8000_0000;
const MAX_SUBLEAVES: u32 = 16;

/// Leaf, subleaf and the four result registers.
type CpuidEntry = (u32, u32, [u32; 4]);

/// The CPU as the guest sees it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Cpu {
    entries: Vec<CpuidEntry>,
    /// The XSAVE state components in signal frames.
    components: u64,
    /// The host can make `cpuid` fault, so the guest's code may hold it unpatched.
    has_cpuid_faulting: bool,
}

/// The encoding in a machine config. Changing it requires a new config version (`initial`).
#[derive(Serialize, Deserialize)]
struct CpuV1 {
    entries: Vec<CpuidEntry>,
    components: u64,
    has_cpuid_faulting: bool,
}

fn has_subleaves(leaf: u32) -> bool {
    matches!(leaf, 4 | 7 | 0xd | 0x12 | 0x18 | 0x8000_001d | 0x8000_0020)
}

/// Removes host-specific and non-deterministic information from a `cpuid` result.
fn sanitize(leaf: u32, subleaf: u32, [a, b, c, d]: [u32; 4]) -> [u32; 4] {
    // One core with one thread.
    const CACHE_SHARERS: u32 = 0x03ff_c000;
    match (leaf, subleaf) {
        // No APIC id; no RDRAND, no performance capabilities, no TSC deadline, no hypervisor.
        (1, _) => [a, b & 0xffff | 1 << 16, c & !(1 << 30 | 1 << 15 | 1 << 24 | 1 << 31), d & !(1 << 28)],
        (4, _) => [a & !(CACHE_SHARERS | 0xfc00_0000), b, c, d],
        // No FSGSBASE (the auxiliary vector does not announce it), HLE, RTM, RDSEED, PT, PKU, WAITPKG, RDPID, shadow stacks or AMX.
        (7, 0) => [
            a,
            b & !(1 | 1 << 4 | 1 << 11 | 1 << 12 | 1 << 18 | 1 << 25),
            c & !(1 << 3 | 1 << 4 | 1 << 5 | 1 << 7 | 1 << 22),
            d & !(1 << 11 | 1 << 13 | 1 << 20 | 1 << 22 | 1 << 24 | 1 << 25),
        ],
        (0xd, 0) => {
            let bytes = if components() >> 5 == 0 { 832 } else { 2688 };
            [components() as u32, bytes, bytes, 0]
        }
        // Keep `xsaveopt` and `xsavec`.
        (0xd, 1) => [a & 3, if components() >> 5 == 0 { 832 } else { 2688 }, 0, 0],
        (0xd, subleaf) if subleaf < 8 && components() >> subleaf & 1 != 0 => [a, b, c, d],
        // Hide monitoring, topology, SGX, tracing, frequencies and the remaining subleaves.
        (5 | 6 | 0xa | 0xb | 0xd | 0xf | 0x10 | 0x12..=0x1f, _) => [0; 4],
        // No topology extensions, SVM or monitoring.
        (0x8000_0001, _) => [a, b, c & !(1 << 2 | 1 << 3 | 1 << 10 | 1 << 22 | 1 << 29), d],
        // No RDPRU.
        (0x8000_0008, _) => [a, b & !(1 << 4), 0, 0],
        (0x8000_000a | 0x8000_001b | 0x8000_001c | 0x8000_001e..=0x8000_0020, _) => [0; 4],
        (0x8000_001d, _) => [a & !CACHE_SHARERS, b, c, d],
        _ => [a, b, c, d],
    }
}

impl Cpu {
    pub(crate) fn of_host() -> Self {
        let mut entries = Vec::new();
        for base in [0, EXTENDED] {
            let [last, ..] = cpuid(base, 0);
            for leaf in base..=last.min(base + MAX_LEAF) {
                for subleaf in 0..if has_subleaves(leaf) { MAX_SUBLEAVES } else { 1 } {
                    let registers = match (leaf, subleaf) {
                        (0 | EXTENDED, _) => {
                            let [_, b, c, d] = cpuid(leaf, 0);
                            [last.min(base + MAX_LEAF), b, c, d]
                        }
                        _ => sanitize(leaf, subleaf, cpuid(leaf, subleaf)),
                    };
                    entries.push((leaf, subleaf, registers));
                }
            }
        }
        Self { entries, components: components(), has_cpuid_faulting: supports_cpuid_faulting() }
    }

    /// Returns this CPU with the features of `model`, whether or not the host has them. It keeps the host's
    /// instructions for AES and for carry-less multiplication.
    pub(crate) fn as_model(&self, model: CpuModel) -> Self {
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
    pub(crate) fn components(&self) -> u64 {
        self.components
    }

    pub(crate) fn has_cpuid_faulting(&self) -> bool {
        self.has_cpuid_faulting
    }

    /// Encodes the CPU for the machine config.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let Self { entries, components, has_cpuid_faulting } = self.clone();
        postcard::to_allocvec(&CpuV1 { entries, components, has_cpuid_faulting }).expect("serialize the CPU to memory")
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let CpuV1 { entries, components, has_cpuid_faulting } = postcard::from_bytes(bytes).ok()?;
        Some(Self { entries, components, has_cpuid_faulting })
    }

    /// Returns the result of `cpuid`.
    pub(crate) fn lookup(&self, leaf: u32, subleaf: u32) -> [u32; 4] {
        let subleaf = if has_subleaves(leaf) { subleaf } else { 0 };
        let found = self.entries.iter().find(|entry| (entry.0, entry.1) == (leaf, subleaf));
        found.map_or([0; 4], |entry| entry.2)
    }

    /// Like [`Cpu::lookup`], on the CPU `index` of `count`. They are the cores of one package, with one thread each.
    pub(crate) fn lookup_on(&self, leaf: u32, subleaf: u32, index: u32, count: u32) -> [u32; 4] {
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

    /// Returns what `host` lacks of this CPU, as far as a program can observe it. Features have Linux's names.
    pub(crate) fn differences(&self, host: &Self) -> Vec<String> {
        // The results of some instructions (`rcpps`) depend on the vendor.
        if self.vendor() != host.vendor() {
            return vec![format!("the vendor {}", self.vendor())];
        }
        let mut differences = Vec::new();
        for word in FEATURE_WORDS {
            let [required, available] = [self, host].map(|cpu| cpu.lookup(word.leaf, word.subleaf)[word.register]);
            let missing = required & !available & !word.ignored_mask();
            differences.extend((0..u32::BITS).filter(|bit| missing >> bit & 1 != 0).map(|bit| word.name(bit)));
        }
        if self.has_cpuid_faulting && !host.has_cpuid_faulting {
            differences.push("cpuid_fault".into());
        }
        // A program sizes its `xsave` areas by leaf 0xd, and the instruction writes the host's components.
        let needs_same_components = self.lookup(1, 0)[2] & OSXSAVE != 0 && self.lookup(0xd, 0) != [0; 4];
        if self.components & !host.components != 0 || needs_same_components && self.components != host.components {
            differences.push(format!("the XSAVE components {:#x} (it has {:#x})", self.components, host.components));
        }
        differences
    }

    fn vendor(&self) -> String {
        let [_, b, c, d] = self.lookup(0, 0);
        String::from_utf8_lossy([b, d, c].map(u32::to_le_bytes).as_flattened()).escape_default().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Cpu {
        fn is_supported_by(&self, host: &Self) -> bool {
            self.differences(host).is_empty()
        }
    }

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
    fn cpuid_hides_apic_id_and_hardware_rng() {
        let cpu = Cpu::of_host();
        let [_, b, c, _] = cpu.lookup(1, 0);
        assert_eq!((b >> 24, c >> 30 & 1), (0, 0));
        assert_eq!(cpu.lookup(7, 0)[1] >> 18 & 1, 0);
        assert_eq!(sanitize(0x8000_0008, 0, [u32::MAX; 4])[1] >> 4 & 1, 0, "RDPRU");
        assert_eq!(sanitize(7, 0, [u32::MAX; 4])[3] >> 24 & 1, 0, "AMX");
        assert_eq!(cpu.lookup(0x7777_7777, 0), [0; 4]);
        assert!(cpu.is_supported_by(&cpu.clone()));
        let mut reduced = cpu.clone();
        for entry in reduced.entries.iter_mut().filter(|entry| entry.0 == 1) {
            entry.2[3] &= !(1 << 26);
        }
        assert!(reduced.is_supported_by(&cpu) && !cpu.is_supported_by(&reduced));
    }

    #[test]
    fn each_cpu_is_a_core_with_its_own_apic_id() {
        let cpu = Cpu::of_host();
        assert_eq!(cpu.lookup_on(1, 0, 0, 1), cpu.lookup(1, 0));
        assert_eq!(cpu.lookup_on(1, 0, 2, 3)[1] >> 16, 2 << 8 | 4);
        assert_eq!(cpu.lookup_on(0xb, 1, 2, 3), [2, 3, 0x201, 2]);
    }

    #[test]
    fn only_named_models_run_on_hosts_with_more_xsave_components() {
        let host = Cpu::of_host();
        let wider = Cpu { components: host.components | 1 << 17, ..host.clone() };
        let [v2, v3] = [CpuModel::V2, CpuModel::V3].map(|model| host.as_model(model));
        assert!(v2.is_supported_by(&wider) && !host.is_supported_by(&wider));
        assert!(v2.is_supported_by(&v3) && !v3.is_supported_by(&v2));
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
    fn unpatched_cpuid_needs_a_host_that_traps_it() {
        let [with, without] = [true, false].map(|has_cpuid_faulting| Cpu { has_cpuid_faulting, ..Cpu::of_host() });
        assert!(without.is_supported_by(&with) && !with.is_supported_by(&without));
        assert!(!with.as_model(CpuModel::V2).has_cpuid_faulting);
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
