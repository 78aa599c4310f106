//! The side of a copy that becomes the new backup.
//!
//! Invariants: what it says it has is on stable storage, and is the content of one instant of the source's disks. An
//! image that is half copied is marked as such before its first byte changes, so that no VM starts from it. One that is
//! there to be read only is compared and never changed, unless it is blank or a copy into it was broken off.
//!
//! Not here: serving the images, which begins when they are whole.

use super::{ResyncError, Sums, extents_of};
#[cfg(any(test, feature = "fault-injection"))]
use crate::fault::DiskFaults;
use crate::image::Image;
use crate::label::{self, DiskLabel};
use pollux_codec::mirror::{EXTENT_BYTES, Have, Mirror, Plan, Point};
use pollux_types::{DiskOp, SlotId};
use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

/// So many bytes are written before they are put on stable storage: no wait for that is longer than the source's patience.
const SYNC_EVERY_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Phase {
    Waiting,
    Copying,
    Whole,
}

/// Takes a copy in.
#[derive(Debug)]
pub struct Target {
    disks: Vec<(SlotId, Image)>,
    phase: Phase,
    sums: Sums,
    outbox: VecDeque<Vec<u8>>,
    mark: DiskLabel,
    /// The images are no longer what they were.
    has_written: bool,
    /// Bytes written since all was on stable storage.
    unsynced_bytes: u64,
    /// Images that are there to be read only, and that the copy fills.
    filled: Vec<SlotId>,
    #[cfg(any(test, feature = "fault-injection"))]
    faults: Option<DiskFaults>,
}

impl Target {
    /// Into these images, which have the sizes of the source's and are nobody else's. `mark`: whose they are from then on.
    #[must_use]
    pub fn new(disks: Vec<(SlotId, Image)>, mark: DiskLabel) -> Self {
        disks.iter().for_each(|(_, image)| image.keep_changes());
        Self {
            disks,
            phase: Phase::Waiting,
            sums: Sums::new(0),
            outbox: VecDeque::new(),
            mark,
            has_written: false,
            unsynced_bytes: 0,
            filled: Vec::new(),
            #[cfg(any(test, feature = "fault-injection"))]
            faults: DiskFaults::of_process(),
        }
    }

    #[cfg(test)]
    pub(crate) fn set_faults(&mut self, faults: DiskFaults) {
        self.faults = Some(faults);
    }

    /// What is to be carried to the source; also after an error, whose reason it is then.
    pub fn poll_frame(&mut self) -> Option<Vec<u8>> {
        self.outbox.pop_front()
    }

