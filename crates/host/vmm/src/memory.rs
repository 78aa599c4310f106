//! Checks of the host's available memory. Linux overcommits, so an allocation succeeds and the OOM killer
//! strikes later.

use pollux_api::spec::MachineKind;
use pollux_codec::message::{Hello, machine_name};

/// Upper bound for the non-RAM part of a snapshot: harts, devices and their pending requests.
const MAX_DEVICE_STATE_BYTES: u64 = 256 << 20;
/// Upper bound for the root image in the snapshot of a native workload.
const MAX_ROOT_BYTES: u64 = 16 << 30;
/// The host's reserve is this value or 1/32 of its memory, whichever is larger.
const MIN_AVAILABLE_BYTES: u64 = 64 << 20;

/// Returns `MemAvailable` in bytes, if the kernel reports it.
#[must_use]
pub(crate) fn available() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    parse_field(&text, "MemAvailable:")
}

/// Returns whether available memory is below the reserve. Optional data must then be released, before the OOM
/// killer runs.
pub(crate) fn is_low() -> bool {
    std::fs::read_to_string("/proc/meminfo").is_ok_and(|text| is_below_reserve(&text))
}

fn is_below_reserve(meminfo: &str) -> bool {
    let reserve = parse_field(meminfo, "MemTotal:").map_or(0, |total| (total / 32).max(MIN_AVAILABLE_BYTES));
    parse_field(meminfo, "MemAvailable:").is_some_and(|available| available < reserve)
}

fn parse_field(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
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
    fn parses_meminfo() {
        let parse = |text| parse_field(text, "MemAvailable:");
        assert_eq!(parse("MemTotal:  16 kB\nMemAvailable:       12 kB\n"), Some(12 * 1024));
        assert_eq!(parse("MemTotal:  16 kB\n"), None);
        assert!(available().is_none_or(|bytes| bytes > 0));
    }

    #[test]
    fn low_memory_threshold_keeps_reserve() {
        let is_low_with = |total: u64, available: u64| {
            is_below_reserve(&format!("MemTotal: {total} kB\nMemFree: 1 kB\nMemAvailable: {available} kB\n"))
        };
        assert!(is_low_with(1 << 20, 65_535) && !is_low_with(1 << 20, 65_536));
        assert!(is_low_with(64 << 20, (2 << 20) - 1) && !is_low_with(64 << 20, 2 << 20));
        assert!(!is_below_reserve(""), "missing fields must not count as low memory");
    }
}
