//! Reads the host's `cpuid` table, without everything that varies between cores or runs.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E.

use crate::sys::sandbox::supports_cpuid_faulting;
use crate::sys::vectors::{components, cpuid};
use pollux_runner_interface::cpu::{Cpu, has_subleaves};

/// Highest leaf queried, in both the basic and the extended range.
const MAX_LEAF: u32 = 0x20;
const EXTENDED: u32 = 0x8000_0000;
const MAX_SUBLEAVES: u32 = 16;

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

pub(crate) fn host_cpu() -> Cpu {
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
    Cpu { entries, components: components(), has_cpuid_faulting: supports_cpuid_faulting() }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_runner_interface::model::CpuModel;
    use pollux_types::{CpuFeatures, FEATURE_WORDS};

    fn is_supported(cpu: &Cpu, host: &Cpu) -> bool {
        cpu.differences(host).is_empty()
    }

    #[test]
    fn names_agree_with_the_host_kernel() {
        let text = std::fs::read_to_string("/proc/cpuinfo").expect("read /proc/cpuinfo");
        let flags = text.lines().find(|line| line.starts_with("flags")).expect("find the flags");
        let flags = Vec::from_iter(flags.split(' '));
        let mut present = Vec::new();
        for word in FEATURE_WORDS {
            let bits = cpuid(word.leaf, word.subleaf)[word.register];
            present.extend((0..u32::BITS).filter(|bit| bits >> bit & 1 != 0).map(|bit| word.name(bit)));
        }
        for name in (CpuFeatures { words: vec![u32::MAX; FEATURE_WORDS.len()], ..Default::default() }).names() {
            assert!(!flags.contains(&name.as_str()) || present.contains(&name), "{name}");
        }
    }

    #[test]
    fn cpuid_hides_apic_id_and_hardware_rng() {
        let cpu = host_cpu();
        let [_, b, c, _] = cpu.lookup(1, 0);
        assert_eq!((b >> 24, c >> 30 & 1), (0, 0));
        assert_eq!(cpu.lookup(7, 0)[1] >> 18 & 1, 0);
        assert_eq!(sanitize(0x8000_0008, 0, [u32::MAX; 4])[1] >> 4 & 1, 0, "RDPRU");
        assert_eq!(sanitize(7, 0, [u32::MAX; 4])[3] >> 24 & 1, 0, "AMX");
        assert_eq!(cpu.lookup(0x7777_7777, 0), [0; 4]);
        assert!(is_supported(&cpu, &cpu.clone()));
        let mut reduced = cpu.clone();
        for entry in reduced.entries.iter_mut().filter(|entry| entry.0 == 1) {
            entry.2[3] &= !(1 << 26);
        }
        assert!(is_supported(&reduced, &cpu) && !is_supported(&cpu, &reduced));
    }

    #[test]
    fn each_cpu_is_a_core_with_its_own_apic_id() {
        let cpu = host_cpu();
        assert_eq!(cpu.lookup_on(1, 0, 0, 1), cpu.lookup(1, 0));
        assert_eq!(cpu.lookup_on(1, 0, 2, 3)[1] >> 16, 2 << 8 | 4);
        assert_eq!(cpu.lookup_on(0xb, 1, 2, 3), [2, 3, 0x201, 2]);
    }

    #[test]
    fn only_named_models_run_on_hosts_with_more_xsave_components() {
        let host = host_cpu();
        let wider = Cpu { components: host.components | 1 << 17, ..host.clone() };
        let [v2, v3] = [CpuModel::V2, CpuModel::V3].map(|model| host.as_model(model));
        assert!(is_supported(&v2, &wider) && !is_supported(&host, &wider));
        assert!(is_supported(&v2, &v3) && !is_supported(&v3, &v2));
    }

    #[test]
    fn unpatched_cpuid_needs_a_host_that_traps_it() {
        let [with, without] = [true, false].map(|has_cpuid_faulting| Cpu { has_cpuid_faulting, ..host_cpu() });
        assert!(is_supported(&without, &with) && !is_supported(&with, &without));
        assert!(!with.as_model(CpuModel::V2).has_cpuid_faulting);
    }

    #[test]
    fn limited_cpu_runs_on_the_host_of_the_limit_and_on_its_own() {
        let host = host_cpu();
        assert_eq!(host.limited_to(&host.features()), host);
        let without_faulting = Cpu { has_cpuid_faulting: false, ..host.clone() };
        let wider = Cpu { components: host.components | 1 << 17, ..host.clone() };
        for other in [host.as_model(CpuModel::V2), without_faulting, wider] {
            let limited = host.limited_to(&other.features());
            assert!(is_supported(&limited, &host) && is_supported(&limited, &other));
        }
    }
}
