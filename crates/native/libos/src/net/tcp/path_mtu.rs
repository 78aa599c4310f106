//! The path MTU of one connection, from ICMP errors or, where those are filtered, from repeated timeouts.
//!
//! Source: RFC 1191; RFC 8201; RFC 4821, 7.7.

use crate::net::address::Ip;
use crate::net::ip::SECOND;
use crate::net::ip::routes::{MIN_MTU_V6, PATH_MTU_LIFETIME, min_mtu};
use serde::{Deserialize, Serialize};

/// An outage looks like a black hole, so the first guess lasts only this long. Each further one lasts twice as long.
const FIRST_GUESS_LIFETIME: u64 = 10 * SECOND;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PathMtu {
    link: usize,
    /// The reported and the guessed MTU, each with its expiry.
    reported: (usize, u64),
    guessed: (usize, u64),
    guesses: u8,
}

impl PathMtu {
    pub(super) fn new(link: usize, path: usize, now: u64) -> Self {
        Self { link, reported: (path, now.saturating_add(PATH_MTU_LIFETIME)), guessed: (link, 0), guesses: 0 }
    }

    pub(super) fn get(&self, now: u64) -> usize {
        [self.reported, self.guessed]
            .iter()
            .filter(|(_, expiry)| *expiry > now)
            .fold(self.link, |min, it| min.min(it.0))
    }

    /// Returns whether the MTU has become smaller.
    pub(super) fn report(&mut self, mtu: usize, now: u64) -> bool {
        let is_smaller = mtu < self.get(now);
        if is_smaller {
            self.reported = (mtu, now.saturating_add(PATH_MTU_LIFETIME));
        }
        is_smaller
    }

    /// Tries a smaller MTU after `timeouts` consecutive timeouts of a packet of `packet_bytes`.
    pub(super) fn suspect_black_hole(&mut self, to: Ip, timeouts: u8, packet_bytes: usize, now: u64) {
        let mtu = match timeouts {
            ..2 => return,
            2 => MIN_MTU_V6,
            _ => min_mtu(to),
        };
        if mtu < packet_bytes {
            if now.saturating_sub(self.guessed.1) > PATH_MTU_LIFETIME {
                self.guesses = 0;
            }
            self.guessed = (mtu, now.saturating_add((FIRST_GUESS_LIFETIME << self.guesses).min(PATH_MTU_LIFETIME)));
            self.guesses = (self.guesses + 1).min(8);
        }
    }

    pub(super) fn forget_guess(&mut self) {
        self.guessed.1 = 0;
        self.guesses = 0;
    }
}
