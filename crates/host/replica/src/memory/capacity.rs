//! The memory that this process can use: the host's, or less if a control group limits it, as in a container.
//!
//! Source: proc_meminfo(5); Linux, `Documentation/admin-guide/cgroup-v2.rst`.

use std::fs;
use std::path::Path;

const CGROUP_MOUNT_POINT: &str = "/sys/fs/cgroup";

/// The size of the memory, and the part that can be allocated without swapping, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MemoryCapacity {
    pub total: u64,
    pub available: u64,
}

impl MemoryCapacity {
    /// Returns the least values of the host and of this process's control groups (version 2). Returns `None` if the
    /// kernel does not report the host's.
    #[must_use]
    pub fn read() -> Option<Self> {
        let host = Self::of_host(&fs::read_to_string("/proc/meminfo").ok()?)?;
        let membership = fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
        Some(host.limited_by_groups(Path::new(CGROUP_MOUNT_POINT), &membership))
    }

    fn of_host(meminfo: &str) -> Option<Self> {
        let bytes = |name| field(meminfo, name)?.checked_mul(1024);
        Some(Self { total: bytes("MemTotal:")?, available: bytes("MemAvailable:")? })
    }

    /// Returns `None` if the group has no limit.
    fn of_group(directory: &Path) -> Option<Self> {
        let read = |name| fs::read_to_string(directory.join(name)).ok();
        let total: u64 = read("memory.max")?.trim().parse().ok()?;
        let charged: u64 = read("memory.current")?.trim().parse().ok()?;
        let statistics = read("memory.stat")?;
        let mut used = charged;
        // The kernel frees these before it kills a process. They do not include shared memory.
        for name in ["active_file", "inactive_file", "slab_reclaimable"] {
            used = used.saturating_sub(field(&statistics, name).unwrap_or(0));
        }
        Some(Self { total, available: total.saturating_sub(used) })
    }

    /// `membership` is the text of `/proc/self/cgroup`.
    fn limited_by_groups(mut self, mount_point: &Path, membership: &str) -> Self {
        let Some(own) = membership.lines().find_map(|line| line.strip_prefix("0::/")) else { return self };
        for name in Path::new(own).ancestors() {
            if let Some(group) = Self::of_group(&mount_point.join(name)) {
                self.total = self.total.min(group.total);
                self.available = self.available.min(group.available);
            }
        }
        self
    }
}

/// Returns the number after the word `name` at the start of a line.
fn field(text: &str, name: &str) -> Option<u64> {
    for line in text.lines() {
        let mut words = line.split_ascii_whitespace();
        if words.next() == Some(name) {
            return words.next()?.parse().ok();
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_needs_both_fields() {
        let found = MemoryCapacity::of_host("MemTotal:  16 kB\nMemFree: 1 kB\nMemAvailable:       12 kB\n");
        assert_eq!(found, Some(MemoryCapacity { total: 16 << 10, available: 12 << 10 }));
        assert_eq!(MemoryCapacity::of_host("MemTotal:  16 kB\n"), None);
        assert!(MemoryCapacity::read().is_some_and(|capacity| capacity.available <= capacity.total));
    }

    #[test]
    fn every_enclosing_group_limits_the_memory_and_its_cache_is_available() {
        let mount_point = tempfile::tempdir().unwrap();
        for (name, max, current) in [("", "9000", 1000), ("pod", "5000", 4900), ("pod/container", "max", 700)] {
            let group = mount_point.path().join(name);
            fs::create_dir_all(&group).unwrap();
            fs::write(group.join("memory.max"), format!("{max}\n")).unwrap();
            fs::write(group.join("memory.current"), format!("{current}\n")).unwrap();
            fs::write(group.join("memory.stat"), "file 900\nshmem 600\ninactive_file 200\nactive_file 100\n").unwrap();
        }
        let host = MemoryCapacity { total: 20_000, available: 8500 };
        let limited = |membership| host.limited_by_groups(mount_point.path(), membership);
        assert_eq!(limited("0::/pod/container\n"), MemoryCapacity { total: 5000, available: 400 });
        assert_eq!(limited("0::/\n"), MemoryCapacity { total: 9000, available: 8300 }, "in a cgroup namespace");
        assert_eq!(limited("1:memory:/pod\n"), host);
    }
}
