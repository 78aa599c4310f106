//! Checks of the host's available memory. Linux overcommits, so an allocation succeeds and the OOM killer
//! strikes later.

mod capacity;

pub use capacity::MemoryCapacity;

use pollux_api::spec::MachineKind;
use pollux_codec::message::{Hello, machine_name};

/// Upper bound for the non-RAM part of a snapshot: harts, devices and their pending requests.
const MAX_DEVICE_STATE_BYTES: u64 = 256 << 20;
/// Upper bound for the root image in the snapshot of a native workload.
const MAX_ROOT_BYTES: u64 = 16 << 30;
/// The host's reserve is this value or 1/32 of its memory, whichever is larger.
const MIN_AVAILABLE_BYTES: u64 = 64 << 20;

/// Returns the available memory in bytes, if the kernel reports it.
#[must_use]
pub(crate) fn available() -> Option<u64> {
    MemoryCapacity::read().map(|memory| memory.available)
}

/// Returns whether available memory is below the reserve. Optional data must then be released, before the OOM
/// killer runs.
pub(crate) fn is_low() -> bool {
    MemoryCapacity::read().is_some_and(is_below_reserve)
}

fn is_below_reserve(memory: MemoryCapacity) -> bool {
    memory.available < (memory.total / 32).max(MIN_AVAILABLE_BYTES)
}

/// Returns the maximum snapshot size for a machine with `ram_bytes` of RAM.
pub(crate) fn max_snapshot_bytes(hello: &Hello) -> u64 {
    let ram_bytes = hello.ram_bytes;
    if hello.machine == machine_name(&MachineKind::Native.to_string()) {
        // Files, the page cache and connections come on top of the programs' memory, as does each volume's metadata.
        let metadata = hello.disks.iter().map(|disk| disk.bytes / 8);
        return metadata.chain([ram_bytes.saturating_mul(6)]).fold(MAX_ROOT_BYTES, u64::saturating_add);
    }
    // Each RAM page has a 4-byte page number. The boot image adds at most `ram_bytes`.
    let ram = (ram_bytes / 4096).saturating_mul(4096 + 4);
    ram.saturating_add(ram_bytes).saturating_add(MAX_DEVICE_STATE_BYTES)
}

/// Checks that the snapshot announced in `hello` is plausible for its machine and fits into `available`
/// bytes, if that is known.
///
/// With `is_running`, the announced size is only an upper bound, so the machine's RAM size must fit instead.
pub(crate) fn check_snapshot(hello: &Hello, is_running: bool, available: Option<u64>) -> Result<(), String> {
    let bytes = hello.snapshot_bytes;
    let max_bytes = max_snapshot_bytes(hello);
    if bytes > max_bytes {
        let ram = hello.ram_bytes;
        return Err(format!(
            "snapshot of {bytes} bytes is too large for a machine with {ram} bytes of RAM (limit: \
             {max_bytes})"
        ));
    }
    let bytes = if is_running { hello.ram_bytes } else { bytes };
    match available {
        Some(available) if bytes > available => {
            Err(format!("the snapshot needs {bytes} bytes of memory, but this host has only {available} available"))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn low_memory_threshold_keeps_reserve() {
        let is_low_with = |total, available| is_below_reserve(MemoryCapacity { total, available });
        assert!(is_low_with(1 << 30, (64 << 20) - 1) && !is_low_with(1 << 30, 64 << 20));
        assert!(is_low_with(64 << 30, (2 << 30) - 1) && !is_low_with(64 << 30, 2 << 30));
    }
}
