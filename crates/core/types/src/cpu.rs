//! The features of an x86-64 CPU that a program can observe, and their comparison. Placement, the start of a replica and
//! `pollux doctor` all use [`CpuFeatures::differences`].
//!
//! A bit that this table does not know counts as an instruction.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E. The names are those of `/proc/cpuinfo`.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

/// The features of x86-64-v2 that the first x86-64 CPUs lack (System V ABI for AMD64, 3.1.1).
const LEVEL_2: [&str; 7] = ["pni", "ssse3", "cx16", "sse4_1", "sse4_2", "popcnt", "lahf_lm"];
const REGISTER_NAMES: [&str; 4] = ["EAX", "EBX", "ECX", "EDX"];
const EAX: usize = 0;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;

/// One register of one leaf.
#[derive(Clone, Copy, Debug)]
pub struct FeatureWord {
    pub leaf: u32,
    pub subleaf: u32,
    /// From 0 for EAX to 3 for EDX.
    pub register: usize,
    /// The names of its bits, from bit 0 on. `-` marks a feature that only a kernel or a hypervisor can use, or that
    /// only announces speed. `?` marks a bit without a name.
    names: &'static str,
}

const fn word(leaf: u32, subleaf: u32, register: usize, names: &'static str) -> FeatureWord {
    FeatureWord { leaf, subleaf, register, names }
}

/// The registers that announce features. Records refer to them by position, so add new ones at the end.
pub const FEATURE_WORDS: [FeatureWord; 11] = [
    word(
        1,
        0,
        ECX,
        "pni pclmulqdq - - - - - - - ssse3 - - fma cx16 - - ? - - sse4_1 sse4_2 - movbe popcnt - aes xsave osxsave \
         avx f16c rdrand -",
    ),
    word(1, 0, EDX, "fpu - - - tsc - - - cx8 - ? - - - - cmov - - - clflush ? - - mmx fxsr sse sse2 - - - ? -"),
    word(
        7,
        0,
        EBX,
        "fsgsbase - - bmi1 hle avx2 fdp_excptn_only - bmi2 - - rtm - zero_fcs_fds mpx - avx512f avx512dq rdseed \
         adx - avx512ifma ? clflushopt clwb - avx512pf avx512er avx512cd sha_ni avx512bw avx512vl",
    ),
    word(
        7,
        0,
        ECX,
        "prefetchwt1 avx512vbmi umip pku ospke waitpkg avx512_vbmi2 shstk gfni vaes vpclmulqdq avx512_vnni \
         avx512_bitalg - avx512_vpopcntdq ? - - - - - - rdpid keylocker - cldemote ? movdiri movdir64b - - -",
    ),
    word(
        7,
        0,
        EDX,
        "? - avx512_4vnniw avx512_4fmaps - - ? ? avx512_vp2intersect - - - ? - serialize - tsxldtrk ? - - - ? \
         amx_bf16 avx512_fp16 amx_tile amx_int8 - - - - - -",
    ),
    word(
        7,
        1,
        EAX,
        "sha512 sm3 sm4 rao_int avx_vnni avx512_bf16 - cmpccxadd - ? - - - ? ? ? ? - - - ? - - avx_ifma ? ? - -",
    ),
    word(
        7,
        1,
        EDX,
        "? ? ? ? avx_vnni_int8 avx_ne_convert ? ? - ? avx_vnni_int16 ? ? ? prefetchiti ? ? - - avx10 ? apx_f",
    ),
    word(0xd, 1, EAX, "xsaveopt xsavec"),
    word(
        0x8000_0001,
        0,
        ECX,
        "lahf_lm - - - - abm sse4a misalignsse 3dnowprefetch - - xop - - ? lwp fma4 - ? - ? tbm - - - ? - - - \
         mwaitx -",
    ),
    word(
        0x8000_0001,
        0,
        EDX,
        "fpu - - - tsc - - - cx8 - ? syscall - - - cmov - - ? - nx ? mmxext mmx fxsr - - rdtscp ? lm 3dnowext \
         3dnow",
    ),
    word(0x8000_0008, 0, EBX, "clzero - - - rdpru - - - mcommit - - - - - - - - - - - - - - - - - - - - - - -"),
];

impl FeatureWord {
    /// Returns the bits that no program can observe except through `cpuid`, which always returns the machine's table.
    #[must_use]
    pub fn ignored_mask(&self) -> u32 {
        let mut mask = 0;
        for (bit, name) in self.names.split(' ').enumerate() {
            mask |= u32::from(name == "-") << bit;
        }
        mask
    }

    /// Returns the name of `bit` in `/proc/cpuinfo`, or else its position.
    #[must_use]
    pub fn name(&self, bit: u32) -> String {
        match self.names.split(' ').nth(bit as usize) {
            None | Some("?") => {
                format!("CPUID.{:#x}.{}:{}[{bit}]", self.leaf, self.subleaf, REGISTER_NAMES[self.register])
            }
            Some(name) => name.into(),
        }
    }
}

