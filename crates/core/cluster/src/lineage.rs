//! Identifies the content of a copy of a disk, and decides whether one copy contains another.
//!
//! Each primary writes one *branch* of a disk's history, and a *commit number* counts the durable changes along it. A
//! copy records its branch and the branches that led to it. The model is DRBD's generation identifiers (DRBD 9 User's
//! Guide, "Generation Identifiers"), with commit numbers added, so that two copies of one branch can be ordered too.
//!
//! ```text
//!  A ──────●─ ─ ─      A has failed at ●. Its later commits were never acknowledged.
//!          └── B ───┬──── 57     B took over from A, and so has every write that A has acknowledged.
//!                  40 └── C ──    C was started from a copy at commit 40, and lacks B's commits 41 to 57.
//! ```
//!
//! Invariant: [`Containment::Contained`] is returned only if the copy has no acknowledged write that the other lacks.
//! The store is not consulted, so the result also holds after the store, a host or a disk was restored.

// Only the derived schemas use it.
#[cfg(feature = "openapi")]
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::Generation;
use serde::{Deserialize, Serialize};

/// How many earlier branches a copy remembers. A copy of an older branch is set aside instead of being overwritten.
pub const MAX_ANCESTORS: usize = 16;
/// An idle copy is deleted when it is this many branches behind, while its containment can still be proved.
const OBSOLETE_BRANCHES: usize = MAX_ANCESTORS / 2;

/// The last generation of a branch that an import has replaced. No store grants it, and JSON represents it exactly.
const ALL_GENERATIONS: u64 = 1 << 52;

/// Identifies the primary that has written a branch. 0 means that it is unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(transparent)]
pub struct BranchId(pub u32);

/// An earlier branch, and how much of it a copy has.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "AncestorFields", into = "AncestorFields")]
struct Ancestor {
    branch: BranchId,
    /// The last generation of the branch that the copy has seen.
    generation: Generation,
    /// The commit from which the next branch was started. `None` if the next branch has taken over from a running
    /// primary, and so has every write that was acknowledged up to `generation`.
    commit: Option<u64>,
}

/// The stored form of an [`Ancestor`]. A host's report has hundreds of them, so it has no field names.
#[derive(Serialize, Deserialize)]
struct AncestorFields(BranchId, u64, Option<u64>);

impl From<AncestorFields> for Ancestor {
    fn from(AncestorFields(branch, generation, commit): AncestorFields) -> Self {
        Self { branch, generation: Generation(generation), commit }
    }
}

impl From<Ancestor> for AncestorFields {
    fn from(ancestor: Ancestor) -> Self {
        Self(ancestor.branch, ancestor.generation.0, ancestor.commit)
    }
}

/// The branch of a copy, and the branches that led to it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Lineage {
    pub branch: BranchId,
    /// Newest first, each as `[branch, generation, commit]`.
    #[cfg_attr(feature = "openapi", schema(value_type = Vec<Vec<Option<u64>>>))]
    ancestors: Vec<Ancestor>,
}

impl Lineage {
    /// Returns the lineage of a primary that starts from a copy with this lineage, `generation` and `commit`.
    #[must_use]
    pub fn after_start(&self, branch: BranchId, generation: Generation, commit: u64) -> Self {
        self.with_branch(branch, Ancestor { branch: self.branch, generation, commit: Some(commit) })
    }

    /// Returns the lineage of a backup that takes over from the primary of `generation`.
    #[must_use]
    pub fn after_takeover(&self, branch: BranchId, generation: Generation) -> Self {
        self.with_branch(branch, Ancestor { branch: self.branch, generation, commit: None })
    }

    /// Returns the lineage of data with which an operator replaces all that this branch has.
    #[must_use]
    pub fn after_import(&self, branch: BranchId) -> Self {
        self.after_takeover(branch, Generation(ALL_GENERATIONS))
    }

    /// Returns whether `other` remembers this branch, but will soon forget it.
    pub(crate) fn is_far_behind(&self, other: &Self) -> bool {
        other.ancestors.iter().skip(OBSOLETE_BRANCHES - 1).any(|ancestor| ancestor.branch == self.branch)
    }

