//! The text of `/proc/cpuinfo`, and the CPUs' topology and caches in `/sys`. Start scripts search the flags to choose a
//! build or to refuse a CPU. Each CPU is a core of one package, with caches of its own.
//!
//! Source: proc_cpuinfo(5); Intel SDM, volume 2, `CPUID`; Linux, `Documentation/ABI/testing/sysfs-devices-system-cpu`.

use crate::cpu_mask::format_list;
use crate::procfs::system::SystemFile::{self, Generated, Link, Number, OfDevice, Text};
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

pub(super) const ALL_AS_LIST: SystemFile = Generated(|os| format_list(os.tasks.cpus().all()));
pub(super) const ALL_AS_MASK: SystemFile = Generated(|os| format!("{:x}", os.tasks.cpus().all()));

fn mask_of(cpu: u32) -> SystemFile {
    OfDevice(|_, cpu| format!("{:x}", 1u64 << cpu), cpu as usize)
}

/// Returns the files in the directory of a CPU, by path.
pub(super) fn topology_files(cpu: u32) -> impl Iterator<Item = (String, SystemFile)> {
    let files = [
        ("node0", Link("../../node/node0")),
        ("subsystem", Link("../../cpu")),
        ("topology/core_cpus", mask_of(cpu)),
        ("topology/core_cpus_list", Number(cpu.into())),
        ("topology/core_id", Number(cpu.into())),
        ("topology/core_siblings", ALL_AS_MASK),
        ("topology/core_siblings_list", ALL_AS_LIST),
        ("topology/die_cpus", ALL_AS_MASK),
        ("topology/die_cpus_list", ALL_AS_LIST),
        ("topology/die_id", Number(0)),
        ("topology/package_cpus", ALL_AS_MASK),
        ("topology/package_cpus_list", ALL_AS_LIST),
        ("topology/physical_package_id", Number(0)),
        ("topology/thread_siblings", mask_of(cpu)),
        ("topology/thread_siblings_list", Number(cpu.into())),
    ];
    files.into_iter().map(move |(name, file)| (format!("/sys/devices/system/cpu/cpu{cpu}/{name}"), file))
}

/// Returns the files of a cache from its `cpuid` registers, or `None` at the end of the list.
fn cache_files(cpu: u32, [a, b, c, _]: [u32; 4]) -> Option<[(&'static str, SystemFile); 10]> {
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
        ("id", Number(cpu.into())),
        ("level", Number((a >> 5 & 7).into())),
        ("number_of_sets", Number(sets)),
        ("physical_line_partition", Number(partitions)),
        ("shared_cpu_list", Number(cpu.into())),
        ("shared_cpu_map", mask_of(cpu)),
        ("size", OfDevice(|_, kib| format!("{kib}K"), kib as usize)),
        ("type", Text(kind)),
        ("ways_of_associativity", Number(ways)),
    ])
}

/// Returns the files of the caches of all CPUs, by path. `cpuid` is as for [`crate::Libos::describe_cpu`].
pub(crate) fn all_cache_files(cpus: u32, cpuid: impl Fn(u32, u32) -> [u32; 4]) -> Vec<(String, SystemFile)> {
    let mut all = Vec::new();
    let Some(leaf) = CACHE_LEAVES.into_iter().find(|&leaf| cache_files(0, cpuid(leaf, 0)).is_some()) else {
        return all;
    };
    for cpu in 0..cpus {
        for index in 0..MAX_CACHES {
            let Some(files) = cache_files(cpu, cpuid(leaf, index)) else { break };
            let directory = format!("/sys/devices/system/cpu/cpu{cpu}/cache/index{index}");
            all.extend(files.map(|(name, file)| (format!("{directory}/{name}"), file)));
        }
    }
    all
}

/// Returns the text of `/proc/cpuinfo`.
pub(crate) fn cpu_info(cpus: u32, cpuid: impl Fn(u32) -> [u32; 4]) -> String {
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
    let describe = |cpu: u32| {
        format!(
            "processor\t: {cpu}\nvendor_id\t: {vendor}\ncpu family\t: {family}\nmodel\t\t: {model}\n\
             model name\t: {name}\nstepping\t: {stepping}\ncpu MHz\t\t: 1000.000\nphysical id\t: 0\n\
             siblings\t: {cpus}\ncore id\t\t: {cpu}\ncpu cores\t: {cpus}\napicid\t\t: {cpu}\n\
             initial apicid\t: {cpu}\nfpu\t\t: yes\nfpu_exception\t: yes\ncpuid level\t: {level}\nwp\t\t: yes\n\
             flags\t\t: {flags}\nbogomips\t: 2000.00\nclflush size\t: 64\ncache_alignment\t: 64\n\n"
        )
    };
    (0..cpus).map(describe).collect()
}
