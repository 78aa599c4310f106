//! The CPU that the guest's programs see: what `cpuid` answers, as a table that is part of the machine.
//!
//! It is the host's where the machine began, without what differs from core to core and from run to run (numbers of cores,
//! random numbers, transactions), and it stays the same where the machine moves. Invariant: it has no feature that the CPU
//! under it lacks ([`Cpu::is_within`]), for programs use what it names.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E.

use crate::model::CpuModel;
use crate::native::sys::enter::{components, cpuid};
use serde::{Deserialize, Serialize};

/// The highest leaf that is asked for, in either range.
const LEAVES_MAX: u32 = 0x20;
const EXTENDED: u32 = 0x8000_0000;
/// Parts of a leaf that has several, at most.
const PARTS_MAX: u32 = 16;

/// An answer: leaf, part, and the four registers.
type Answer = (u32, u32, [u32; 4]);

/// A CPU as programs see it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Cpu {
    answers: Vec<Answer>,
    /// The state components that signal frames have.
    components: u64,
}

/// A CPU as a machine's config has it. Another form needs another version of the config (`initial`).
#[derive(Serialize, Deserialize)]
struct CpuV1 {
    answers: Vec<Answer>,
    components: u64,
}

fn has_parts(leaf: u32) -> bool {
    matches!(leaf, 4 | 7 | 0xd | 0x12 | 0x18 | 0x8000_001d | 0x8000_0020)
}

/// What programs see of an answer.
fn shown(leaf: u32, part: u32, [a, b, c, d]: [u32; 4]) -> [u32; 4] {
    // One core with one thread.
    const CACHE_SHARERS: u32 = 0x03ff_c000;
    match (leaf, part) {
        // No APIC id; no RDRAND, no performance capabilities, no TSC deadline, no hypervisor.
        (1, _) => [a, b & 0xffff | 1 << 16, c & !(1 << 30 | 1 << 15 | 1 << 24 | 1 << 31), d & !(1 << 28)],
        (4, _) => [a & !(CACHE_SHARERS | 0xfc00_0000), b, c, d],
        // No FSGSBASE (GS is not the program's), HLE, RTM, RDSEED, PT; no PKU, WAITPKG, RDPID; no shadow stacks.
        (7, 0) => [
            a,
            b & !(1 | 1 << 4 | 1 << 11 | 1 << 12 | 1 << 18 | 1 << 25),
            c & !(1 << 3 | 1 << 4 | 1 << 5 | 1 << 7 | 1 << 22),
            d & !(1 << 11 | 1 << 13 | 1 << 20),
        ],
        (0xd, 0) => {
            let bytes = if components() >> 5 == 0 { 832 } else { 2688 };
            [components() as u32, bytes, bytes, 0]
        }
        // `xsaveopt`, `xsavec`, `xgetbv` with 1.
        (0xd, 1) => [a & 7, if components() >> 5 == 0 { 832 } else { 2688 }, 0, 0],
        (0xd, part) if part < 8 && components() >> part & 1 != 0 => [a, b, c, d],
        // Monitoring, topology, SGX, tracing, frequencies, and what has no parts that are shown.
        (5 | 6 | 0xa | 0xb | 0xd | 0xf | 0x10 | 0x12..=0x1f, _) => [0; 4],
        // No RDTSCP's neighbours that name cores, no SVM, no monitors.
        (0x8000_0001, _) => [a, b, c & !(1 << 2 | 1 << 3 | 1 << 10 | 1 << 22 | 1 << 29), d],
        (0x8000_0008, _) => [a, b, 0, 0],
        (0x8000_000a | 0x8000_001b | 0x8000_001c | 0x8000_001e..=0x8000_0020, _) => [0; 4],
        (0x8000_001d, _) => [a & !CACHE_SHARERS, b, c, d],
        _ => [a, b, c, d],
    }
}

impl Cpu {
    /// This host's.
    pub(crate) fn of_host() -> Self {
        let mut answers = Vec::new();
        for base in [0, EXTENDED] {
            let [last, ..] = cpuid(base, 0);
            for leaf in base..=last.min(base + LEAVES_MAX) {
                for part in 0..if has_parts(leaf) { PARTS_MAX } else { 1 } {
                    let said = match (leaf, part) {
                        (0 | EXTENDED, _) => {
                            let [_, b, c, d] = cpuid(leaf, 0);
                            [last.min(base + LEAVES_MAX), b, c, d]
                        }
                        _ => shown(leaf, part, cpuid(leaf, part)),
                    };
                    answers.push((leaf, part, said));
                }
            }
        }
        Self { answers, components: components() }
    }

