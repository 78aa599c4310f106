//! Checks that a backup's machine state equals its primary's, by comparing their state digests independently of the
//! protocol. Each digest is tagged with its icount (the machine's instruction count).

use super::Failure;
use crate::fault::HostId;
use pollux_types::{Digest, Generation, Icount};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64;

/// The digests of each host, in order, and the number of comparisons.
#[derive(Debug, Default)]
pub(crate) struct DigestChecker {
    digests_by_host: BTreeMap<HostId, Vec<(Icount, u64)>>,
    /// The host from which each process has copied its machine.
    sources: BTreeMap<HostId, HostId>,
    /// For a backup that has outlived its primary's process, such as a paused one: the digests of that process.
    earlier_primaries: BTreeMap<HostId, Vec<(Icount, u64)>>,
    /// The digests of each process at its last offer of an exchange, by its name.
    offers: BTreeMap<String, Vec<(Icount, u64)>>,
    /// The offer that has led to each generation. A paused follower may need it after a later offer of that process.
    won_offers: BTreeMap<Generation, Vec<(Icount, u64)>>,
    uses_checkpoints: bool,
    pub(crate) compared: usize,
}

impl DigestChecker {
    /// With `uses_checkpoints`, backups skip the digests between checkpoints.
    pub(crate) fn new(uses_checkpoints: bool) -> Self {
        Self { uses_checkpoints, ..Self::default() }
    }

    /// Records a digest. If `host` is the backup of `primary`, compares it with the primary's digest.
    pub(crate) fn record_digest(
        &mut self,
        host: HostId,
        primary: Option<HostId>,
        icount: Icount,
        digest: &Digest,
    ) -> Result<(), Failure> {
        let own_entry = (icount, hash_digest(digest));
        let mut index = self.digests_by_host.get(&host).map_or(0, Vec::len);
        if let Some(primary) = primary
            && self.uses_checkpoints
        {
            let skipped = self.primary_digests(host, primary).get(index..).unwrap_or_default();
            // One icount can have several digests, with events between them.
            let is_skipped = |candidate: &&(Icount, u64)| {
                candidate.0 < icount || (candidate.0 == icount && **candidate != own_entry)
            };
            let count = skipped.iter().take_while(is_skipped).count();
            let skipped = if skipped.get(count) == Some(&own_entry) { skipped[..count].to_vec() } else { Vec::new() };
            index += skipped.len();
            self.digests_by_host.entry(host).or_default().extend(skipped);
        }
        self.digests_by_host.entry(host).or_default().push(own_entry);
        let Some(primary) = primary else { return Ok(()) };
        self.compared += 1;
        let primary_entry = self.primary_digests(host, primary).get(index);
        if primary_entry == Some(&own_entry) {
            return Ok(());
        }
        let description =
            format!("digest {index} differs: the backup is at icount {icount}, the primary {primary_entry:?}");
        Err(Failure("replicas are equal", description))
    }

    fn primary_digests(&self, backup: HostId, primary: HostId) -> &[(Icount, u64)] {
        self.earlier_primaries.get(&backup).or(self.digests_by_host.get(&primary)).map_or(&[], Vec::as_slice)
    }

    /// Returns the number of digests that `host` has taken.
    pub(crate) fn count(&self, host: HostId) -> usize {
        self.digests_by_host.get(&host).map_or(0, Vec::len)
    }

    /// Records that the process `holder` on `host` has offered to count its followers.
    pub(crate) fn handle_offer(&mut self, host: HostId, holder: &str) {
        self.offers.insert(holder.into(), self.digests_by_host.get(&host).cloned().unwrap_or_default());
    }

    /// Records that the process `holder` has learnt that it holds `generation`.
    pub(crate) fn handle_win(&mut self, holder: &str, generation: Generation) {
        if let Some(offer) = self.offers.get(holder) {
            self.won_offers.insert(generation, offer.clone());
        }
    }

    /// Makes `host` continue the digests of its successor, which may have skipped others than `host`.
    pub(crate) fn handle_follow(&mut self, host: HostId, successor: HostId, holder: &str, generation: Generation) {
        let offer = self.won_offers.get(&generation).or(self.offers.get(holder));
        self.digests_by_host.insert(host, offer.cloned().unwrap_or_default());
        self.earlier_primaries.remove(&host);
        self.sources.insert(host, successor);
    }

    /// Initializes a new process on `host` with the first `count` digests of `source`, whose machine it
    /// copied.
    pub(crate) fn inherit_digests(&mut self, host: HostId, source: HostId, count: usize) {
        let digests = self.digests_by_host.get(&source).and_then(|digests| digests.get(..count));
        let earlier = self.digests_by_host.insert(host, digests.unwrap_or_default().to_vec()).unwrap_or_default();
        for (backup, _) in self.sources.iter().filter(|(_, source)| **source == host) {
            self.earlier_primaries.entry(*backup).or_insert_with(|| earlier.clone());
        }
        self.earlier_primaries.remove(&host);
        self.sources.insert(host, source);
    }
}

fn hash_digest(digest: &Digest) -> u64 {
    let words: Vec<u8> =
        digest.harts.iter().chain(&digest.devices).chain([&digest.ram]).flat_map(|word| word.to_le_bytes()).collect();
    xxh3_64(&words)
}