/// What a host offers to programs, or what the programs of a native workload may use.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CpuFeatures {
    /// As in `cpuid` leaf 0, such as `GenuineIntel`.
    pub vendor: String,
    /// The bits of each of [`FEATURE_WORDS`], without the ignored ones. A missing word is zero.
    pub words: Vec<u32>,
    /// The state components that `xgetbv` returns.
    pub xsave_components: u64,
    /// Whether leaf 0xd describes the `xsave` area. A program then sizes its areas for exactly these components.
    pub shows_xsave_layout: bool,
    /// Whether `cpuid` can be made to fault, so that the programs' code may hold it unpatched.
    pub has_cpuid_faulting: bool,
}

impl CpuFeatures {
    /// Returns the bits of the register at `index` of [`FEATURE_WORDS`].
    #[must_use]
    pub fn word(&self, index: usize) -> u32 {
        self.words.get(index).copied().unwrap_or(0)
    }

    /// Returns the names of the features, in the order of [`FEATURE_WORDS`].
    #[must_use]
    pub fn names(&self) -> Vec<String> {
        let mut names = Vec::new();
        for (index, word) in FEATURE_WORDS.iter().enumerate() {
            for bit in (0..u32::BITS).filter(|bit| self.word(index) >> bit & 1 != 0) {
                names.push(word.name(bit));
            }
        }
        names
    }

    /// Returns what `host` lacks to run a workload with these features. It is empty if `host` can run it.
    #[must_use]
    pub fn differences(&self, host: &Self) -> Vec<String> {
        // The results of some instructions (`rcpps`) depend on the vendor.
        if self.vendor != host.vendor {
            return Vec::from([format!("the vendor {}", self.vendor)]);
        }
        let words = (0..FEATURE_WORDS.len()).map(|index| self.word(index) & !host.word(index)).collect();
        let mut differences = Self { words, ..Self::default() }.names();
        if self.has_cpuid_faulting && !host.has_cpuid_faulting {
            differences.push("cpuid_fault".into());
        }
        // `xsave` writes the host's components, whatever the program has been told.
        let [own, available] = [self.xsave_components, host.xsave_components];
        if own & !available != 0 || (self.shows_xsave_layout && own != available) {
            differences.push(format!("the XSAVE components {own:#x} (it has {available:#x})"));
        }
        differences
    }

    /// Returns the most features with which a workload runs on both CPUs, which must have one vendor.
    #[must_use]
    pub fn common_with(&self, other: &Self) -> Self {
        assert_eq!(self.vendor, other.vendor);
        let has_same_layout = other.shows_xsave_layout && self.xsave_components == other.xsave_components;
        Self {
            vendor: self.vendor.clone(),
            words: (0..FEATURE_WORDS.len()).map(|index| self.word(index) & other.word(index)).collect(),
            xsave_components: self.xsave_components & other.xsave_components,
            shows_xsave_layout: self.shows_xsave_layout && has_same_layout,
            has_cpuid_faulting: self.has_cpuid_faulting && other.has_cpuid_faulting,
        }
    }

    /// Returns the features of x86-64-v2 that this CPU lacks. A host needs all of them to run native workloads.
    #[must_use]
    pub fn missing_for_level_2(&self) -> Vec<String> {
        let present = self.names();
        let mut missing = Vec::from(LEVEL_2.map(String::from));
        missing.retain(|name| !present.contains(name));
        missing
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AES: u32 = 1 << 25;
    const AVX: u32 = 1 << 28;

    fn cpu(first_word: u32, xsave_components: u64, has_cpuid_faulting: bool) -> CpuFeatures {
        let words = Vec::from([first_word]);
        let vendor = "GenuineIntel".into();
        CpuFeatures { vendor, words, xsave_components, shows_xsave_layout: xsave_components > 3, has_cpuid_faulting }
    }

    #[test]
    fn every_difference_is_named() {
        let differences = cpu(AES | AVX, 7, true).differences(&cpu(0, 3, false));
        assert_eq!(differences, ["aes", "avx", "cpuid_fault", "the XSAVE components 0x7 (it has 0x3)"]);
        let other_vendor = CpuFeatures { vendor: "AuthenticAMD".into(), ..cpu(AES, 3, false) };
        assert_eq!(cpu(AES, 3, false).differences(&other_vendor), ["the vendor GenuineIntel"]);
        assert_eq!(cpu(u32::MAX, 3, false).missing_for_level_2(), ["lahf_lm"]);
    }

    #[test]
    fn common_features_run_on_both_cpus_and_lose_nothing_between_equal_ones() {
        let cpus = [cpu(AES, 3, true), cpu(AVX, 7, false), cpu(AES | AVX, 7, true), cpu(AES | AVX, 0xe7, true)];
        for first in &cpus {
            assert_eq!(first.differences(&first.common_with(first)), [""; 0]);
            for second in &cpus {
                let common = first.common_with(second);
                assert_eq!([common.differences(first), common.differences(second)], [[""; 0]; 2]);
            }
        }
    }
}
