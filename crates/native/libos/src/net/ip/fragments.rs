//! Reassembly of IP fragments, in bounded memory. Overlapping fragments discard their datagram.
//!
//! Source: RFC 791, 3.2; RFC 8200, 4.5; RFC 5722.

use crate::net::address::Ip;
use crate::net::ip::SECOND;
use crate::net::ip::packet::{Fragment, Header, header_len};
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;
use serde::{Deserialize, Serialize};

const MAX_DATAGRAMS: usize = 64;
const MAX_FRAGMENTS: usize = 256;
const TIMEOUT: u64 = 30 * SECOND;

/// Returns the largest payload of an IP packet to `to`.
fn max_payload(to: Ip) -> usize {
    usize::from(u16::MAX) - if to.is_v4() { header_len(to) } else { 0 }
}

#[derive(Serialize, Deserialize)]
struct Partial {
    key: (Ip, Ip, u8, u32),
    expiry: u64,
    #[serde(with = "serde_bytes")]
    bytes: Vec<u8>,
    received: Vec<Range<usize>>,
    /// Known once the last fragment has arrived.
    len: Option<usize>,
}

/// Incomplete datagrams, oldest first. They expire when the next fragment arrives, so that no timer is needed.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Reassembly(VecDeque<Partial>);

impl Reassembly {
    /// Returns the whole payload if this fragment completes it.
    pub(super) fn add(&mut self, header: &Header, fragment: Fragment, bytes: &[u8], now: u64) -> Option<Vec<u8>> {
        let range = fragment.offset..fragment.offset + bytes.len();
        if bytes.is_empty()
            || range.end > max_payload(header.to)
            || (fragment.has_more && !bytes.len().is_multiple_of(8))
        {
            return None;
        }
        self.0.retain(|partial| partial.expiry > now);
        let key = (header.from, header.to, header.protocol, fragment.id);
        let index = self.0.iter().position(|partial| partial.key == key).unwrap_or_else(|| {
            if self.0.len() >= MAX_DATAGRAMS {
                self.0.pop_front();
            }
            let expiry = now.saturating_add(TIMEOUT);
            self.0.push_back(Partial { key, expiry, bytes: Vec::new(), received: Vec::new(), len: None });
            self.0.len() - 1
        });
        let partial = &mut self.0[index];
        if partial.received.contains(&range) {
            return None;
        }
        let overlaps = partial.received.iter().any(|other| other.start < range.end && range.start < other.end);
        if overlaps || partial.received.len() >= MAX_FRAGMENTS || (!fragment.has_more && partial.len.is_some()) {
            self.0.remove(index);
            return None;
        }
        partial.len = partial.len.or((!fragment.has_more).then_some(range.end));
        partial.bytes.resize(partial.bytes.len().max(range.end), 0);
        partial.bytes[range.clone()].copy_from_slice(bytes);
        partial.received.push(range);
        let total: usize = partial.received.iter().map(Range::len).sum();
        (partial.len == Some(total) && partial.bytes.len() == total).then(|| self.0.remove(index))?.map(|it| it.bytes)
    }
}
