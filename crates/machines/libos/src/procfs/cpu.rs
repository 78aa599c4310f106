//! The text of `/proc/cpuinfo`, and the CPU's caches in `/sys`. Start scripts search the flags to choose a build or to
//! refuse a CPU.
//!
//! Source: proc_cpuinfo(5); Intel SDM, volume 2, `CPUID`; Linux, `Documentation/ABI/testing/sysfs-devices-system-cpu`.

use crate::fs::proc::SystemFile::{self, Number, OfDevice, Text};
use crate::kernel::Libos;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use zerocopy::IntoBytes;

const EXTENDED: u32 = 0x8000_0000;
/// The leaves that list the caches on Intel's and on AMD's CPUs, in the same format.
const CACHE_LEAVES: [u32; 2] = [4, EXTENDED + 0x1d];
const MAX_CACHES: u32 = 8;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;

/// Leaf, register, and Linux's names for its bits from bit 0 on. A dash marks a bit that is not shown.
const FLAGS: [(u32, usize, &str); 6] = [
    (
        1,
        EDX,
        "fpu vme de pse tsc msr pae mce cx8 apic - sep mtrr pge mca cmov pat pse36 - clflush - - - mmx fxsr sse sse2",
    ),
    (EXTENDED + 1, EDX, "- - - - - - - - - - - syscall - - - - - - - - nx - - - - - - rdtscp - lm"),
    (
        1,
        ECX,
        "pni pclmulqdq - - - - - - - ssse3 - - fma cx16 - - - - - sse4_1 sse4_2 - movbe popcnt - aes xsave - avx f16c",
    ),
    (EXTENDED + 1, ECX, "lahf_lm - - - - abm sse4a - 3dnowprefetch"),
    (
        7,
        EBX,
        "- - - bmi1 - avx2 - - bmi2 erms - - - - - - avx512f avx512dq - adx - avx512ifma - clflushopt clwb - - - \
         avx512cd sha_ni avx512bw avx512vl",
    ),
    (7, ECX, "- avx512vbmi - - - - avx512_vbmi2 - gfni vaes vpclmulqdq avx512_vnni avx512_bitalg - avx512_vpopcntdq"),
];

/// Returns the files of a cache from its `cpuid` registers, or `None` at the end of the list.
fn cache_files([a, b, c, _]: [u32; 4]) -> Option<[(&'static str, SystemFile); 10]> {
    let kind = match a & 0x1f {
        1 => "Data",
        2 => "Instruction",
        3 => "Unified",
        _ => return None,
    };
    let [line_bytes, partitions, ways, sets] =
        [b & 0xfff, b >> 12 & 0x3ff, b >> 22, c].map(|field| u64::from(field) + 1);
    let kib = (line_bytes * partitions * ways).saturating_mul(sets) / 1024;
    Some([
        ("coherency_line_size", Number(line_bytes)),
        ("id", Number(0)),
        ("level", Number((a >> 5 & 7).into())),
        ("number_of_sets", Number(sets)),
        ("physical_line_partition", Number(partitions)),
        ("shared_cpu_list", Number(0)),
        ("shared_cpu_map", Number(1)),
        ("size", OfDevice(|_, kib| format!("{kib}K"), kib as usize)),
        ("type", Text(kind)),
        ("ways_of_associativity", Number(ways)),
    ])
}

impl Libos {
    /// Sets what `/proc` and `/sys` show of the CPU. Call it before [`Libos::start`]. `cpuid` returns `eax`, `ebx`,
    /// `ecx` and `edx` of the guest's CPU for a leaf and a subleaf.
    pub fn describe_cpu(&mut self, cpuid: impl Fn(u32, u32) -> [u32; 4]) {
        self.set_cpu_info(|leaf| cpuid(leaf, 0));
        let Some(leaf) = CACHE_LEAVES.into_iter().find(|&leaf| cache_files(cpuid(leaf, 0)).is_some()) else { return };
        for index in 0..MAX_CACHES {
            let Some(files) = cache_files(cpuid(leaf, index)) else { break };
            let directory = format!("/sys/devices/system/cpu/cpu0/cache/index{index}");
            self.add_system_files(&files.map(|(name, file)| (format!("{directory}/{name}"), file)));
        }
    }

    fn set_cpu_info(&mut self, cpuid: impl Fn(u32) -> [u32; 4]) {
        let text = |words: &[u32]| String::from(String::from_utf8_lossy(words.as_bytes()).trim_matches(['\0', ' ']));
        let [level, b, c, d] = cpuid(0);
        let [signature, ..] = cpuid(1);
        let vendor = text(&[b, d, c]);
        let name = text([2, 3, 4].map(|leaf| cpuid(EXTENDED + leaf)).as_flattened());
        let field = |shift: u32, bits: u32| signature >> shift & ((1 << bits) - 1);
        let family = field(8, 4) + field(20, 8);
        let model = field(16, 4) << 4 | field(4, 4);
        let stepping = field(0, 4);
        let present = FLAGS.iter().flat_map(|&(leaf, register, names)| {
            let bits = cpuid(leaf)[register];
            names.split(' ').enumerate().filter(move |(bit, name)| bits >> bit & 1 != 0 && *name != "-")
        });
        let flags = present.map(|(_, name)| name).collect::<Vec<_>>().join(" ");
        // `rdtsc` counts nanoseconds.
        self.cpu_info = format!(
            "processor\t: 0\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: {model}\nmodel name\t: {name}\n\
             stepping\t: {stepping}\ncpu MHz\t\t: 1000.000\nphysical id\t: 0\nsiblings\t: 1\ncore id\t\t: 0\n\
             cpu cores\t: 1\napicid\t\t: 0\ninitial apicid\t: 0\nfpu\t\t: yes\nfpu_exception\t: yes\n\
             cpuid level\t: {level}\nwp\t\t: yes\nflags\t\t: {flags}\nbogomips\t: 2000.00\nclflush size\t: 64\n\
             cache_alignment\t: 64\n\n"
        );
    }
}
