//! What a process has mapped: `/proc/PID/maps`.
//!
//! Source: Linux, `lib/maple_tree.c` and `include/linux/maple_tree.h` (how the tree of a process's mappings is laid out),
//! `fs/proc/task_mmu.c`. Kernels before 6.1 have no such tree, and nothing is found.

use crate::constants::{VM_EXEC, VM_MAYSHARE, VM_READ, VM_WRITE};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use serde::Serialize;

/// Mappings of one process that are looked at: Linux allows 65,530 by default.
const MAPPINGS_MAX: usize = 1 << 17;
/// Levels of a tree; ten entries a node and more make this many plenty.
const DEPTH_MAX: u32 = 12;
/// `MAPLE_NODE_MASK`: a node's address is a multiple of 256, and what is below says of what kind it is.
const NODE_MASK: u64 = 0xff;
/// `enum maple_type`.
const LEAF: u64 = 1;
const RANGE: u64 = 2;
const ARANGE: u64 = 3;

/// A part of a process's memory.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Mapping {
    /// Its first address.
    pub start: u64,
    /// The address behind it.
    pub end: u64,
    /// `r-xp`, as in `/proc/PID/maps`.
    pub mode: String,
    /// Where it begins in its file, bytes.
    pub offset: u64,
    /// The file's path, `[heap]`, `[stack]`, or nothing.
    pub name: String,
}

impl Kernel<'_> {
    /// What the process of this thread has mapped, rising.
    #[must_use]
    pub fn mappings(&self, task: &Record<'_>) -> Vec<Mapping> {
        let Some(mm) = task.follow("mm", "mm_struct") else { return Vec::new() };
        self.areas(&mm, None)
            .iter()
            .filter_map(|area| self.record("vm_area_struct", *area))
            .map(|area| self.mapping(&mm, &area))
            .collect()
    }

    /// The mapping that an address of this thread's process is in.
    #[must_use]
    pub fn mapping_at(&self, task: &Record<'_>, addr: u64) -> Option<Mapping> {
        let mm = task.follow("mm", "mm_struct")?;
        let area =
            self.areas(&mm, Some(addr)).into_iter().filter_map(|area| self.record("vm_area_struct", area));
        let mut area =
            area.filter(|area| area.num("vm_start") <= Some(addr) && Some(addr) < area.num("vm_end"));
        Some(self.mapping(&mm, &area.next()?))
    }

    /// Where its `vm_area_struct`s are; with `wanted`, only the one that this address may be in.
    pub(crate) fn areas(&self, mm: &Record<'_>, wanted: Option<u64>) -> Vec<u64> {
        let mut found = Vec::new();
        // The root's pointer has a mark of its own; a tree with one entry at 0 at most has no node.
        let root = mm.num("mm_mt.ma_root").filter(|root| root & 3 == 2 && *root > PAGE_BYTES);
        if let Some(root) = root {
            self.descend(root, u64::MAX, wanted, DEPTH_MAX, &mut found);
        }
        // A tree that lies may name one often.
        let mut seen = BTreeSet::new();
        found.retain(|area| seen.insert(*area));
        found
    }

    /// The entries below a node, which is about the addresses up to `end`.
    fn descend(&self, entry: u64, end: u64, wanted: Option<u64>, depth: u32, found: &mut Vec<u64>) {
        let Some(depth) = depth.checked_sub(1) else { return };
        let kind = entry >> 3 & 0xf;
        let of = match kind {
            LEAF | RANGE => "maple_range_64",
            ARANGE => "maple_arange_64",
            _ => return,
        };
        let Some(node) = self.record(of, entry & !NODE_MASK) else { return };
        for index in 0..node.count("slot") {
            // The last slot of a full node has no pivot, that of another one 0 or the node's end. Behind it are no slots.
            let pivot = node.nth("pivot", index).filter(|pivot| *pivot != 0 || index == 0);
            let last = pivot.unwrap_or(end);
            let slot = node.nth("slot", index).unwrap_or(0);
            if slot != 0 && found.len() < MAPPINGS_MAX && wanted.is_none_or(|wanted| wanted <= last) {
                if kind == LEAF {
                    found.push(slot);
                } else {
                    self.descend(slot, last, wanted, depth, found);
                }
            }
            if last >= end || wanted.is_some_and(|wanted| wanted <= last) {
                return;
            }
        }
    }

    fn mapping(&self, mm: &Record<'_>, area: &Record<'_>) -> Mapping {
        let number = |path| area.num(path).unwrap_or(0);
        let (start, end, flags) = (number("vm_start"), number("vm_end"), number("vm_flags"));
        let letter = |bit, letter| if flags & bit != 0 { letter } else { '-' };
        let mode = [letter(VM_READ, 'r'), letter(VM_WRITE, 'w'), letter(VM_EXEC, 'x')];
        let shared = if flags & VM_MAYSHARE != 0 { 's' } else { 'p' };
        let file = area.follow("vm_file", "file");
        let of_mm = |path| mm.num(path).unwrap_or(0);
        let name = match &file {
            Some(file) => self.file_name(file).unwrap_or_else(|| "?".into()),
            None if number("vm_ops") != 0 && area.num("vm_ops") == self.symbol("special_mapping_vmops") => {
                // `[vdso]`, `[vvar]`.
                let special = area.follow("vm_private_data", "vm_special_mapping");
                special.and_then(|special| self.text(special.num("name")?)).unwrap_or_else(|| "?".into())
            }
            None if start <= of_mm("brk") && end >= of_mm("start_brk") => "[heap]".into(),
            None if (start..=end).contains(&of_mm("start_stack")) => "[stack]".into(),
            None => String::new(),
        };
        let offset = if file.is_some() { number("vm_pgoff").wrapping_mul(PAGE_BYTES) } else { 0 };
        Mapping { start, end, mode: mode.into_iter().chain([shared]).collect(), offset, name }
    }
}
