//! The bits of `cpuid` that announce features, and which of them matter to a program.
//!
//! A bit that this table does not know counts as an instruction.
//!
//! Source: Intel SDM, volume 2, `CPUID`; AMD APM, volume 3, appendix E. The names are those of `/proc/cpuinfo`.

const REGISTER_NAMES: [&str; 4] = ["EAX", "EBX", "ECX", "EDX"];
const EAX: usize = 0;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;

/// One register of one leaf.
#[derive(Clone, Copy, Debug)]
pub(super) struct FeatureWord {
    pub(super) leaf: u32,
    pub(super) subleaf: u32,
    pub(super) register: usize,
    /// The names of its bits, from bit 0 on. `-` marks a feature that only a kernel or a hypervisor can use, or that
    /// only announces speed. `?` marks a bit without a name.
    names: &'static str,
}

const fn word(leaf: u32, subleaf: u32, register: usize, names: &'static str) -> FeatureWord {
    FeatureWord { leaf, subleaf, register, names }
}

pub(super) const FEATURE_WORDS: [FeatureWord; 11] = [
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
    pub(super) fn ignored_mask(&self) -> u32 {
        let mut mask = 0;
        for (bit, name) in self.names.split(' ').enumerate() {
            mask |= u32::from(name == "-") << bit;
        }
        mask
    }

    pub(super) fn name(&self, bit: u32) -> String {
        match self.names.split(' ').nth(bit as usize) {
            None | Some("?") => {
                format!("CPUID.{:#x}.{}:{}[{bit}]", self.leaf, self.subleaf, REGISTER_NAMES[self.register])
            }
            Some(name) => name.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sandbox::sys::vectors::cpuid;

    #[test]
    fn names_agree_with_the_host_kernel() {
        let text = std::fs::read_to_string("/proc/cpuinfo").expect("read /proc/cpuinfo");
        let flags = text.lines().find(|line| line.starts_with("flags")).expect("find the flags");
        let flags = Vec::from_iter(flags.split(' '));
        let mut present = Vec::new();
        for word in FEATURE_WORDS {
            assert!(word.names.split(' ').count() <= 32, "{word:?}");
            let bits = cpuid(word.leaf, word.subleaf)[word.register];
            present.extend((0..u32::BITS).filter(|bit| bits >> bit & 1 != 0).map(|bit| word.name(bit)));
        }
        for name in FEATURE_WORDS.iter().flat_map(|word| word.names.split(' ')) {
            assert!(!flags.contains(&name) || present.iter().any(|found| found == name), "{name}");
        }
    }
}
