//! The guest's memory: a file without a name, of which parts are mapped where the guest has them.
//!
//! Invariant: what is mapped, and what is read and written by address, lies in [`GUEST`], where nothing of this process's own
//! is ([`is_free`]); so no call here can change what Rust knows of.

use crate::file::{self, CHUNK, KEPT, MARKS, OBJECTS, PAGE};
use pollux_libos::Protection;
use rustix::fs::FallocateFlags;
use rustix::mm::{MapFlags, MprotectFlags, ProtFlags};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;

/// What programs may map (`libos`, `arch::ADDRESSES`).
pub(crate) const GUEST: Range<u64> = 0x10_0000..0x5000_0000_0000;
/// Where patched system calls jump to (`patch`): near to programs with fixed addresses, and near to libraries.
pub(crate) const LOW: Range<u64> = 0x6_0000..0x10_0000;
/// See [`LOW`].
pub(crate) const HIGH: Range<u64> = GUEST.end..GUEST.end + 0xa_0000;

/// Where the root image is mapped, in every process that has this machine: the library OS remembers it by its address.
const ROOT: usize = 0x6800_0000_0000;

/// The file, what a snapshot still needs of it, and what has changed.
///
/// While there is an image, what it needs is kept before it changes: the guest's own stores fault for that ([`Ram::is_held`]),
/// and whatever is changed from here goes through [`Ram::write`] and its kin.
pub(crate) struct Ram {
    file: File,
    image: RefCell<Option<Image>>,
    notes: RefCell<Option<Notes>>,
}

/// What has changed since some step. Nothing of it is kept.
struct Notes {
    /// As an image's.
    next: u64,
    /// Pages that have been written to, by their numbers.
    pages: BTreeSet<u64>,
    /// Parts of which nobody knows.
    unknown: Vec<Range<u64>>,
}

/// Whether there was something at a place when what is from `next` on had not been used.
fn was_there(offset: u64, next: u64) -> bool {
    offset < next || offset >= OBJECTS
}

/// What memory was when a snapshot was begun.
struct Image {
    /// From here to [`OBJECTS`] nothing had been used.
    next: u64,
    /// Chunks that have been kept, by their numbers.
    kept: BTreeSet<u64>,
    /// What nobody maps any more, and is given back when the image is not needed.
    gone: Vec<Range<u64>>,
}

fn flags(protection: Protection) -> ProtFlags {
    let mut flags = ProtFlags::empty();
    flags.set(ProtFlags::READ, protection.read);
    flags.set(ProtFlags::WRITE, protection.write);
    flags.set(ProtFlags::EXEC, protection.execute);
    flags
}

fn is_guests(range: &Range<u64>) -> bool {
    range.start <= range.end
        && [GUEST, LOW, HIGH].iter().any(|all| all.start <= range.start && range.end <= all.end)
}

/// Whether this process has nothing of its own where the guest's memory goes.
pub(crate) fn is_free() -> io::Result<bool> {
    let maps = std::fs::read_to_string("/proc/self/maps")?;
    let start = |line: &str| u64::from_str_radix(line.split('-').next().unwrap_or_default(), 16).ok();
    Ok(maps.lines().all(|line| start(line).is_some_and(|start| start >= HIGH.end)))
}

impl Ram {
    pub(crate) fn new(file: File) -> Self {
        Self { file, image: RefCell::new(None), notes: RefCell::new(None) }
    }

    /// A snapshot begins: of what there is now it will read all below `next`, and all objects.
    pub(crate) fn freeze(&self, next: u64) {
        *self.image.borrow_mut() = Some(Image { next, kept: BTreeSet::new(), gone: Vec::new() });
    }

    /// Nobody needs the image any more. Whether there was one.
    pub(crate) fn thaw(&self) -> io::Result<bool> {
        let Some(image) = self.image.take() else { return Ok(false) };
        self.clear(KEPT..MARKS + file::END / CHUNK)?;
        image.gone.into_iter().try_for_each(|part| self.clear(part))?;
        Ok(true)
    }

    /// Notes from here on what changes: see [`Ram::changed`].
    pub(crate) fn note(&self, next: u64) {
        let (pages, unknown) = Default::default();
        *self.notes.borrow_mut() = Some(Notes { next, pages, unknown });
    }

    /// Notes nothing any more. Whether it did.
    pub(crate) fn forget_notes(&self) -> bool {
        self.notes.take().is_some()
    }

    /// How many pages have changed since [`Ram::note`], if that is noted.
    pub(crate) fn noted(&self) -> Option<u64> {
        self.notes.borrow().as_ref().map(|notes| notes.pages.len() as u64)
    }

