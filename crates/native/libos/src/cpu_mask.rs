//! Sets of CPUs.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

/// A set of CPUs, with a bit for each.
pub(crate) type CpuMask = u64;

/// Formats a set of CPUs as a list such as `0-3,7`. See cpuset(7).
pub(crate) fn format_list(mut mask: CpuMask) -> String {
    let mut parts = Vec::new();
    while mask != 0 {
        let first = mask.trailing_zeros();
        let last = first + (mask >> first).trailing_ones() - 1;
        parts.push(if first == last { format!("{first}") } else { format!("{first}-{last}") });
        mask &= !(CpuMask::MAX >> (CpuMask::BITS - 1 - last));
    }
    parts.join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_has_ranges_and_single_cpus() {
        assert_eq!([0, 1, 0b11, 0b1000_1111, 0b1010].map(format_list), ["", "0", "0-1", "0-3,7", "1,3"]);
    }
}
