//! What is wrong in a guest, seen by looking again and again: what was there and is gone, what stands still, what grows.
//!
//! ```text
//!  each look ─► detectors of one instant ─┐
//!            └► followers: this look beside those before ─┴► seen twice in a row? ─► found ─► not seen any more ─► over
//! ```
//!
//! Invariant: an instant may lie in the midst of a change, and then a list is not what it will be a moment later. So what is
//! wrong at one instant alone is not told.

mod integrity;
mod progress;
mod resources;
mod rights;
mod service;

use super::{Finding, QUICK, Sight, THOROUGH, Thresholds, find};
use crate::facts::{Facts, Known};
use crate::kernel::{Kernel, NotLinux};
use crate::look::Look;
use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::vec::Vec;

/// Looks between two thorough ones.
const THOROUGH_EVERY: u32 = 10;
/// Looks in a row without it after which something is over.
const GONE: u32 = 3;
/// Findings that are remembered.
const FINDINGS_MAX: usize = 4096;

/// An instant, as followers see it.
pub(crate) struct Now<'s, 'k> {
    pub(crate) sight: &'s Sight<'k>,
    /// The machine's clock, which goes on whatever its guest does.
    pub(crate) time_ns: u64,
    /// Whether much is looked at this time.
    pub(crate) is_thorough: bool,
}

/// Compares an instant with those before it.
trait Follower {
    /// The detector's name in a finding.
    fn name(&self) -> &'static str;
    /// Looks once more.
    fn look(&mut self, now: &Now<'_, '_>, found: &mut Vec<Finding>);
}

/// What has changed since the last look.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Change {
    /// Something is wrong.
    Found(Finding),
    /// It is not any more, or cannot be seen any more.
    Over(Finding),
}

#[derive(Clone)]
struct Seen {
    finding: Finding,
    /// Looks in a row that have found it, and those since that have not.
    times: u32,
    missed: u32,
    is_told: bool,
}

type Key = (&'static str, &'static str, u64);

fn key(finding: &Finding) -> Key {
    (finding.detector, finding.kind, finding.subject)
}

/// Looks at one machine again and again, about once a second of its time.
#[derive(Clone)]
pub struct Watch {
    thresholds: Thresholds,
    facts: Option<Rc<Facts>>,
    followers: Followers,
    seen: BTreeMap<Key, Seen>,
    /// What the last thorough look has found.
    thorough: Vec<Finding>,
    looks: u32,
    /// How long the guest was up at the last look.
    up_ns: u64,
}

#[derive(Clone, Default)]
struct Followers(
    service::Services,
    progress::Progress,
    integrity::Integrity,
    rights::Rights,
    resources::Resources,
);

impl Followers {
    fn all(&mut self) -> [&mut dyn Follower; 5] {
        [&mut self.0, &mut self.1, &mut self.2, &mut self.3, &mut self.4]
    }
}

impl Watch {
    /// One that has seen nothing yet; `known` of its kernel, if it was looked at before.
    #[must_use]
    pub fn new(thresholds: Thresholds, facts: Option<Rc<Facts>>) -> Self {
        Self {
            thresholds,
            facts,
            followers: Followers::default(),
            seen: BTreeMap::new(),
            thorough: Vec::new(),
            looks: 0,
            up_ns: 0,
        }
    }

    /// What is known of the kernel by now, if that is news.
    #[must_use]
    pub fn news(&self) -> Option<Known> {
        self.facts.as_ref()?.news()
    }

    /// All that is wrong as far as was told.
    pub fn standing(&self) -> impl Iterator<Item = &Finding> {
        self.seen.values().filter(|seen| seen.is_told).map(|seen| &seen.finding)
    }

