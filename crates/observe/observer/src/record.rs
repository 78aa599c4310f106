//! A copy of a guest structure whose fields are read by name.

use crate::btf::Field;
use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;

/// A guest structure. Accessors return `None` for a missing or unreadable field.
#[derive(Clone)]
pub struct Record<'k> {
    kernel: &'k Kernel<'k>,
    type_name: &'static str,
    /// The structure's virtual address.
    pub addr: u64,
    bytes: Vec<u8>,
}

impl<'k> Record<'k> {
    pub(crate) fn new(kernel: &'k Kernel<'k>, type_name: &'static str, addr: u64, bytes: Vec<u8>) -> Self {
        Self { kernel, type_name, addr, bytes }
    }

    fn field(&self, path: &'static str) -> Option<Field> {
        self.kernel.field(self.type_name, path)
    }

    /// Reads an unsigned integer or pointer, or a wrapper such as `atomic_t`.
    #[must_use]
    pub fn read_u64(&self, path: &'static str) -> Option<u64> {
        self.field(path)?.read_u64(&self.bytes)
    }

    /// Reads a signed integer.
    #[must_use]
    pub fn read_i64(&self, path: &'static str) -> Option<i64> {
        let field = self.field(path)?;
        let unused = 64u32.checked_sub(field.size.checked_mul(8)?)?;
        Some((field.read_u64(&self.bytes)? << unused).cast_signed() >> unused)
    }

    /// Reads an element of an integer array.
    #[must_use]
    pub fn read_element_u64(&self, path: &'static str, index: u32) -> Option<u64> {
        self.field(path)?.element(index)?.read_u64(&self.bytes)
    }

    /// Returns the virtual address of a field.
    #[must_use]
    pub fn addr_of(&self, path: &'static str) -> Option<u64> {
        self.addr.checked_add(self.field(path)?.offset.into())
    }

    /// Reads a NUL-terminated character array.
    #[must_use]
    pub fn read_string(&self, path: &'static str) -> Option<String> {
        let field = self.field(path)?;
        let bytes = self.bytes.get(field.offset as usize..)?.get(..field.size as usize)?;
        Some(until_nul(bytes))
    }

    /// Dereferences a pointer field.
    #[must_use]
    pub fn follow(&self, path: &'static str, type_name: &'static str) -> Option<Self> {
        self.kernel.read_record(type_name, self.read_u64(path).filter(|addr| *addr != 0)?)
    }

    /// Returns an element of an array of structures.
    #[must_use]
    pub fn element(&self, path: &'static str, index: u32, type_name: &'static str) -> Option<Self> {
        let field = self.field(path)?.element(index)?;
        let bytes = self.bytes.get(field.offset as usize..)?.get(..field.size as usize)?;
        let addr = self.addr.checked_add(field.offset.into())?;
        Some(Self { kernel: self.kernel, type_name, addr, bytes: bytes.to_vec() })
    }

    /// Reads the 64-bit word at `index` within a field.
    pub(crate) fn array_word(&self, path: &'static str, index: u32) -> Option<u64> {
        let field = self.field(path)?;
        Field { stride: 8, ..field }.element(index)?.read_u64(&self.bytes)
    }

    /// Returns the length of an array, limited to what fits in the structure, because the guest's BTF is
    /// untrusted.
    #[must_use]
    pub fn array_len(&self, path: &'static str) -> u32 {
        let fits = |field: Field| {
            let available = u32::try_from(self.bytes.len()).ok()?.saturating_sub(field.offset);
            field.size.min(available).checked_div(field.stride)
        };
        self.field(path).and_then(fits).unwrap_or(0)
    }
}

/// Decodes the bytes before the first NUL.
pub(crate) fn until_nul(bytes: &[u8]) -> String {
    let end = bytes.iter().position(|byte| *byte == 0).unwrap_or(bytes.len());
    String::from_utf8_lossy(&bytes[..end]).into_owned()
}
