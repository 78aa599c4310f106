//! Compares two state digests (hashes of a machine's CPUs, devices and memory) and identifies the first difference.

use pollux_machine::Difference;
use pollux_types::Digest;

/// Returns the first difference between `local` and `remote`, or `None` if they match.
#[must_use]
pub fn compare(local: &Digest, remote: &Digest) -> Option<Difference> {
    if local.harts.len() != remote.harts.len() || local.devices.len() != remote.devices.len() {
        return Some(Difference::Topology {
            harts: [local.harts.len(), remote.harts.len()],
            devices: [local.devices.len(), remote.devices.len()],
        });
    }
    if local.ram != remote.ram {
        return Some(memory_difference(local, remote));
    }
    if let Some(hart) = (0..local.harts.len()).find(|&i| local.harts[i] != remote.harts[i]) {
        return Some(Difference::Hart(hart));
    }
    (0..local.devices.len()).find(|&i| local.devices[i] != remote.devices[i]).map(Difference::Device)
}

fn memory_difference(local: &Digest, remote: &Digest) -> Difference {
    let mut pages = alloc::collections::BTreeMap::new();
    for page in &local.changed {
        pages.insert(page.page, (Some(page.hash), None));
    }
    for page in &remote.changed {
        pages.entry(page.page).or_insert((None, None)).1 = Some(page.hash);
    }
    match pages.into_iter().find(|(_, (local_hash, remote_hash))| local_hash != remote_hash) {
        Some((page, (local, remote))) => Difference::Page { page, local, remote },
        None => Difference::Memory { local: local.ram, remote: remote.ram },
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::ToString;
    use alloc::vec;
    use pollux_types::PageHash;

    #[test]
    fn first_differing_page_is_reported() {
        let page = |page, hash| PageHash { page, hash };
        let local = Digest { ram: 1, changed: vec![page(0x80001, 7), page(0x80005, 8)], ..Digest::default() };
        let remote = Digest { ram: 2, changed: vec![page(0x80001, 7), page(0x80005, 9)], ..Digest::default() };
        let difference = compare(&local, &remote).expect("the digests differ");
        assert_eq!(difference, Difference::Page { page: 0x80005, local: Some(8), remote: Some(9) });
        let difference = difference.to_string();
        assert!(difference.contains("page 0x80005"), "{difference}");
        assert!(difference.contains("0x80005000"), "{difference}");
    }

    #[test]
    fn page_changed_on_one_side_is_reported() {
        let local = Digest { ram: 1, changed: vec![PageHash { page: 9, hash: 1 }], ..Digest::default() };
        let remote = Digest { ram: 2, ..Digest::default() };
        let difference = compare(&local, &remote).expect("the digests differ");
        assert_eq!(difference, Difference::Page { page: 9, local: Some(1), remote: None });
        assert!(difference.to_string().contains("unchanged remotely"));
    }

    #[test]
    fn differing_hart_is_reported() {
        let local = Digest { harts: vec![1, 2], ..Digest::default() };
        assert_eq!(compare(&local, &local), None);
        let remote = Digest { harts: vec![1, 3], ..Digest::default() };
        let difference = compare(&local, &remote).expect("the digests differ");
        assert_eq!(difference, Difference::Hart(1));
        assert!(difference.to_string().contains("hart 1"));
    }

    #[test]
    fn device_topology_and_memory_differences_are_reported() {
        let local = Digest { harts: vec![1], devices: vec![5, 6], ..Digest::default() };
        let remote = Digest { devices: vec![5, 7], ..local.clone() };
        assert_eq!(compare(&local, &remote), Some(Difference::Device(1)));
        let remote = Digest { devices: vec![5], ..local.clone() };
        assert_eq!(compare(&local, &remote), Some(Difference::Topology { harts: [1, 1], devices: [2, 1] }));
        let remote = Digest { ram: 1, ..local.clone() };
        assert_eq!(compare(&local, &remote), Some(Difference::Memory { local: 0, remote: 1 }));
    }
}