    /// This CPU with the features of a model, whether it has them or not.
    pub(crate) fn as_model(&self, model: CpuModel) -> Self {
        let bits = |bits: &[u32]| bits.iter().fold(0, |all, bit| all | 1 << bit);
        let v3 = |more: &[u32]| if model == CpuModel::V3 { bits(more) } else { 0 };
        let mut cpu = self.clone();
        if model == CpuModel::Host {
            return cpu;
        }
        cpu.components = u64::from(bits(&[0, 1]) | v3(&[2]));
        for (leaf, part, said) in &mut cpu.answers {
            let [a, b, ..] = *said;
            *said = match (*leaf, *part) {
                // SSE3, PCLMULQDQ, SSSE3, CX16, SSE4.1, SSE4.2, POPCNT, AES; FMA, MOVBE, XSAVE, OSXSAVE, AVX, F16C.
                // FPU, TSC, CX8, CMOV, CLFLUSH, MMX, FXSR, SSE, SSE2.
                (1, _) => [
                    a,
                    b,
                    bits(&[0, 1, 9, 13, 19, 20, 23, 25]) | v3(&[12, 22, 26, 27, 28, 29]),
                    bits(&[0, 4, 8, 15, 19, 23, 24, 25, 26]),
                ],
                // BMI1, AVX2, BMI2.
                (7, 0) => [0, v3(&[3, 5, 8]), 0, 0],
                // LAHF; LZCNT. SYSCALL, NX, LM.
                (0x8000_0001, _) => [a, b, bits(&[0]) | v3(&[5]), bits(&[11, 20, 29])],
                (0x8000_0008, _) => [a, 0, 0, 0],
                // Without leaf 0xd the C library uses `fxsave`. `xsave` would write what the host has, whatever is said here.
                (7 | 0xd, _) => [0; 4],
                _ => *said,
            };
        }
        cpu
    }

    /// What `xgetbv` answers.
    pub(crate) fn components(&self) -> u64 {
        self.components
    }

    /// As the build sheet has it.
    pub(crate) fn written(&self) -> Vec<u8> {
        let Self { answers, components } = self.clone();
        postcard::to_allocvec(&CpuV1 { answers, components }).expect("numbers can be written to memory")
    }

    /// What [`Cpu::written`] has written.
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
        let CpuV1 { answers, components } = postcard::from_bytes(bytes).ok()?;
        Some(Self { answers, components })
    }

    /// What `cpuid` answers.
    pub(crate) fn answer(&self, leaf: u32, part: u32) -> [u32; 4] {
        let part = if has_parts(leaf) { part } else { 0 };
        let found = self.answers.iter().find(|answer| (answer.0, answer.1) == (leaf, part));
        found.map_or([0; 4], |answer| answer.2)
    }

    /// Whether `host` has every feature that this names, and the same state in its registers where programs save that.
    pub(crate) fn is_within(&self, host: &Self) -> bool {
        let features = |cpu: &Self| {
            let [_, _, c1, d1] = cpu.answer(1, 0);
            let [_, b7, c7, d7] = cpu.answer(7, 0);
            let [_, _, c8, d8] = cpu.answer(0x8000_0001, 0);
            [c1, d1, b7, c7, d7, c8, d8]
        };
        let vendor = |cpu: &Self| cpu.answer(0, 0)[1..].to_vec();
        // Some instructions round as their maker likes (`rcpps`).
        vendor(self) == vendor(host)
            && self.components & !host.components == 0
            && (self.components == host.components || self.answer(0xd, 0) == [0; 4])
            && features(self).iter().zip(features(host)).all(|(&wanted, there)| wanted & !there == 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cpu_does_not_say_where_it_is_and_has_no_chance_of_its_own() {
        let cpu = Cpu::of_host();
        let [_, b, c, _] = cpu.answer(1, 0);
        assert_eq!((b >> 24, c >> 30 & 1), (0, 0));
        assert_eq!(cpu.answer(7, 0)[1] >> 18 & 1, 0);
        assert_eq!(cpu.answer(0x7777_7777, 0), [0; 4]);
        assert!(cpu.is_within(&cpu.clone()));
        let mut less = cpu.clone();
        less.answers.iter_mut().filter(|answer| answer.0 == 1).for_each(|answer| answer.2[3] &= !(1 << 26));
        assert!(less.is_within(&cpu) && !cpu.is_within(&less));
    }

    #[test]
    fn a_model_fits_a_host_with_more_registers_and_a_hosts_own_cpu_does_not() {
        let host = Cpu::of_host();
        let wider = Cpu { components: host.components | 1 << 17, ..host.clone() };
        let [v2, v3] = [CpuModel::V2, CpuModel::V3].map(|model| host.as_model(model));
        assert!(v2.is_within(&wider) && !host.is_within(&wider));
        assert!(v2.is_within(&v3) && !v3.is_within(&v2));
    }

    #[test]
    fn a_cpu_is_written_as_its_version_says() {
        const GOLDEN: &[u8] = &[2, 1, 0, 3, 0, 128, 2, 255, 255, 255, 255, 15, 7, 2, 4, 5, 6, 7, 231, 1];
        let cpu = Cpu { answers: vec![(1, 0, [3, 0, 256, u32::MAX]), (7, 2, [4, 5, 6, 7])], components: 231 };
        assert_eq!(cpu.written(), GOLDEN);
        assert_eq!(Cpu::read(GOLDEN), Some(cpu));
    }
}