    fn has_branch(&self, branch: BranchId) -> bool {
        self.branch == branch || self.ancestors.iter().any(|ancestor| ancestor.branch == branch)
    }

    fn with_branch(&self, branch: BranchId, parent: Ancestor) -> Self {
        let mut ancestors = self.ancestors.clone();
        if parent.branch != BranchId::default() {
            ancestors.insert(0, parent);
        }
        ancestors.truncate(MAX_ANCESTORS);
        Self { branch, ancestors }
    }
}

/// What one copy of one disk holds.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DiskVersion {
    /// The generation in which the disk was last written; 0 if its workload has not used it yet.
    #[cfg_attr(feature = "openapi", schema(value_type = u64))]
    pub generation: Generation,
    pub lineage: Lineage,
    /// The commits of a volume, or the flushes of a VM's disk. `None` while a process writes the disk, and if the number
    /// cannot be read.
    pub commit: Option<u64>,
}

/// How a copy relates to another one that is about to be used or to replace it. Later variants are worse.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Containment {
    /// The copy has no acknowledged write that the other one lacks.
    Contained,
    /// That is likely, but cannot be proved.
    Unproven,
    /// The copy has this many more commits of the same branch.
    Ahead(u64),
    /// The copy has a branch, or a part of one, that the other one has left or never seen.
    Forked,
}

impl DiskVersion {
    /// Whether the disk has no label, as before its first use.
    pub(crate) fn is_unlabeled(&self) -> bool {
        self.generation == Generation(0) && self.lineage.branch == BranchId::default()
    }

    /// Whether this stands for the image of a volume that an idle copy lacks.
    #[must_use]
    pub fn is_missing(&self) -> bool {
        self.is_unlabeled() && self.commit == Some(0)
    }

    /// Whether both have the same writes.
    #[must_use]
    pub fn has_same_data(&self, other: &Self) -> bool {
        self.lineage.branch == other.lineage.branch && self.commit == other.commit
    }

    /// Returns whether the idle `other` has fewer commits, without an import to explain that. If it has taken over from this
    /// version's primary, its disk has lost writes since.
    pub(crate) fn has_more_commits_than(&self, other: &Self) -> bool {
        for ancestor in &other.lineage.ancestors {
            if ancestor.generation == Generation(ALL_GENERATIONS) {
                return false;
            }
            if ancestor.branch == self.lineage.branch {
                return other.commit.is_some() && self.commit > other.commit;
            }
        }
        false
    }

    /// Returns whether `other` contains this version.
    #[must_use]
    pub fn containment_in(&self, other: &Self) -> Containment {
        let branch = self.lineage.branch;
        if self.is_unlabeled() {
            return Containment::Contained;
        }
        if branch == BranchId::default() || other.lineage.branch == BranchId::default() {
            return Containment::Unproven;
        }
        if branch == other.lineage.branch {
            return match (self.commit, other.commit) {
                (Some(own), Some(other)) if own > other => Containment::Ahead(own - other),
                _ => Containment::Contained,
            };
        }
        // A disk that has lost writes may have been started below the commit at which an earlier branch ended.
        let mut lowest_start = u64::MAX;
        for ancestor in &other.lineage.ancestors {
            if ancestor.branch == branch {
                return self.containment_in_ancestor(ancestor, lowest_start, other.commit);
            }
            lowest_start = lowest_start.min(ancestor.commit.unwrap_or(u64::MAX));
        }
        // A branch that follows a remembered one is not forgotten. Generations would not show that across workloads.
        if self.lineage.ancestors.iter().any(|ancestor| other.lineage.has_branch(ancestor.branch)) {
            return Containment::Forked;
        }
        let oldest = other.lineage.ancestors.get(MAX_ANCESTORS - 1);
        // An import starts a branch without a new generation.
        let is_forgotten = oldest.is_some_and(|oldest| self.generation <= oldest.generation);
        if is_forgotten { Containment::Unproven } else { Containment::Forked }
    }