    /// How much of memory the guest may write to at once when it has faulted.
    pub(crate) fn grain(&self) -> u64 {
        if self.notes.borrow().is_some() { PAGE } else { CHUNK }
    }

    /// Nobody will know what changes in a part.
    pub(crate) fn lose_sight(&self, part: Range<u64>) {
        if let Some(notes) = &mut *self.notes.borrow_mut() {
            notes.unknown.push(part);
        }
    }

    /// What has been written to of a part since [`Ram::note`], or ever if nothing is noted: whole pages. What is now as it was
    /// then counts, too, for it may have been otherwise in between.
    pub(crate) fn changed(&self, part: Range<u64>) -> Vec<Range<u64>> {
        let notes = self.notes.borrow();
        let is_unknown = |notes: &&Notes| {
            let overlaps = |lost: &Range<u64>| lost.start < part.end && part.start < lost.end;
            !was_there(part.start, notes.next) || notes.unknown.iter().any(overlaps)
        };
        let Some(notes) = notes.as_ref().filter(|notes| !is_unknown(notes)) else {
            return self.touched(part);
        };
        let mut all = Vec::<Range<u64>>::new();
        for page in notes.pages.range(part.start / PAGE..part.end.div_ceil(PAGE)) {
            let page = page * PAGE..(page + 1) * PAGE;
            match all.last_mut() {
                Some(last) if last.end == page.start => last.end = page.end,
                _ => all.push(page),
            }
        }
        all
    }

    /// Whether the guest may not write to what is there before [`Ram::keep`]: an image needs it, or its changes are noted.
    pub(crate) fn is_held(&self, offset: u64) -> bool {
        let image = self.image.borrow().as_ref().map(|image| image.next);
        let notes = self.notes.borrow().as_ref().map(|notes| notes.next);
        image.into_iter().chain(notes).any(|next| was_there(offset, next))
    }

    /// Keeps what an image needs of a part that is about to change, and notes that.
    pub(crate) fn keep(&self, part: Range<u64>) -> io::Result<()> {
        if let Some(notes) = &mut *self.notes.borrow_mut() {
            let pages = part.start / PAGE..part.end.div_ceil(PAGE);
            notes.pages.extend(pages.filter(|page| was_there(page * PAGE, notes.next)));
        }
        let mut image = self.image.borrow_mut();
        let Some(image) = &mut *image else { return Ok(()) };
        for chunk in part.start / CHUNK..part.end.div_ceil(CHUNK) {
            let offset = chunk * CHUNK;
            if offset >= image.next && offset < OBJECTS || !image.kept.insert(chunk) {
                continue;
            }
            let mut bytes = [0; CHUNK as usize];
            self.file.read_exact_at(&mut bytes, offset)?;
            self.write_sparse(KEPT + offset, &bytes)?;
            // Before the original changes: see `file::read_kept`.
            self.file.write_all_at(&[1], MARKS + chunk)?;
        }
        Ok(())
    }

    /// Maps what the file has from `offset` on, in place of what was there.
    pub(crate) fn map(&self, range: Range<u64>, offset: u64, protection: Protection) -> io::Result<()> {
        assert!(is_guests(&range), "{range:x?} is not the guest's");
        // SAFETY: nothing of Rust's is in that range, and nothing will be, for whatever is mapped otherwise is far away.
        unsafe {
            rustix::mm::mmap(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
                flags(protection),
                MapFlags::SHARED | MapFlags::FIXED | MapFlags::NORESERVE,
                &self.file,
                offset,
            )?;
        }
        Ok(())
    }

    /// Other protection for what is mapped.
    pub(crate) fn protect(range: Range<u64>, protection: Protection) -> io::Result<()> {
        assert!(is_guests(&range), "{range:x?} is not the guest's");
        let bits = MprotectFlags::from_bits_retain(flags(protection).bits());
        // SAFETY: as for `map`.
        unsafe {
            rustix::mm::mprotect(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
                bits,
            )?;
        }
        Ok(())
    }

    /// Nothing is mapped there any more.
    pub(crate) fn unmap(range: Range<u64>) -> io::Result<()> {
        assert!(is_guests(&range), "{range:x?} is not the guest's");
        // SAFETY: as for `map`.
        unsafe {
            rustix::mm::munmap(
                std::ptr::with_exposed_provenance_mut(range.start as usize),
                (range.end - range.start) as usize,
            )?;
        }
        Ok(())
    }

    /// Copies out of the file.
    pub(crate) fn read(&self, offset: u64, to: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(to, offset)
    }

