//! Moves a store to another location while its cluster runs.
//!
//! ```text
//!                source      target
//!  before        Active      empty
//!  1. reserve    Active      Receiving     shows that the target takes writes
//!  2. seal       Moved       Receiving     the source decides nothing any more, and names the target
//!  3. copy       Moved       Receiving
//!  4. activate   Moved       Active
//! ```
//!
//! Invariants:
//! - [`relocate`] and [`finish`] never make two locations active: a target is activated only after its source is sealed for
//!   it, and a source is sealed for one target.
//! - The target has every write that the source has confirmed.
//! - Each write is a compare-and-swap of the [`Marker`], and gives it a value that it never had. A request that arrives late
//!   or twice has no effect, and of two processes that copy at once, one fails.
//!
//! After a failure before step 2, the source continues. After a later one, any host can call [`finish`].
//!
//! [`reserve_replacement`] starts a store without its source. Only the operator's confirmation then keeps the source from deciding.

use crate::kv::MAX_VALUE_BYTES;
use crate::{ArbiterId, Claim, Epoch, Location, Marker, MarkerState};
use alloc::string::String;
use alloc::vec::Vec;

/// etcd allows 128 operations in a transaction.
const MAX_BATCH_ITEMS: usize = 100;
/// More than the encoding adds to the key and the value of an entry, and more than a whole claim.
const ITEM_OVERHEAD_BYTES: usize = 1024;
/// A batch fits into a request to a witness.
const MAX_BATCH_BYTES: usize = 2 * MAX_VALUE_BYTES;

/// A part of a store's content.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Item {
    Claim(Claim),
    /// The target gives the entry a revision of its own.
    Entry {
        key: String,
        value: Vec<u8>,
    },
}

/// What a write does to the content of a location.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Change<'a> {
    None,
    /// Deletes all claims and entries.
    Clear,
    Add(&'a [Item]),
}

/// A location that can be the source or the target of a move. These operations work in every [`MarkerState`].
///
/// An operation fails if the location cannot be reached or refuses it, or if something that it reads is damaged. A write
/// that has failed may still have been applied.
pub trait Movable {
    type Error;

    /// Returns the marker, or `None` if there is no store.
    ///
    /// Fails as described at [`Movable`].
    fn marker(&mut self) -> Result<Option<Marker>, Self::Error>;

    /// If the marker is `expected`, applies `change`, and then replaces the marker with `new`. No other call of this method
    /// comes between. Returns whether the marker is `new` afterwards.
    ///
    /// Fails as described at [`Movable`].
    fn write(&mut self, expected: Option<&Marker>, change: Change<'_>, new: &Marker) -> Result<bool, Self::Error>;

    /// Returns all claims and entries. If the store is not active, that includes every write which it has confirmed.
    ///
    /// Fails as described at [`Movable`].
    fn export(&mut self) -> Result<Vec<Item>, Self::Error>;
}

/// Why a store has not moved.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum MoveError<E> {
    #[error(transparent)]
    Source(E),
    #[error(transparent)]
    Target(E),
    #[error("the target has the store of another cluster")]
    TargetInUse,
    #[error("another move of the store is in progress, or has just ended")]
    Conflict,
}

/// One attempt to move the store `id` to a location.
#[derive(Clone, Debug)]
pub struct Move {
    pub id: ArbiterId,
    pub to: Location,
    /// A random number that no other attempt has.
    pub attempt: u64,
}

impl Move {
    fn marker(&self, state: MarkerState) -> Marker {
        Marker { id: self.id, epoch: self.to.epoch, state }
    }

    fn sealed_marker(&self) -> Marker {
        self.marker(MarkerState::Moved { url: self.to.url.clone() })
    }

    fn receiving_marker(&self, step: u64) -> Marker {
        self.marker(MarkerState::Receiving { step: self.attempt.wrapping_add(step) })
    }

