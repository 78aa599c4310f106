//! Stack traces and symbols of x86-64 programs, from the `.eh_frame` sections and symbol tables of their files.
//!
//! A trace ends at generated code, at a signal handler's frame, and where the copy of the stack ends.
//!
//! Source: the System V ABI for AMD64, 3.6 and 4.2.4.

use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use gimli::{BaseAddresses, CfaRule, EhFrame, Register, RegisterRule, UnwindContext, UnwindSection};
use object::read::elf::ElfFile64;
use object::{Object, ObjectSection, ObjectSegment, ObjectSymbol};
use pollux_types::PAGE_BYTES;
use pollux_view::{Mapping, ThreadState};

const MAX_FRAMES: usize = 128;
/// No more files are loaded once they take this much memory.
const MAX_LOADED_BYTES: usize = 1 << 30;
/// The index in [`ThreadState::registers`] of each DWARF register.
const DWARF_ORDER: [usize; 16] = [0, 2, 1, 3, 6, 7, 5, 4, 8, 9, 10, 11, 12, 13, 14, 15];
const RSP: usize = 7;
const PC: usize = 16;

type Elf<'a> = ElfFile64<'a, object::LittleEndian>;
/// Registers by their DWARF numbers.
type Frame = [u64; PC + 1];

/// The files that one process has mapped.
pub struct MappedFiles<F> {
    mappings: Vec<Mapping>,
    files: BTreeMap<String, Option<Vec<u8>>>,
    load: F,
}

impl<F: FnMut(&str) -> Option<Vec<u8>>> MappedFiles<F> {
    /// `load` returns the content of the guest's file at a path. It is called at most once for each.
    pub fn new(mappings: Vec<Mapping>, load: F) -> Self {
        Self { mappings, files: BTreeMap::new(), load }
    }

    /// Returns the path and the file that are mapped at `address`, and the address that the file itself uses for it.
    fn locate(&mut self, address: u64) -> Option<(&str, Elf<'_>, u64)> {
        let mapping = self.mappings.iter().find(|mapping| (mapping.start..mapping.end).contains(&address))?;
        let has_room = self.files.values().flatten().map(Vec::len).sum::<usize>() < MAX_LOADED_BYTES;
        let load = || has_room.then(|| (self.load)(&mapping.name)).flatten();
        let elf = Elf::parse(self.files.entry(mapping.name.clone()).or_insert_with(load).as_deref()?).ok()?;
        let offset = mapping.offset.checked_add(address - mapping.start)?;
        let segments = elf.segments().map(|segment| (segment.file_range(), segment.address()));
        let candidates = segments
            .filter(|((start, len), _)| (start & !(PAGE_BYTES - 1)..start.saturating_add(*len)).contains(&offset));
        let ((start, _), base) = candidates.min_by_key(|((start, _), _)| *start > offset)?;
        Some((&mapping.name, elf, base.wrapping_add(offset).wrapping_sub(start)))
    }

    /// Formats an address, such as `main+0x2a (/usr/bin/app)`, or `0x91e2 (/usr/lib/libc.so.6)` without a symbol.
    pub fn symbolize(&mut self, address: u64) -> String {
        let Some((path, elf, address)) = self.locate(address) else { return format!("{address:#x}") };
        let symbol = elf.symbols().chain(elf.dynamic_symbols()).find_map(|symbol| {
            let offset = address.checked_sub(symbol.address()).filter(|offset| *offset < symbol.size())?;
            Some(format!("{}+{offset:#x}", symbol.name().ok()?))
        });
        format!("{} ({path})", symbol.unwrap_or_else(|| format!("{address:#x}")))
    }

    /// Returns the address of a symbol in the first file that defines it.
    pub fn find_symbol(&mut self, name: &str) -> Option<u64> {
        let starts: Vec<u64> = self.mappings.iter().filter(|it| it.offset == 0).map(|it| it.start).collect();
        starts.into_iter().find_map(|start| {
            let (_, elf, own_start) = self.locate(start)?;
            let mut symbols = elf.symbols().chain(elf.dynamic_symbols());
            let symbol = symbols.find(|symbol| symbol.is_definition() && symbol.name() == Ok(name))?;
            Some(symbol.address().wrapping_sub(own_start).wrapping_add(start))
        })
    }

    /// Returns a thread's frames, innermost first. A caller is shown at the last byte of its call instruction.
    pub fn stack(&mut self, thread: &ThreadState) -> Vec<String> {
        let first: Frame =
            core::array::from_fn(|number| DWARF_ORDER.get(number).map_or(thread.pc, |at| thread.registers[*at]));
        let read_word = |address: u64| {
            let bytes = thread.stack.get(usize::try_from(address.checked_sub(first[RSP])?).ok()?..)?;
            Some(u64::from_le_bytes(*bytes.first_chunk()?))
        };
        let frames = core::iter::successors(Some(first), |frame| self.caller(frame, &read_word));
        let addresses: Vec<u64> = frames.take(MAX_FRAMES).map(|frame| frame[PC]).collect();
        addresses.into_iter().map(|address| self.symbolize(address)).collect()
    }

    fn caller(&mut self, frame: &Frame, read_word: &dyn Fn(u64) -> Option<u64>) -> Option<Frame> {
        let (_, elf, address) = self.locate(frame[PC])?;
        let section = elf.section_by_name(".eh_frame")?;
        let bases = BaseAddresses::default().set_eh_frame(section.address());
        let mut context = UnwindContext::new();
        let table = EhFrame::new(section.data().ok()?, gimli::LittleEndian);
        let row = table.unwind_info_for_address(&bases, &mut context, address, EhFrame::cie_from_offset).ok()?;
        let CfaRule::RegisterAndOffset { register, offset } = *row.cfa() else { return None };
        let cfa = frame.get(usize::from(register.0))?.wrapping_add_signed(offset);
        let mut caller = *frame;
        caller[PC] = 0;
        for (Register(number), rule) in row.registers() {
            let value = match *rule {
                RegisterRule::Offset(offset) => read_word(cfa.wrapping_add_signed(offset)),
                RegisterRule::Register(other) => frame.get(usize::from(other.0)).copied(),
                _ => None,
            };
            for (register, value) in caller.get_mut(usize::from(*number)).into_iter().zip(value) {
                *register = value;
            }
        }
        caller[PC] = caller[PC].checked_sub(1)?;
        caller[RSP] = cfa;
        Some(caller)
    }
}
