//! A structure in the guest's memory, its fields read by name.

use crate::btf::Place;
use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;

/// A copy of a structure. What is not there, or not readable, is `None`.
#[derive(Clone)]
pub struct Record<'k> {
    kernel: &'k Kernel<'k>,
    of: &'static str,
    /// Where it is in the guest.
    pub addr: u64,
    bytes: Vec<u8>,
}

impl<'k> Record<'k> {
    pub(crate) fn new(kernel: &'k Kernel<'k>, of: &'static str, addr: u64, bytes: Vec<u8>) -> Self {
        Self { kernel, of, addr, bytes }
    }

    fn place(&self, path: &'static str) -> Option<Place> {
        self.kernel.place(self.of, path)
    }

    /// A field as a number, or a pointer; also a structure around one, such as `atomic_t`.
    #[must_use]
    pub fn num(&self, path: &'static str) -> Option<u64> {
        self.place(path)?.number(&self.bytes)
    }

    /// The same with its sign.
    #[must_use]
    pub fn int(&self, path: &'static str) -> Option<i64> {
        let place = self.place(path)?;
        let unused = 64u32.checked_sub(place.size.checked_mul(8)?)?;
        Some((place.number(&self.bytes)? << unused).cast_signed() >> unused)
    }

    /// An element of an array of numbers.
    #[must_use]
    pub fn nth(&self, path: &'static str, index: u32) -> Option<u64> {
        self.place(path)?.nth(index)?.number(&self.bytes)
    }

    /// Where a field is in the guest.
    #[must_use]
    pub fn addr_of(&self, path: &'static str) -> Option<u64> {
        self.addr.checked_add(self.place(path)?.offset.into())
    }

    /// A field that is text, up to its first zero.
    #[must_use]
    pub fn text(&self, path: &'static str) -> Option<String> {
        let place = self.place(path)?;
        let bytes = self.bytes.get(place.offset as usize..)?.get(..place.size as usize)?;
        Some(text_of(bytes))
    }

    /// What a pointer points to.
    #[must_use]
    pub fn follow(&self, path: &'static str, of: &'static str) -> Option<Self> {
        self.kernel.record(of, self.num(path).filter(|addr| *addr != 0)?)
    }

    /// An element of an array of structures.
    #[must_use]
    pub fn part(&self, path: &'static str, index: u32, of: &'static str) -> Option<Self> {
        let place = self.place(path)?.nth(index)?;
        let bytes = self.bytes.get(place.offset as usize..)?.get(..place.size as usize)?;
        let addr = self.addr.checked_add(place.offset.into())?;
        Some(Self { kernel: self.kernel, of, addr, bytes: bytes.to_vec() })
    }

    /// A doubleword of a field that has several.
    pub(crate) fn part_word(&self, path: &'static str, index: u32) -> Option<u64> {
        let place = self.place(path)?;
        Place { stride: 8, ..place }.nth(index)?.number(&self.bytes)
    }

    /// How many elements an array has: no more than the structure has room for, whatever the guest's types say.
    #[must_use]
    pub fn count(&self, path: &'static str) -> u32 {
        let fits = |place: Place| {
            let room = u32::try_from(self.bytes.len()).ok()?.saturating_sub(place.offset);
            place.size.min(room).checked_div(place.stride)
        };
        self.place(path).and_then(fits).unwrap_or(0)
    }
}

/// Bytes up to the first zero.
pub(crate) fn text_of(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}