    /// Returns whether a target with this marker has taken part in a move that is not older than this one.
    fn is_overtaken_by(&self, target: &Marker) -> bool {
        match target.state {
            // An attempt that has failed before it sealed the source leaves such a marker behind.
            MarkerState::Receiving { .. } => target.epoch.moves() > self.to.epoch.moves(),
            _ => target.epoch.moves() >= self.to.epoch.moves(),
        }
    }
}

fn write_target<L: Movable>(
    target: &mut L,
    expected: Option<&Marker>,
    change: Change<'_>,
    new: &Marker,
) -> Result<(), MoveError<L::Error>> {
    match target.write(expected, change, new) {
        Ok(true) => Ok(()),
        Ok(false) => Err(MoveError::Conflict),
        Err(error) => Err(MoveError::Target(error)),
    }
}

/// Returns the marker of a target whose content `request` may overwrite.
fn check_target<L: Movable>(target: &mut L, request: &Move) -> Result<Option<Marker>, MoveError<L::Error>> {
    let marker = target.marker().map_err(MoveError::Target)?;
    match &marker {
        Some(own) if own.id == request.id && request.is_overtaken_by(own) => Err(MoveError::Conflict),
        Some(own) if own.id == request.id => Ok(marker),
        // A new witness has a store of its own, with no content.
        _ if target.export().map_err(MoveError::Target)?.is_empty() => Ok(marker),
        _ => Err(MoveError::TargetInUse),
    }
}

/// Takes the first step of a move from the active store `source`, which changes nothing there. The epoch of `request` must
/// follow that of `source`. Both may be one location with two URLs. Returns the marker of `source`, for [`relocate`].
///
/// Fails with `Conflict` if `source` is not active or another move comes between, and with `TargetInUse`.
pub fn reserve<L: Movable>(source: &mut L, target: &mut L, request: &Move) -> Result<Marker, MoveError<L::Error>> {
    let is_current = |marker: &Marker| {
        marker.id == request.id
            && marker.state == MarkerState::Active
            && marker.epoch.moves() < request.to.epoch.moves()
    };
    let active = source.marker().map_err(MoveError::Source)?.filter(is_current).ok_or(MoveError::Conflict)?;
    // A store that cannot be read must not be sealed.
    source.export().map_err(MoveError::Source)?;
    let found = check_target(target, request)?;
    let may_be_source = found.as_ref() == Some(&active);
    if !may_be_source {
        write_target(target, found.as_ref(), Change::None, &request.receiving_marker(0))?;
    }
    Ok(active)
}

/// Takes the other steps after [`reserve`], which has returned `active`.
///
/// Fails with `Conflict` if another move comes between. If `source` was sealed before an error, [`finish`] completes the
/// move.
pub fn relocate<L: Movable>(
    source: &mut L,
    active: &Marker,
    target: &mut L,
    request: &Move,
) -> Result<(), MoveError<L::Error>> {
    if !source.write(Some(active), Change::None, &request.sealed_marker()).map_err(MoveError::Source)? {
        return Err(MoveError::Conflict);
    }
    finish(source, target, &Move { attempt: request.attempt.wrapping_add(1), ..request.clone() })
}

/// Completes the move for which `source` is sealed, unless it is complete.
///
/// Fails with `Conflict` if `source` is not sealed for `request`, or if another process or move comes between. The call
/// can be repeated with another `attempt`.
pub fn finish<L: Movable>(source: &mut L, target: &mut L, request: &Move) -> Result<(), MoveError<L::Error>> {
    let active = request.marker(MarkerState::Active);
    let sealed = request.sealed_marker();
    let found = target.marker().map_err(MoveError::Target)?.ok_or(MoveError::Conflict)?;
    if found == active {
        return Ok(());
    }
    if found == sealed {
        // The target is the source itself.
        return write_target(target, Some(&found), Change::None, &active);
    }
    if found.id != request.id || request.is_overtaken_by(&found) {
        return Err(MoveError::Conflict);
    }
    // A source that is sealed before and after the export has not changed in between.
    require_marker(source, &sealed)?;
    let content = source.export().map_err(MoveError::Source)?;
    require_marker(source, &sealed)?;
    write_target(target, Some(&found), Change::None, &request.receiving_marker(0))?;
    replace(target, &content, request)
}

