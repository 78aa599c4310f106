//! IPv4 fragmentation (RFC 791, 3.2): [`Reassembly`], [`split_payload`] and [`IdentGenerator`]. The caller
//! supplies the time, filters fragments and verifies checksums.
//!
//! Overlapping or conflicting fragments invalidate their datagram, including its later fragments, because
//! receivers disagree on their meaning (RFC 5722, 3, for IPv6). Exact duplicates are ignored.
//!
//! Invariants: memory use, including overhead, stays within the limits below. A datagram expires
//! [`REASSEMBLY_TIMEOUT`] after its first fragment. A port at its limit loses its own oldest datagram. At the
//! global limit, the port with the highest usage does.

use crate::config::MacAddr;
use crate::fabric::PortId;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::time::{Duration, Instant};

/// Maximum IPv4 packet size, including the header.
const MAX_PACKET_BYTES: usize = 65_535;
/// The unit of fragment offsets.
const UNIT_BYTES: usize = 8;
/// The value that RFC 791 recommends, which is long enough for a failover. With the 60 s or more of RFC 1122
/// (3.3.2), a busy guest's 16-bit identification could wrap while an old fragment is still buffered (RFC
/// 4963).
pub(crate) const REASSEMBLY_TIMEOUT: Duration = Duration::from_secs(15);
const MAX_DATAGRAMS_PER_PORT: usize = 32;
/// Larger than any single datagram, including overhead.
const MAX_BYTES_PER_PORT: usize = 1 << 20;
const MAX_DATAGRAMS: usize = 16 * MAX_DATAGRAMS_PER_PORT;
const MAX_BYTES: usize = 16 * MAX_BYTES_PER_PORT;
/// Accounted bookkeeping cost per fragment.
const FRAGMENT_OVERHEAD_BYTES: usize = 64;

/// Identifies a datagram (RFC 791, 2.3; the protocol is always UDP). It omits the switch port, because a
/// guest may move between fragments.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct DatagramKey {
    pub(crate) mac: MacAddr,
    pub(crate) source: Ipv4Addr,
    pub(crate) destination: Ipv4Addr,
    pub(crate) ident: u16,
}

/// The position and payload of a fragment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FragmentData<'a> {
    /// IPv4 header length in bytes.
    pub(crate) header_len: usize,
    /// Byte offset in the datagram's payload.
    pub(crate) offset: usize,
    /// The More Fragments flag.
    pub(crate) more_fragments: bool,
    pub(crate) bytes: &'a [u8],
}

#[derive(Debug)]
struct PartialDatagram {
    port: PortId,
    first_seen: Instant,
    /// Non-overlapping fragments by offset.
    fragments: BTreeMap<usize, Vec<u8>>,
    /// Total bytes received.
    bytes: usize,
    /// Total length, known once the last fragment arrives.
    length: Option<usize>,
    invalid: bool,
}

impl PartialDatagram {
    fn cost(&self) -> usize {
        self.bytes + self.fragments.len() * FRAGMENT_OVERHEAD_BYTES
    }

