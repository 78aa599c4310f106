//! The names of capabilities, resource limits and kernel parameters that a specification may use.
//!
//! Source: capabilities(7), getrlimit(2); Docker's reference, `docker container run`, "Configure namespaced kernel
//! parameters".

use super::Runtime;
use std::ops::RangeInclusive;

/// In the order of their numbers.
const CAPABILITIES: &str = "CHOWN DAC_OVERRIDE DAC_READ_SEARCH FOWNER FSETID KILL SETGID SETUID SETPCAP LINUX_IMMUTABLE \
    NET_BIND_SERVICE NET_BROADCAST NET_ADMIN NET_RAW IPC_LOCK IPC_OWNER SYS_MODULE SYS_RAWIO SYS_CHROOT SYS_PTRACE \
    SYS_PACCT SYS_ADMIN SYS_BOOT SYS_NICE SYS_RESOURCE SYS_TIME SYS_TTY_CONFIG MKNOD LEASE AUDIT_WRITE AUDIT_CONTROL \
    SETFCAP MAC_OVERRIDE MAC_ADMIN SYSLOG WAKE_ALARM BLOCK_SUSPEND AUDIT_READ PERFMON BPF CHECKPOINT_RESTORE";
const ALL_CAPABILITIES: u64 = u64::MAX;

/// In the order of their numbers.
pub(super) const RESOURCES: &str =
    "cpu fsize data stack core rss nproc nofile memlock as locks sigpending msgqueue nice rtprio rttime";

const INT_MAX: u64 = i32::MAX as u64;
const DOMAIN_NAME: &str = "kernel.domainname";
/// The numeric parameters that the library OS has, each with the count and the range of its numbers.
const NUMERIC_SYSCTLS: [(&str, usize, RangeInclusive<u64>); 18] = [
    ("kernel.msgmax", 1, 0..=INT_MAX),
    ("kernel.msgmnb", 1, 0..=INT_MAX),
    ("kernel.msgmni", 1, 0..=INT_MAX),
    ("kernel.sem", 4, 0..=INT_MAX),
    ("kernel.shmall", 1, 0..=u64::MAX),
    ("kernel.shmmax", 1, 0..=u64::MAX),
    ("kernel.shmmni", 1, 0..=INT_MAX),
    ("net.core.somaxconn", 1, 0..=INT_MAX),
    ("net.ipv4.ip_local_port_range", 2, 1..=65535),
    ("net.ipv4.ip_unprivileged_port_start", 1, 0..=65535),
    ("net.ipv4.ping_group_range", 2, 0..=u32::MAX as u64 - 1),
    ("net.ipv4.tcp_keepalive_intvl", 1, 1..=32767),
    ("net.ipv4.tcp_keepalive_probes", 1, 1..=127),
    ("net.ipv4.tcp_keepalive_time", 1, 1..=32767),
    ("net.ipv6.conf.all.disable_ipv6", 1, 0..=1),
    ("net.ipv6.conf.default.disable_ipv6", 1, 0..=1),
    ("net.ipv6.conf.eth0.disable_ipv6", 1, 0..=1),
    ("net.ipv6.conf.lo.disable_ipv6", 1, 0..=1),
];

/// How a container's capabilities differ from the default, with one bit for each `CAP_*` number.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CapabilityChanges {
    pub dropped: u64,
    /// These are added after the others are dropped.
    pub added: u64,
}

/// Returns the set of capabilities with these names, or the first unknown name.
pub(super) fn capability_set(names: &[String]) -> Result<u64, &str> {
    let mut set = 0;
    for name in names {
        let upper = name.to_ascii_uppercase();
        let bare = upper.strip_prefix("CAP_").unwrap_or(&upper);
        set |= match CAPABILITIES.split(' ').position(|known| known == bare) {
            Some(number) => 1 << number,
            None if bare == "ALL" => ALL_CAPABILITIES,
            None => return Err(name),
        };
    }
    Ok(set)
}

impl Runtime {
    /// Combines `cap-add` and `cap-drop` as Docker does: a name wins over `ALL`, and otherwise `cap-add` wins. A list with an
    /// unknown name, which validation rejects, counts as empty.
    #[must_use]
    pub fn capability_changes(&self) -> CapabilityChanges {
        let dropped = capability_set(&self.cap_drop).unwrap_or(0);
        let added = capability_set(&self.cap_add).unwrap_or(0);
        let has_exceptions = added == ALL_CAPABILITIES && dropped != ALL_CAPABILITIES;
        CapabilityChanges { dropped, added: if has_exceptions { !dropped } else { added } }
    }
}

/// Returns the `RLIMIT_*` number for one of Docker's names, such as `nofile`.
#[must_use]
pub fn resource_number(name: &str) -> Option<u32> {
    (0..).zip(RESOURCES.split(' ')).find(|(_, known)| *known == name).map(|(number, _)| number)
}

/// Returns whether the library OS acts on a kernel parameter. The other valid ones only appear in `/proc/sys`.
#[must_use]
pub fn sysctl_has_effect(name: &str) -> bool {
    name == DOMAIN_NAME || NUMERIC_SYSCTLS.iter().any(|(known, ..)| *known == name)
}

/// Checks that Docker allows the parameter, and that its value is valid. The error is the cause.
pub(super) fn check_sysctl(name: &str, value: &str) -> Result<(), String> {
    let is_part =
        |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-".contains(&byte));
    let is_namespaced = sysctl_has_effect(name)
        || name == "kernel.shm_rmid_forced"
        || name.starts_with("net.")
        || name.starts_with("fs.mqueue.");
    if !is_namespaced || name.len() > 255 || !name.split('.').all(is_part) {
        return Err(format!("{name:?} is no parameter that a container can set"));
    }
    let Some((_, count, range)) = NUMERIC_SYSCTLS.iter().find(|(known, ..)| *known == name) else {
        let max_bytes = if name == DOMAIN_NAME { 64 } else { 4096 };
        let is_valid = value.len() <= max_bytes && !value.contains(['\n', '\0']);
        return if is_valid { Ok(()) } else { Err(format!("{name} is not one line of at most {max_bytes} bytes")) };
    };
    let numbers = value.split_whitespace().map(|word| word.parse().ok().filter(|number| range.contains(number)));
    match numbers.collect::<Option<Vec<u64>>>() {
        // Two numbers are a range.
        Some(numbers) if numbers.len() == *count && (*count != 2 || numbers.is_sorted()) => Ok(()),
        _ => Err(format!("{name} is {value:?}, and not {count} number(s) from {} to {}", range.start(), range.end())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capabilities_combine_as_in_docker() {
        let changes = |add: &str, drop: &str| {
            let [cap_add, cap_drop] = [add, drop].map(|names| names.split_whitespace().map(String::from).collect());
            let CapabilityChanges { dropped, added } =
                Runtime { cap_add, cap_drop, ..Runtime::default() }.capability_changes();
            (0b11 & !dropped | added) & 0b111
        };
        assert_eq!(changes("cap_dac_read_search", "CHOWN"), 0b110);
        assert_eq!(changes("CAP_CHOWN", "all"), 0b001);
        assert_eq!(changes("ALL", "DAC_OVERRIDE"), 0b101);
        assert_eq!(changes("CHOWN", "CHOWN"), 0b011);
        assert_eq!(capability_set(&["CHECKPOINT_RESTORE".into()]), Ok(1 << 40));
    }
}