    /// Looks once more. An error: there is no kernel, or none yet, or not all could be looked at; then nothing is told.
    pub fn look(&mut self, look: &dyn Look) -> Result<Vec<Change>, NotLinux> {
        let known = self.facts.take().filter(|facts| facts.fits(look));
        let kernel = match &known {
            Some(facts) => facts.at(look),
            None => Kernel::open(look)?,
        };
        self.facts = Some(kernel.facts());
        let up_ns = kernel.clocks("clock").into_iter().max().unwrap_or(0);
        if up_ns < self.up_ns {
            // The guest has begun again: nothing is as it was.
            self.followers = Followers::default();
            self.thorough.clear();
        }
        self.up_ns = up_ns;
        let found = self.find(&kernel);
        // What is missing from half a look is not gone.
        if !kernel.is_whole() {
            return Err(NotLinux::Unfinished);
        }
        Ok(self.compare(found))
    }

    fn find(&mut self, kernel: &Kernel<'_>) -> Vec<Finding> {
        let sight = Sight::new(kernel, &self.thresholds);
        // What such a look has found is looked at again at once.
        let is_new = |finding: &Finding| self.seen.get(&key(finding)).is_none_or(|seen| !seen.is_told);
        let is_thorough = self.looks.is_multiple_of(THOROUGH_EVERY) || self.thorough.iter().any(is_new);
        self.looks = self.looks.wrapping_add(1);
        if is_thorough {
            self.thorough = find(&THOROUGH, &sight);
        }
        let mut all = find(&QUICK, &sight);
        all.extend_from_slice(&self.thorough);
        let times = kernel.look().harts();
        let time_ns = times.iter().find_map(|hart| hart.get("virtual_ns")).unwrap_or(self.up_ns);
        let now = Now { sight: &sight, time_ns, is_thorough };
        for follower in self.followers.all() {
            let mut found = Vec::new();
            follower.look(&now, &mut found);
            let (detector, icount) = (follower.name(), kernel.icount().0);
            all.extend(found.into_iter().map(|finding| Finding { detector, icount, ..finding }));
        }
        all
    }

    fn compare(&mut self, found: Vec<Finding>) -> Vec<Change> {
        let mut changes = Vec::new();
        self.seen.values_mut().for_each(|seen| seen.missed += 1);
        for finding in found {
            let room = self.seen.len() < FINDINGS_MAX;
            let Some(seen) = (match self.seen.get_mut(&key(&finding)) {
                Some(seen) => Some(seen),
                None if room => {
                    let new = Seen { finding: finding.clone(), times: 0, missed: 1, is_told: false };
                    Some(self.seen.entry(key(&finding)).or_insert(new))
                }
                None => None,
            }) else {
                continue;
            };
            seen.times = if seen.missed == 1 { seen.times + 1 } else { 1 };
            seen.missed = 0;
            if seen.times > 1 && !seen.is_told {
                seen.is_told = true;
                changes.push(Change::Found(finding.clone()));
            }
            seen.finding = finding;
        }
        self.seen.retain(|_, seen| {
            let is_over = seen.missed >= GONE;
            if is_over && seen.is_told {
                changes.push(Change::Over(seen.finding.clone()));
            }
            !is_over
        });
        changes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_seen_once_is_not_told_and_what_stays_is_told_once_until_it_is_over() {
        let mut watch = Watch::new(Thresholds::default(), None);
        let found = || alloc::vec![Finding::of("hung-task", "touch waits").about(7)];
        assert_eq!(watch.compare(found()), []);
        assert_eq!(watch.compare(Vec::new()), []);
        assert_eq!(watch.compare(found()), [], "once more, and not twice in a row");
        assert_eq!(watch.compare(found()), [Change::Found(found().remove(0))]);
        assert_eq!(watch.compare(found()), []);
        assert_eq!(watch.standing().count(), 1);
        let missed: Vec<_> = (0..3).flat_map(|_| watch.compare(Vec::new())).collect();
        assert_eq!(missed, [Change::Over(found().remove(0))]);
        assert_eq!(watch.standing().count(), 0);
    }
}