    /// `lowest_start` is the lowest commit from which a later branch was started, and `current` the other copy's commit.
    fn containment_in_ancestor(&self, ancestor: &Ancestor, lowest_start: u64, current: Option<u64>) -> Containment {
        let Some(end) = ancestor.commit else {
            return match self.commit {
                // The store has granted the next generation twice.
                _ if self.generation > ancestor.generation => Containment::Forked,
                Some(own) if own > lowest_start => Containment::Unproven,
                _ => Containment::Contained,
            };
        };
        let Some(own) = self.commit else { return Containment::Unproven };
        // A backup may have completed the commit that a power failure interrupted on the primary.
        if own > end.saturating_add(1) {
            return Containment::Forked;
        }
        let proven = end.min(lowest_start).min(current.unwrap_or(u64::MAX));
        if own > proven { Containment::Unproven } else { Containment::Contained }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(lineage: &Lineage, generation: Generation, commit: u64) -> DiskVersion {
        DiskVersion { generation, lineage: lineage.clone(), commit: Some(commit) }
    }

    #[test]
    fn copies_of_one_branch_are_ordered_by_their_commits() {
        let first = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        assert_eq!(
            version(&first, Generation(1), 5).containment_in(&version(&first, Generation(2), 5)),
            Containment::Contained
        );
        assert_eq!(
            version(&first, Generation(1), 9).containment_in(&version(&first, Generation(2), 5)),
            Containment::Ahead(4)
        );
        assert_eq!(DiskVersion::default().containment_in(&version(&first, Generation(1), 0)), Containment::Contained);
        assert_eq!(version(&first, Generation(1), 0).containment_in(&DiskVersion::default()), Containment::Unproven);
    }

    #[test]
    fn takeover_contains_its_generation_and_no_later_one() {
        let first = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        let second = version(&first.after_takeover(BranchId(2), Generation(3)), Generation(4), 10);
        assert_eq!(version(&first, Generation(3), 99).containment_in(&second), Containment::Contained);
        assert_eq!(version(&first, Generation(4), 10).containment_in(&second), Containment::Forked);
        assert_eq!(second.containment_in(&version(&first, Generation(4), 99)), Containment::Forked);
        let restarted = version(&second.lineage.after_start(BranchId(3), Generation(4), 7), Generation(6), 50);
        assert_eq!(version(&first, Generation(3), 9).containment_in(&restarted), Containment::Unproven);
    }

    #[test]
    fn start_contains_the_commits_before_it() {
        let first = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        let second = first.after_start(BranchId(2), Generation(1), 40);
        let relation = |commit, other| {
            version(&first, Generation(1), commit).containment_in(&version(&second, Generation(3), other))
        };
        assert_eq!(relation(40, 100), Containment::Contained);
        assert_eq!(relation(41, 100), Containment::Unproven);
        assert_eq!(relation(57, 100), Containment::Forked);
        assert_eq!(relation(40, 30), Containment::Unproven);
    }

    #[test]
    fn forgotten_branch_is_not_taken_for_a_fork() {
        let first = Lineage::default().after_start(BranchId(1), Generation(0), 0);
        let mut newest = first.clone();
        for generation in 1..=MAX_ANCESTORS as u32 + 1 {
            let relation =
                version(&first, Generation(1), 0).containment_in(&version(&newest, Generation(generation.into()), 0));
            assert_eq!(relation, Containment::Contained);
            newest = newest.after_takeover(BranchId(generation + 1), Generation(generation.into()));
        }
        assert_eq!(
            version(&first, Generation(1), 0).containment_in(&version(&newest, Generation(99), 0)),
            Containment::Unproven
        );
        assert_eq!(
            version(&first, Generation(2), 0).containment_in(&version(&newest, Generation(99), 0)),
            Containment::Unproven
        );
        let of_next_workload = version(&newest.after_start(BranchId(99), Generation(0), 0), Generation(1), 5);
        assert_eq!(of_next_workload.containment_in(&version(&newest, Generation(99), 0)), Containment::Forked);
    }
}