    /// Adds a fragment and returns whether the datagram is complete.
    fn add(&mut self, fragment: FragmentData<'_>) -> Result<bool, &'static str> {
        let FragmentData { header_len, offset: start, more_fragments, bytes } = fragment;
        let end = start + bytes.len();
        if self.invalid {
            return Err("datagram was already discarded");
        }
        if bytes.is_empty() || (more_fragments && bytes.len() % UNIT_BYTES != 0) {
            return Err("invalid fragment length");
        }
        if header_len + end > MAX_PACKET_BYTES {
            return Err("datagram exceeds the maximum size");
        }
        let is_known = self.fragments.get(&start).is_some_and(|known| known[..] == *bytes);
        if is_known && more_fragments == (self.length != Some(end)) {
            return Ok(false);
        }
        let end_of_last_before = |fragments: &BTreeMap<usize, Vec<u8>>, below: usize| {
            fragments.range(..below).next_back().map_or(0, |(offset, bytes)| offset + bytes.len())
        };
        if end_of_last_before(&self.fragments, end) > start {
            return Err("overlapping fragment");
        }
        let fits = match self.length {
            Some(length) => more_fragments && end < length,
            None => more_fragments || end_of_last_before(&self.fragments, usize::MAX) <= start,
        };
        if !fits {
            return Err("fragment conflicts with the datagram length");
        }
        if !more_fragments {
            self.length = Some(end);
        }
        self.bytes += bytes.len();
        self.fragments.insert(start, bytes.to_vec());
        // Fragments never overlap, so matching the length means that there are no gaps.
        Ok(self.length == Some(self.bytes))
    }

    fn invalidate(&mut self) {
        self.invalid = true;
        self.fragments.clear();
        self.bytes = 0;
    }
}

/// The reassembly buffer for all ports.
#[derive(Debug, Default)]
pub(crate) struct Reassembly {
    partial: BTreeMap<DatagramKey, PartialDatagram>,
    /// Datagrams dropped since the last call to `expire`.
    dropped: u64,
}

impl Reassembly {
    /// Adds a fragment from `port` and returns the datagram if it is now complete. An error discards the
    /// datagram.
    pub(crate) fn insert(
        &mut self,
        port: PortId,
        key: DatagramKey,
        fragment: FragmentData<'_>,
        now: Instant,
    ) -> Result<Option<Vec<u8>>, &'static str> {
        if self.partial.get(&key).is_some_and(|partial| is_expired(partial, now)) {
            self.drop_datagram(key);
        }
        let port = self.partial.get(&key).map_or(port, |partial| partial.port);
        self.evict_for(port, key, fragment.bytes.len() + FRAGMENT_OVERHEAD_BYTES);
        let partial = self.partial.entry(key).or_insert_with(|| PartialDatagram {
            port,
            first_seen: now,
            fragments: BTreeMap::new(),
            bytes: 0,
            length: None,
            invalid: false,
        });
        match partial.add(fragment) {
            Ok(false) => Ok(None),
            Ok(true) => {
                let fragments = self.partial.remove(&key).map(|partial| partial.fragments).unwrap_or_default();
                Ok(Some(fragments.into_values().flatten().collect()))
            }
            Err(reason) => {
                partial.invalidate();
                Err(reason)
            }
        }
    }

    /// Evicts other datagrams until `cost` more bytes fit for `key`.
    fn evict_for(&mut self, port: PortId, key: DatagramKey, cost: usize) {
        let is_new = usize::from(!self.partial.contains_key(&key));
        loop {
            let mut usage: BTreeMap<PortId, (usize, usize)> = BTreeMap::new();
            for partial in self.partial.values() {
                let (bytes, datagrams) = usage.entry(partial.port).or_default();
                *bytes += partial.cost();
                *datagrams += 1;
            }
            let port_usage = usage.get(&port).copied().unwrap_or_default();
            let total = usage.values().fold((0, 0), |total, entry| (total.0 + entry.0, total.1 + entry.1));
            let is_full = |usage: (usize, usize), bytes: usize, datagrams: usize| {
                usage.0 + cost > bytes || usage.1 + is_new > datagrams
            };
            let victim_port = if is_full(port_usage, MAX_BYTES_PER_PORT, MAX_DATAGRAMS_PER_PORT) {
                Some(port)
            } else if is_full(total, MAX_BYTES, MAX_DATAGRAMS) {
                // Evict from the port that uses the most of the exhausted resource.
                let is_short_of_bytes = total.0 + cost > MAX_BYTES;
                let amount = |usage: (usize, usize)| if is_short_of_bytes { usage.0 } else { usage.1 };
                usage.iter().max_by_key(|(_, usage)| amount(**usage)).map(|(&port, _)| port)
            } else {
                None
            };
            let port_entries =
                self.partial.iter().filter(|(other, partial)| **other != key && Some(partial.port) == victim_port);
            let Some(oldest) = port_entries.min_by_key(|(_, partial)| partial.first_seen).map(|(&oldest, _)| oldest)
            else {
                return;
            };
            self.drop_datagram(oldest);
        }
    }

    fn drop_datagram(&mut self, key: DatagramKey) {
        // The fragments of an invalid datagram were already counted.
        self.dropped += self.partial.remove(&key).map_or(0, |partial| u64::from(!partial.invalid));
    }

    /// Drops expired datagrams. Returns how many expired or were evicted since the last call.
    pub(crate) fn expire(&mut self, now: Instant) -> u64 {
        let expired = self.partial.iter().filter(|(_, partial)| is_expired(partial, now)).map(|(&key, _)| key);
        for key in expired.collect::<Vec<_>>() {
            self.drop_datagram(key);
        }
        std::mem::take(&mut self.dropped)
    }