    /// Copies into the file, and so to wherever that is mapped.
    pub(crate) fn write(&self, offset: u64, from: &[u8]) -> io::Result<()> {
        self.keep(offset..offset + from.len() as u64)?;
        self.file.write_all_at(from, offset)
    }

    /// Writes whole pages to where nothing is. Those that are all zero take no memory.
    fn write_sparse(&self, mut offset: u64, from: &[u8]) -> io::Result<()> {
        let (pages, _) = from.as_chunks::<{ PAGE as usize }>();
        for run in pages.split(|page| page == &[0; PAGE as usize]) {
            self.file.write_all_at(run.as_flattened(), offset)?;
            offset += (run.len() as u64 + 1) * PAGE;
        }
        Ok(())
    }

    /// Gives back the memory of a part that nobody will look at again.
    pub(crate) fn forget(&self, part: Range<u64>) -> io::Result<()> {
        if let Some(image) = &mut *self.image.borrow_mut()
            && was_there(part.start, image.next)
        {
            image.gone.push(part);
            return Ok(());
        }
        self.clear(part)
    }

    /// Makes zeros of a part, and gives its memory back.
    pub(crate) fn clear(&self, part: Range<u64>) -> io::Result<()> {
        if self.image.borrow().is_some() || self.notes.borrow().is_some() {
            self.touched(part.clone()).into_iter().try_for_each(|touched| self.keep(touched))?;
        }
        let how = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        Ok(rustix::fs::fallocate(&self.file, how, part.start, part.end - part.start)?)
    }

    /// The first byte of a part that has ever been touched.
    pub(crate) fn next_data(&self, part: Range<u64>) -> Option<u64> {
        file::next_data(&self.file, part)
    }

    /// The parts of a part that have ever been touched.
    pub(crate) fn touched(&self, part: Range<u64>) -> Vec<Range<u64>> {
        file::touched(&self.file, part)
    }

    /// Copies what has been touched of a part to another place, where nothing has.
    pub(crate) fn copy(&self, part: Range<u64>, to: u64) -> io::Result<()> {
        let (mut buffer, mut at) = ([0; CHUNK as usize], part.start);
        // Not by `touched`: to find where data ends takes as long as there is data, however little of it is wanted.
        while let Some(start) = self.next_data(at..part.end) {
            let piece = &mut buffer[..CHUNK.min(part.end - start) as usize];
            self.read(start, piece)?;
            self.write_sparse(to + (start - part.start), piece)?;
            at = start + piece.len() as u64;
        }
        Ok(())
    }
}

/// Copies from guest addresses. Whoever calls has looked at the map: an address that cannot be read ends the process.
pub(crate) fn read(addr: u64, to: &mut [u8]) {
    assert!(is_guests(&(addr..addr.saturating_add(to.len() as u64))), "{addr:#x} is not the guest's");
    let from: *const u8 = std::ptr::with_exposed_provenance(addr as usize);
    // SAFETY: nothing of Rust's is there, and guest code stands still.
    unsafe { from.copy_to_nonoverlapping(to.as_mut_ptr(), to.len()) };
}

/// Copies to guest addresses; see [`read`].
pub(crate) fn write(addr: u64, from: &[u8]) {
    assert!(is_guests(&(addr..addr.saturating_add(from.len() as u64))), "{addr:#x} is not the guest's");
    let to: *mut u8 = std::ptr::with_exposed_provenance_mut(addr as usize);
    // SAFETY: as for `read`.
    unsafe { to.copy_from_nonoverlapping(from.as_ptr(), from.len()) };
}

/// The root image, mapped.
pub(crate) struct Root(&'static [u8]);

impl Root {
    /// Maps the root image of a machine's file. Once in a process.
    pub(crate) fn new(file: &File, bytes: u64) -> io::Result<Self> {
        let len = usize::try_from(bytes).map_err(io::Error::other)?;
        if len == 0 {
            return Ok(Self(&[]));
        }
        let (place, how) =
            (std::ptr::with_exposed_provenance_mut(ROOT), MapFlags::SHARED | MapFlags::FIXED_NOREPLACE);
        // SAFETY: nothing is there, or this fails; nobody unmaps it, and nobody writes to that part of the file after the
        // node has.
        let bytes = unsafe {
            let place = rustix::mm::mmap(place, len, ProtFlags::READ, how, file, file::ROOT)?;
            std::slice::from_raw_parts(place.cast::<u8>(), len)
        };
        Ok(Self(bytes))
    }
}

impl AsRef<[u8]> for Root {
    fn as_ref(&self) -> &[u8] {
        self.0
    }
}