fn require_marker<L: Movable>(source: &mut L, expected: &Marker) -> Result<(), MoveError<L::Error>> {
    let found = source.marker().map_err(MoveError::Source)?;
    if found.as_ref() == Some(expected) { Ok(()) } else { Err(MoveError::Conflict) }
}

/// Returns the epoch for [`reserve_replacement`], if `newest` is the greatest one that the reachable hosts and the target know.
#[must_use]
pub fn replacement_epoch(newest: Epoch, random: u32) -> Epoch {
    // The lost store may have been sealed for the next one.
    newest.next(0).next(random)
}

/// Takes the first step of making `target` the store, although the previous one was not sealed. Returns the content for
/// [`replace`]: the entries in `known` or, if there are none, those of a restored copy of the store at `target`.
///
/// The content has no claims, because an old one could let a replaced replica win. The hosts write theirs back.
///
/// Fails with `Conflict` if the target has taken part in a later move, and with `TargetInUse`.
pub fn reserve_replacement<L: Movable>(
    target: &mut L,
    known: Vec<Item>,
    request: &Move,
) -> Result<Vec<Item>, MoveError<L::Error>> {
    let found = check_target(target, request)?;
    let is_copy = found.as_ref().is_some_and(|marker| marker.state == MarkerState::Active);
    let mut content = if known.is_empty() && is_copy { target.export().map_err(MoveError::Target)? } else { known };
    content.retain(|item| matches!(item, Item::Entry { .. }));
    write_target(target, found.as_ref(), Change::None, &request.receiving_marker(0))?;
    Ok(content)
}

/// Keeps the store at `location` from deciding, because the cluster uses `current` now. Does nothing if `location` has no
/// older state of the store `id`.
///
/// Fails with the error of `location`.
pub fn abandon<L: Movable>(location: &mut L, id: ArbiterId, current: &Location) -> Result<(), L::Error> {
    let replaced = Marker { id, epoch: current.epoch, state: MarkerState::Replaced { url: current.url.clone() } };
    while let Some(found) = location.marker()?
        && found.id == id
        && found.epoch < current.epoch
    {
        location.write(Some(&found), Change::None, &replaced)?;
    }
    Ok(())
}

/// Replaces the content of `target`, which `request` has reserved, and activates it.
///
/// Fails with `Conflict` if another attempt has reserved it since.
pub fn replace<L: Movable>(target: &mut L, content: &[Item], request: &Move) -> Result<(), MoveError<L::Error>> {
    let mut current = request.receiving_marker(0);
    let changes = [Change::Clear].into_iter().chain(batches(content).into_iter().map(Change::Add));
    for (step, change) in (1..).zip(changes) {
        let next = request.receiving_marker(step);
        write_target(target, Some(&current), change, &next)?;
        current = next;
    }
    write_target(target, Some(&current), Change::None, &request.marker(MarkerState::Active))
}

fn batches(content: &[Item]) -> Vec<&[Item]> {
    let mut batches = Vec::new();
    let mut start = 0;
    let mut batch_bytes = 0;
    for (index, item) in content.iter().enumerate() {
        let item_bytes = match item {
            Item::Claim(_) => ITEM_OVERHEAD_BYTES,
            Item::Entry { value, .. } => ITEM_OVERHEAD_BYTES + value.len(),
        };
        if index - start == MAX_BATCH_ITEMS || batch_bytes + item_bytes > MAX_BATCH_BYTES {
            batches.push(&content[start..index]);
            start = index;
            batch_bytes = 0;
        }
        batch_bytes += item_bytes;
    }
    if start < content.len() {
        batches.push(&content[start..]);
    }
    batches
}
