//! The properties of this host that placement needs.

use crate::host::config::Config;
use pollux_cluster::{HostReport, SUPPORTED_VERSIONS};
use pollux_native::runner::RunnerStore;
use pollux_vmm::MemoryCapacity;

/// The memory that is not offered to workloads by default, in percent.
const MEMORY_RESERVED_PERCENT: u64 = 10;
/// The flags in /proc/cpuinfo that programs commonly select code by.
const CPU_FLAGS: &str = "abm adx aes amx_tile avx avx2 avx512_vbmi avx512_vnni avx512bw avx512cd avx512dq avx512f avx512vl \
    avx_vnni bmi1 bmi2 erms f16c fma fsrm gfni movbe pclmulqdq popcnt sha_ni sse4_1 sse4_2 ssse3 vaes vpclmulqdq xsavec";

/// Returns the parts of the report that do not change while the daemon runs.
pub(crate) fn host_facts(config: &Config) -> HostReport {
    let total_bytes = MemoryCapacity::read().map_or(0, |memory| memory.total);
    HostReport {
        software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
        current_runner: RunnerStore::get().current().ok().map(|runner| runner.id().to_string()),
        versions: SUPPORTED_VERSIONS,
        memory_bytes: config.memory_bytes.unwrap_or(total_bytes / 100 * (100 - MEMORY_RESERVED_PERCENT)),
        cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
        cpu_features: cpu_features(),
        has_kvm: pollux_vmm::machine::check_kvm().is_ok(),
        ..HostReport::default()
    }
}

/// Returns the CPU's vendor, and then its flags.
fn cpu_features() -> Vec<String> {
    let text = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let field = |name: &str| {
        text.lines().find_map(|line| Some(line.strip_prefix(name)?.split_once(':')?.1.trim())).unwrap_or_default()
    };
    let flags = CPU_FLAGS.split(' ').filter(|flag| field("flags").split(' ').any(|present| present == *flag));
    [field("vendor_id")].into_iter().chain(flags).map(Into::into).collect()
}