    /// Returns when the next datagram expires.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.partial.values().map(|partial| partial.first_seen + REASSEMBLY_TIMEOUT).min()
    }
}

fn is_expired(partial: &PartialDatagram, now: Instant) -> bool {
    now.saturating_duration_since(partial.first_seen) >= REASSEMBLY_TIMEOUT
}

/// Generates IPv4 identification values for outgoing fragments.
#[derive(Debug)]
pub(crate) struct IdentGenerator {
    keys: RandomState,
    counter: u16,
}

impl IdentGenerator {
    pub(crate) fn new() -> Self {
        Self { keys: RandomState::new(), counter: 0 }
    }

    /// Returns a value that repeats only after 65,535 others (RFC 6864, 4.3) and cannot be predicted from
    /// other guests' values.
    pub(crate) fn next(&mut self, source: Ipv4Addr, destination: Ipv4Addr) -> u16 {
        self.counter = self.counter.wrapping_add(1);
        let [low, high, ..] = self.keys.hash_one((source, destination)).to_le_bytes();
        self.counter.wrapping_add(u16::from_le_bytes([low, high]))
    }
}

/// Splits a payload into `(offset, more_fragments, bytes)` with at most `max_len` bytes each.
pub(crate) fn split_payload(payload: &[u8], max_len: usize) -> impl Iterator<Item = (usize, bool, &[u8])> {
    let step = (max_len / UNIT_BYTES).max(1) * UNIT_BYTES;
    payload.chunks(step).enumerate().map(move |(n, bytes)| {
        let offset = n * step;
        (offset, offset + bytes.len() < payload.len(), bytes)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PortId = PortId(1);

    fn key(mac: u8, ident: u16) -> DatagramKey {
        let source = Ipv4Addr::new(10, 0, 2, mac);
        let destination = Ipv4Addr::new(10, 0, 2, 2);
        DatagramKey { mac: [2, 0, 0, 0, 0, mac], source, destination, ident }
    }

    fn fragment(offset: usize, more_fragments: bool, bytes: &[u8]) -> FragmentData<'_> {
        FragmentData { header_len: 20, offset, more_fragments, bytes }
    }

    fn usage(reassembly: &Reassembly, port: PortId) -> (usize, usize) {
        let port_entries = reassembly.partial.values().filter(|partial| partial.port == port);
        port_entries.fold((0, 0), |(bytes, count), partial| (bytes + partial.cost(), count + 1))
    }

    #[test]
    fn reassembles_reordered_and_duplicate_fragments() {
        let now = Instant::now();
        for length in [9, 16, 1481, 4000, 65_515] {
            let payload: Vec<u8> = (0..length).map(|i| (i * 7 + i / 256) as u8).collect();
            for rotation in [0, 1, 5] {
                let mut fragments: Vec<_> = split_payload(&payload, if length < 100 { 8 } else { 1480 }).collect();
                assert!(
                    fragments
                        .iter()
                        .all(|(offset, more_fragments, b)| offset % 8 == 0 && (!more_fragments || b.len() % 8 == 0))
                );
                let count = fragments.len();
                fragments.rotate_left(rotation % count);
                if rotation == 5 {
                    fragments.reverse();
                }
                let mut reassembly = Reassembly::default();
                let (last, others) = fragments.split_last().unwrap();
                for &(offset, more_fragments, bytes) in others.iter().chain(others) {
                    assert_eq!(reassembly.insert(A, key(1, 1), fragment(offset, more_fragments, bytes), now), Ok(None));
                }
                let complete = reassembly.insert(A, key(1, 1), fragment(last.0, last.1, last.2), now);
                assert!(complete == Ok(Some(payload.clone())), "{length} {rotation}");
                assert!(reassembly.partial.is_empty());
            }
        }
    }

    #[test]
    fn conflicting_fragments_invalidate_datagram() {
        let now = Instant::now();
        let zeros = [0; 64];
        let conflicts: [&[(usize, bool, usize)]; 9] = [
            &[(0, true, 16), (8, true, 16)],
            &[(8, true, 16), (0, true, 16)],
            &[(0, true, 24), (8, true, 8)],
            &[(8, true, 8), (0, true, 24)],
            &[(16, false, 8), (24, true, 8)],
            &[(24, true, 8), (8, false, 8)],
            &[(16, false, 8), (16, true, 8)],
            &[(16, false, 8), (24, false, 8)],
            &[(0, true, 9)],
        ];
        for steps in conflicts {
            let mut reassembly = Reassembly::default();
            let mut result = Ok(None);
            for &(offset, more_fragments, length) in steps {
                assert_eq!(result, Ok(None), "{steps:?}");
                result = reassembly.insert(A, key(1, 1), fragment(offset, more_fragments, &zeros[..length]), now);
            }
            assert!(result.is_err(), "{steps:?}");
            for (offset, more_fragments, bytes) in split_payload(&zeros, 8) {
                assert!(
                    reassembly.insert(A, key(1, 1), fragment(offset, more_fragments, bytes), now).is_err(),
                    "{steps:?}"
                );
            }
            assert_eq!(usage(&reassembly, A), (0, 1));
            assert_eq!((reassembly.expire(now + REASSEMBLY_TIMEOUT), reassembly.partial.len()), (0, 0));
        }
        let mut reassembly = Reassembly::default();
        reassembly.insert(A, key(1, 1), fragment(0, true, &[1; 8]), now).unwrap();
        assert!(
            reassembly.insert(A, key(1, 1), fragment(0, true, &[2; 8]), now).is_err(),
            "different bytes at the same offset"
        );
    }

    #[test]
    fn oversized_datagram_is_rejected() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        assert_eq!(reassembly.insert(A, key(1, 1), fragment(65_512, false, &[0; 3]), now), Ok(None));
        for (ident, header_len, offset, length) in [(2, 20, 65_512, 4), (3, 24, 65_512, 3), (4, 20, 65_528, 1480)] {
            let fragment = FragmentData { header_len, offset, more_fragments: false, bytes: &vec![0; length] };
            assert!(reassembly.insert(A, key(1, ident), fragment, now).is_err());
        }
    }

    #[test]
    fn flood_evicts_only_flooding_ports() {
        let mut now = Instant::now();
        let mut reassembly = Reassembly::default();
        let victim = PortId(1000);
        reassembly.insert(victim, key(0, 0), fragment(0, true, &[7; 8]), now).unwrap();
        for n in 0..4000u16 {
            now += Duration::from_micros(1);
            let port = PortId(u64::from(n % 40));
            // Mix large fragments with many small ones.
            let long = vec![0; 65_504];
            reassembly.insert(port, key(1, n), fragment(0, true, &long), now).unwrap();
            reassembly.insert(port, key(2, n % 64), fragment(usize::from(n) * 16, true, &[0; 8]), now).unwrap();
            let (bytes, count) = usage(&reassembly, port);
            assert!(bytes <= MAX_BYTES_PER_PORT && count <= MAX_DATAGRAMS_PER_PORT, "{bytes} {count}");
            let bytes: usize = reassembly.partial.values().map(PartialDatagram::cost).sum();
            assert!(bytes <= MAX_BYTES && reassembly.partial.len() <= MAX_DATAGRAMS);
        }
        assert!(reassembly.dropped > 0);
        let complete = reassembly.insert(victim, key(0, 0), fragment(8, false, &[7]), now);
        assert_eq!(complete, Ok(Some(vec![7; 9])), "a port with low usage is not evicted");
    }

    #[test]
    fn incomplete_datagram_expires() {
        let now = Instant::now();
        let mut reassembly = Reassembly::default();
        reassembly.insert(A, key(1, 1), fragment(0, true, &[1; 8]), now).unwrap();
        assert_eq!(reassembly.next_deadline(), Some(now + REASSEMBLY_TIMEOUT));
        let before = now + REASSEMBLY_TIMEOUT - Duration::from_millis(1);
        assert_eq!((reassembly.expire(before), reassembly.partial.len()), (0, 1));
        // The datagram has expired but has not been swept yet.
        let late = reassembly.insert(A, key(1, 1), fragment(8, false, &[1; 8]), now + REASSEMBLY_TIMEOUT);
        assert_eq!(late, Ok(None));
        assert_eq!((reassembly.expire(now + 2 * REASSEMBLY_TIMEOUT), reassembly.next_deadline()), (2, None));
    }

    #[test]
    fn ident_repeats_only_after_full_cycle() {
        let mut idents = IdentGenerator::new();
        let a = Ipv4Addr::new(10, 0, 2, 2);
        let b = Ipv4Addr::new(10, 0, 2, 15);
        let used: std::collections::BTreeSet<u16> = (0..=u16::MAX).map(|_| idents.next(a, b)).collect();
        assert_eq!(used.len(), 65_536);
    }
}