    /// The images are those of the instant.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        self.phase == Phase::Whole
    }

    /// The images, to be served: only if they are whole.
    pub fn into_images(mut self) -> Result<Vec<(SlotId, Image)>, ResyncError> {
        if !self.is_whole() {
            return Err(ResyncError::Unexpected("it wants a disk served that is half a copy"));
        }
        for slot in std::mem::take(&mut self.filled) {
            // Nobody marks it again.
            label::remove(self.image(slot)?.path())
                .map_err(|error| ResyncError::DiskLabel(Arc::new(error)))?;
            self.open_again(slot, true)?;
        }
        Ok(self.disks)
    }

    fn open_again(&mut self, slot: SlotId, read_only: bool) -> Result<(), ResyncError> {
        let Some(at) = self.disks.iter().position(|(other, _)| *other == slot) else { return Ok(()) };
        // Both at once are refused, like any two users of an image.
        let path = self.disks.remove(at).1.path().to_owned();
        let image =
            Image::open(&path, read_only, true).map_err(|error| ResyncError::Disks(error.to_string()))?;
        self.disks.insert(at, (slot, image));
        Ok(())
    }

    /// Of the images that are there to be read only, those are filled in which there is nothing to lose.
    fn open_to_fill(&mut self) -> Result<(), ResyncError> {
        let is_half = |image: &Image| matches!(label::read(image.path()), Ok(Some(mark)) if mark.unfinished);
        let may_fill =
            |image: &Image| image.is_read_only() && (image.next_data(0).is_none() || is_half(image));
        let blank = self.disks.iter().filter(|(_, image)| may_fill(image)).map(|(slot, _)| *slot);
        self.filled = blank.collect();
        self.filled.clone().into_iter().try_for_each(|slot| self.open_again(slot, false))
    }

    /// Whatever stands there, of whatever generation: it is not true any more.
    fn put_marks(&self, mark: &DiskLabel) -> Result<(), ResyncError> {
        let ours = self.disks.iter().filter(|(_, image)| !image.is_read_only());
        ours.map(|(_, image)| label::write(image.path(), mark)).try_for_each(|written| match written {
            Ok(_) => Ok(()),
            Err(error) => Err(ResyncError::DiskLabel(Arc::new(error))),
        })
    }

    /// Takes in what the source says. Writes to the disks, and so may take as long as they do.
    pub fn handle_frame(&mut self, frame: &[u8]) -> Result<(), ResyncError> {
        let handled = Mirror::decode(frame).map_err(ResyncError::from).and_then(|frame| self.handle(frame));
        if let Err(error) = &handled
            && !matches!(error, ResyncError::OtherSide(_))
        {
            self.outbox.push_back(Mirror::Failed { reason: error.to_string() }.encode());
        }
        handled
    }

    fn handle(&mut self, frame: Mirror) -> Result<(), ResyncError> {
        match (frame, self.phase) {
            (Mirror::Failed { reason }, _) => return Err(ResyncError::OtherSide(reason)),
            (Mirror::Begin { seed, disks }, Phase::Waiting) => {
                self.sums = Sums::new(seed);
                self.open_to_fill()?;
                let have = self.look(&disks)?;
                self.outbox.push_back(Mirror::Have(have).encode());
                self.phase = Phase::Copying;
            }
            (Mirror::Sums { slot, sums }, Phase::Copying) => {
                let image = self.image(slot)?;
                let mut extents = Vec::new();
                for (extent, theirs) in sums {
                    if extent >= extents_of(image.bytes()) {
                        return Err(ResyncError::Unexpected("it names a place beyond the end of a disk"));
                    }
                    if self.sums.extent(image, extent)? != theirs {
                        extents.push((extent, self.sums.blocks(image, extent)?));
                    }
                }
                self.outbox.push_back(Mirror::Differ { slot, extents }.encode());
            }
            (Mirror::Data { slot, offset, bytes: data }, Phase::Copying) => {
                self.write(slot, offset, data.len() as u64, &DiskOp::Write { offset, data })?;
            }
            (Mirror::Zero { slot, offset, len }, Phase::Copying) => {
                self.write(slot, offset, len, &DiskOp::Zero { offset, len, unmap: true })?;
            }
            (Mirror::End { point }, Phase::Copying) => {
                self.sync()?;
                self.disks.iter().for_each(|(_, image)| {
                    image.with_changes(|changes| changes.begin(point));
                });
                self.put_marks(&self.mark)?;
                self.outbox.push_back(Mirror::Whole.encode());
                self.phase = Phase::Whole;
            }
            _ => return Err(ResyncError::Unexpected("a frame that does not belong there")),
        }
        Ok(())
    }

    fn image(&self, slot: SlotId) -> Result<&Image, ResyncError> {
        let disk = self.disks.iter().find(|(other, _)| *other == slot);
        disk.map(|(_, image)| image).ok_or(ResyncError::Unexpected("it names a disk that is not copied"))
    }

    fn sync(&mut self) -> Result<(), ResyncError> {
        self.unsynced_bytes = 0;
        let mut ours = self.disks.iter().filter(|(_, image)| !image.is_read_only());
        ours.try_for_each(|(_, image)| image.sync().map_err(fault(image, 0)))
    }

    fn write(&mut self, slot: SlotId, offset: u64, len: u64, op: &DiskOp) -> Result<(), ResyncError> {
        let image = self.image(slot)?;
        if offset.checked_add(len).is_none_or(|end| end > image.bytes()) {
            return Err(ResyncError::Unexpected("it writes beyond the end of a disk"));
        }
        if image.is_read_only() {
            return compare(image, offset, len, op);
        }
        if !self.has_written {
            self.put_marks(&self.mark.unfinished())?;
            self.has_written = true;
        }
        let image = self.image(slot)?;
        #[cfg(any(test, feature = "fault-injection"))]
        self.faults.iter().try_for_each(|faults| faults.strike(op)).map_err(fault(image, offset))?;
        image.perform(op).map_err(fault(image, offset))?;
        self.unsynced_bytes += len;
        if self.unsynced_bytes >= SYNC_EVERY_BYTES { self.sync() } else { Ok(()) }
    }

    /// Compares the disks with the source's, and says what is there already.
    fn look(&self, plans: &[Plan]) -> Result<Vec<Have>, ResyncError> {
        let disks = |what: String| Err(ResyncError::Disks(what));
        if plans.len() != self.disks.len() {
            let (theirs, ours) = (plans.len(), self.disks.len());
            return disks(format!("the VM has {theirs} replicated disks, and this host was given {ours}"));
        }
        let mut have = Vec::new();
        for Plan { slot, bytes, data_bytes, points } in plans {
            let Some((_, image)) = self.disks.iter().find(|(other, _)| other == slot) else {
                return disks(format!("the VM has a replicated disk {slot}, and this host was given none"));
            };
            let (path, ours) = (image.path().display(), image.bytes());
            if ours != *bytes {
                return disks(format!("disk image {path} has {ours} bytes, and the VM's disk {bytes}"));
            }
            let (needed_bytes, free_bytes) =
                (data_bytes.saturating_sub(image.data_bytes()), image.free_bytes());
            if needed_bytes > free_bytes && !image.is_read_only() {
                return Err(ResyncError::NoRoom { path: image.path().into(), needed_bytes, free_bytes });
            }
            let since = |point: &Point| {
                let runs = image.with_changes(|changes| Ok(changes.since(point))).flatten()?;
                Some(Have::Since(*point, runs))
            };
            have.push(match points.iter().find_map(since) {
                _ if image.next_data(0).is_none() => Have::Blank,
                Some(have) => have,
                None => Have::Unknown,
            });
        }
        Ok(have)
    }
}

/// What would be written to an image that is there to be read only must be in it already.
fn compare(image: &Image, offset: u64, len: u64, op: &DiskOp) -> Result<(), ResyncError> {
    if len > EXTENT_BYTES {
        return Err(ResyncError::Unexpected("it compares too much at once"));
    }
    let fault = |source| ResyncError::Read { path: image.path().into(), offset, source: Arc::new(source) };
    let ours = image.read(offset, len as usize).map_err(fault)?;
    let is_equal = match op {
        DiskOp::Write { data, .. } => ours == *data,
        _ => ours.iter().all(|byte| *byte == 0),
    };
    let path = image.path().display();
    let differs = || {
        ResyncError::Disks(format!(
            "disk image {path} is to be read only here, and holds something else than the VM's disk: give this host a copy of that one, or a blank image, which is filled"
        ))
    };
    is_equal.then_some(()).ok_or_else(differs)
}

fn fault(image: &Image, offset: u64) -> impl FnOnce(io::Error) -> ResyncError + '_ {
    move |source| ResyncError::Write { path: image.path().into(), offset, source: Arc::new(source) }
}
