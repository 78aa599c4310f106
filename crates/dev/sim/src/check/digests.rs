//! The replicas are equal: the digests that both sides take are compared a second time, by somebody who is neither.

use super::Broken;
use crate::fault::HostId;
use pollux_types::{Digest, Icount};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// The digests that each host has taken, in order, and how many of them were compared.
#[derive(Debug, Default)]
pub(crate) struct Digests {
    taken: BTreeMap<HostId, Vec<(Icount, u64)>>,
    skips: bool,
    pub(crate) compared: usize,
}

impl Digests {
    /// `skips`: backups live on checkpoints, and compare where one was made.
    pub(crate) fn new(skips: bool) -> Self {
        Self { skips, ..Self::default() }
    }

    /// A host has taken one. `primary`: whom it backs up; the log told it to take what the primary took.
    pub(crate) fn handle(
        &mut self,
        host: HostId,
        primary: Option<HostId>,
        icount: Icount,
        digest: &Digest,
    ) -> Result<(), Broken> {
        let own = (icount, print(digest));
        let mut number = self.taken.get(&host).map_or(0, Vec::len);
        if let Some(primary) = primary.filter(|_| self.skips) {
            let passed = self.taken.get(&primary).and_then(|taken| taken.get(number..)).unwrap_or_default();
            // At one instant several may be taken, with events between them.
            let is_passed = |one: &&(Icount, u64)| one.0 < icount || one.0 == icount && **one != own;
            let count = passed.iter().take_while(is_passed).count();
            let passed =
                passed.get(..count).filter(|_| passed.get(count) == Some(&own)).unwrap_or_default().to_vec();
            number += passed.len();
            self.taken.entry(host).or_default().extend(passed);
        }
        self.taken.entry(host).or_default().push(own);
        let Some(primary) = primary else { return Ok(()) };
        self.compared += 1;
        let theirs = self.taken.get(&primary).and_then(|taken| taken.get(number));
        if theirs == Some(&own) {
            return Ok(());
        }
        let what =
            format!("digest {number} differs: the backup is at icount {icount}, the primary {theirs:?}");
        Err(Broken("replicas are equal", what))
    }

    /// How many a host has taken.
    pub(crate) fn count(&self, host: HostId) -> usize {
        self.taken.get(&host).map_or(0, Vec::len)
    }

    /// A new process on this host has taken what that one's first `count` are: none, or those that its machine, which is a
    /// copy, had taken.
    pub(crate) fn handle_start(&mut self, host: HostId, of: HostId, count: usize) {
        let taken = self.taken.get(&of).and_then(|taken| taken.get(..count));
        self.taken.insert(host, taken.unwrap_or_default().to_vec());
    }
}

fn print(digest: &Digest) -> u64 {
    let words: Vec<u8> = digest
        .harts
        .iter()
        .chain(&digest.devices)
        .chain([&digest.ram])
        .flat_map(|word| word.to_le_bytes())
        .collect();
    xxh3_64(&words)
}
