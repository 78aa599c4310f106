//! How much memory this host has got to give: Linux promises more than it has, and ends whoever asks for it.

use pollux_codec::message::Hello;

/// Bytes of a snapshot besides RAM, at most: harts, devices and what they have begun.
const DEVICES_BYTES_MAX: u64 = 256 << 20;
/// What a host must have left, or a 32nd of what it has, if that is more.
const LEFT_BYTES_MIN: u64 = 64 << 20;

/// Bytes that may be used without anything being pushed out, if the host says.
#[must_use]
pub(crate) fn available() -> Option<u64> {
    let text = std::fs::read_to_string("/proc/meminfo").ok()?;
    find(&text, "MemAvailable:")
}

/// Whether so little is left that nothing may be kept that is not needed: Linux would soon end a process, perhaps this one.
pub(crate) fn is_short() -> bool {
    std::fs::read_to_string("/proc/meminfo").is_ok_and(|text| leaves_too_little(&text))
}

fn leaves_too_little(meminfo: &str) -> bool {
    let least = find(meminfo, "MemTotal:").map_or(0, |total| (total / 32).max(LEFT_BYTES_MIN));
    find(meminfo, "MemAvailable:").is_some_and(|available| available < least)
}

fn find(meminfo: &str, name: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix(name))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// Most bytes that a snapshot of a machine with so much RAM has.
pub(crate) fn snapshot_bytes_max(ram_bytes: u64) -> u64 {
    // A page of RAM, and its number before it; and what a reset finds, which fits into RAM.
    let ram = (ram_bytes / 4096).saturating_mul(4096 + 4);
    ram.saturating_add(ram_bytes).saturating_add(DEVICES_BYTES_MAX)
}

/// Whether the snapshot that a peer announces may be one of the machine that it announces, and finds room here as the
/// machine that it becomes. `runs`: it announces the most that it may have, for it is to be taken while the VM runs.
/// `available`: bytes that this host has got to give, if it says.
pub(crate) fn check_snapshot(hello: &Hello, runs: bool, available: Option<u64>) -> Result<(), String> {
    let (bytes, most) = (hello.snapshot_bytes, snapshot_bytes_max(hello.ram_bytes));
    if bytes > most {
        let ram = hello.ram_bytes;
        return Err(format!(
            "a snapshot of {bytes} bytes is more than a machine with {ram} bytes of RAM has: {most} at most"
        ));
    }
    let bytes = if runs { hello.ram_bytes } else { bytes };
    match available {
        Some(available) if bytes > available => Err(format!(
            "the snapshot has {bytes} bytes and becomes a machine of that size; this host has {available} bytes to give"
        )),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_the_host_says_is_understood() {
        let said = |text| find(text, "MemAvailable:");
        assert_eq!(said("MemTotal:  16 kB\nMemAvailable:       12 kB\n"), Some(12 * 1024));
        assert_eq!(said("MemTotal:  16 kB\n"), None);
        assert!(available().is_none_or(|bytes| bytes > 0));
    }

    #[test]
    fn a_host_is_short_of_memory_before_it_has_none() {
        let short = |total: u64, available: u64| {
            leaves_too_little(&format!("MemTotal: {total} kB\nMemFree: 1 kB\nMemAvailable: {available} kB\n"))
        };
        assert!(short(1 << 20, 65_535) && !short(1 << 20, 65_536));
        assert!(short(64 << 20, (2 << 20) - 1) && !short(64 << 20, 2 << 20));
        assert!(!leaves_too_little(""), "a host that says nothing");
    }
}
