//! Initial sequence numbers that peers cannot predict, and SYN cookies.
//!
//! A cookie is 24 bits of a keyed hash, followed by the peer's options: 3 bits for the MSS, 4 for the window scale and
//! one for SACK. The hash covers the endpoints, the peer's sequence number, the options and the minute.
//!
//! Source: RFC 6528; RFC 4987, 3.6.

use crate::net::ip::SECOND;
use crate::net::tcp::Endpoints;
use crate::net::tcp::segment::{SYN, Segment, SynOptions};
use crate::random::KeyedHash;

/// As in Linux, fast enough that a new connection starts beyond the previous one with the same endpoints.
const NS_PER_SEQUENCE_NUMBER: u64 = 64;
const COOKIE_PERIOD: u64 = 60 * SECOND;
/// A cookie is valid in its own period and in the next.
pub(crate) const COOKIE_LIFETIME: u64 = 2 * COOKIE_PERIOD;
const COOKIE_MSS: [u16; 8] = [88, 536, 1220, 1300, 1360, 1400, 1440, 1460];
const NO_WINDOW_SCALE: u8 = 15;

fn hash(secret: &KeyedHash, endpoints: &Endpoints, extra: &[u8]) -> u32 {
    let Endpoints { local, remote } = endpoints;
    secret.hash(&[&local.0.0, &remote.0.0, &local.1.to_le_bytes(), &remote.1.to_le_bytes(), extra]) as u32
}

pub(crate) fn initial_sequence(secret: &KeyedHash, endpoints: &Endpoints, now: u64) -> u32 {
    hash(secret, endpoints, &[]).wrapping_add((now / NS_PER_SEQUENCE_NUMBER) as u32)
}

fn sign(secret: &KeyedHash, endpoints: &Endpoints, peer_sequence: u32, options: u8, time: u64) -> u32 {
    let extra = [peer_sequence, options.into(), (time / COOKIE_PERIOD) as u32].map(u32::to_le_bytes);
    hash(secret, endpoints, extra.as_flattened()) << 8 | u32::from(options)
}

pub(crate) fn make_cookie(secret: &KeyedHash, endpoints: &Endpoints, syn: &Segment, now: u64) -> u32 {
    let SynOptions { mss, window_scale, has_sack } = syn.options;
    let mss_index = COOKIE_MSS.iter().rposition(|&it| it <= mss.unwrap_or(536)).unwrap_or(0) as u8;
    let options = mss_index << 5 | window_scale.unwrap_or(NO_WINDOW_SCALE) << 1 | u8::from(has_sack);
    sign(secret, endpoints, syn.sequence, options, now)
}

/// Returns the SYN that preceded `ack`, if that acknowledges a valid cookie.
pub(crate) fn check_cookie(secret: &KeyedHash, endpoints: &Endpoints, ack: &Segment, now: u64) -> Option<Segment> {
    let cookie = ack.ack.wrapping_sub(1);
    let sequence = ack.sequence.wrapping_sub(1);
    let bits = cookie as u8;
    let times = [now, now.saturating_sub(COOKIE_PERIOD)];
    let options = SynOptions {
        mss: Some(COOKIE_MSS[usize::from(bits >> 5)]),
        window_scale: Some(bits >> 1 & 15).filter(|&scale| scale != NO_WINDOW_SCALE),
        has_sack: bits & 1 != 0,
    };
    let is_valid = times.into_iter().any(|time| sign(secret, endpoints, sequence, bits, time) == cookie);
    is_valid.then_some(Segment { sequence, flags: SYN, options, ..*ack })
}
