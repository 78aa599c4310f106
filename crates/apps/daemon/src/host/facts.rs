//! The properties of this host that placement needs.

use crate::host::config::Config;
use pollux_cluster::{HostReport, SUPPORTED_VERSIONS};
use pollux_native::runner::RunnerStore;
use pollux_replica::MemoryCapacity;

/// The memory that is not offered to workloads by default, in percent.
const MEMORY_RESERVED_PERCENT: u64 = 10;

/// Returns the parts of the report that do not change while the daemon runs.
pub(crate) fn host_facts(config: &Config) -> HostReport {
    let total_bytes = MemoryCapacity::read().map_or(0, |memory| memory.total);
    HostReport {
        software: format!("pollux {}", env!("CARGO_PKG_VERSION")),
        current_runner: RunnerStore::get().current().ok().map(|runner| runner.id().to_string()),
        versions: SUPPORTED_VERSIONS,
        memory_bytes: config.memory_bytes.unwrap_or(total_bytes / 100 * (100 - MEMORY_RESERVED_PERCENT)),
        cpus: std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
        #[cfg(target_arch = "x86_64")]
        cpu: Some(pollux_worker::host_cpu_features()),
        #[cfg(not(target_arch = "x86_64"))]
        cpu: None,
        gateway: config.network.gateway.map(|gateway| gateway.ip),
        publish_address: config.network.publish_address,
        has_kvm: pollux_replica::machine::check_kvm().is_ok(),
        ..HostReport::default()
    }
}
