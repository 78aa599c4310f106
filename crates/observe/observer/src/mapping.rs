//! The memory mappings of a process, as in `/proc/PID/maps`. Needs the maple tree of Linux 6.1 or later.
//!
//! Source: Linux, `lib/maple_tree.c`, `include/linux/maple_tree.h`, `fs/proc/task_mmu.c`.

use crate::constants::{VM_EXEC, VM_MAYSHARE, VM_READ, VM_WRITE};
use crate::kernel::Kernel;
use crate::record::Record;
use alloc::collections::BTreeSet;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use pollux_view::Mapping;

/// Linux allows 65,530 mappings by default.
const MAX_MAPPINGS: usize = 1 << 17;
/// Enough for any real tree, whose nodes have at least ten slots.
const MAX_DEPTH: u32 = 12;
/// `MAPLE_NODE_MASK`: the low bits of a node pointer hold the node's type.
const NODE_MASK: u64 = 0xff;
/// `enum maple_type`.
const LEAF: u64 = 1;
const RANGE: u64 = 2;
const ARANGE: u64 = 3;

impl Kernel<'_> {
    /// Returns the mappings of the task's process, in address order.
    #[must_use]
    pub fn mappings(&self, task: &Record<'_>) -> Vec<Mapping> {
        let Some(mm) = task.follow("mm", "mm_struct") else { return Vec::new() };
        self.vmas(&mm, None)
            .iter()
            .filter_map(|vma| self.read_record("vm_area_struct", *vma))
            .map(|vma| self.mapping(&mm, &vma))
            .collect()
    }

    /// Returns the mapping that contains `addr`.
    #[must_use]
    pub fn mapping_at(&self, task: &Record<'_>, addr: u64) -> Option<Mapping> {
        let mm = task.follow("mm", "mm_struct")?;
        let vma = self.vmas(&mm, Some(addr)).into_iter().filter_map(|vma| self.read_record("vm_area_struct", vma));
        let mut vma = vma.filter(|vma| vma.read_u64("vm_start") <= Some(addr) && Some(addr) < vma.read_u64("vm_end"));
        Some(self.mapping(&mm, &vma.next()?))
    }

    /// Returns the addresses of all `vm_area_struct`s, or with `target` only the one that may contain that
    /// address.
    pub(crate) fn vmas(&self, mm: &Record<'_>, target: Option<u64>) -> Vec<u64> {
        let mut vma_addresses = Vec::new();
        // A root that is a node has the tag 2.
        let root = mm.read_u64("mm_mt.ma_root").filter(|root| root & 3 == 2 && *root > PAGE_BYTES);
        if let Some(root) = root {
            self.descend(root, u64::MAX, target, MAX_DEPTH, &mut vma_addresses);
        }
        // A corrupt tree may contain duplicates.
        let mut seen = BTreeSet::new();
        vma_addresses.retain(|vma| seen.insert(*vma));
        vma_addresses
    }

    /// Collects the entries under a node that covers addresses up to `end`.
    fn descend(&self, entry: u64, end: u64, target: Option<u64>, depth: u32, vma_addresses: &mut Vec<u64>) {
        let Some(depth) = depth.checked_sub(1) else { return };
        let kind = entry >> 3 & 0xf;
        let type_name = match kind {
            LEAF | RANGE => "maple_range_64",
            ARANGE => "maple_arange_64",
            _ => return,
        };
        let Some(node) = self.read_record(type_name, entry & !NODE_MASK) else { return };
        for index in 0..node.array_len("slot") {
            // The last slot has no pivot in a full node, and otherwise a pivot of 0 or the node's end.
            let pivot = node.read_element_u64("pivot", index).filter(|pivot| *pivot != 0 || index == 0);
            let last = pivot.unwrap_or(end);
            let slot = node.read_element_u64("slot", index).unwrap_or(0);
            if slot != 0 && vma_addresses.len() < MAX_MAPPINGS && target.is_none_or(|target| target <= last) {
                if kind == LEAF {
                    vma_addresses.push(slot);
                } else {
                    self.descend(slot, last, target, depth, vma_addresses);
                }
            }
            if last >= end || target.is_some_and(|target| target <= last) {
                return;
            }
        }
    }

    pub(crate) fn mapping(&self, mm: &Record<'_>, vma: &Record<'_>) -> Mapping {
        let read_vma_field = |path| vma.read_u64(path).unwrap_or(0);
        let start = read_vma_field("vm_start");
        let end = read_vma_field("vm_end");
        let flags = read_vma_field("vm_flags");
        let letter = |bit, letter| if flags & bit != 0 { letter } else { '-' };
        let mode = [letter(VM_READ, 'r'), letter(VM_WRITE, 'w'), letter(VM_EXEC, 'x')];
        let shared = if flags & VM_MAYSHARE != 0 { 's' } else { 'p' };
        let file = vma.follow("vm_file", "file");
        let mm_field = |path| mm.read_u64(path).unwrap_or(0);
        let name = match &file {
            Some(file) => self.file_name(file).unwrap_or_else(|| "?".into()),
            None if read_vma_field("vm_ops") != 0 && vma.read_u64("vm_ops") == self.symbol("special_mapping_vmops") => {
                // `[vdso]`, `[vvar]`.
                let special = vma.follow("vm_private_data", "vm_special_mapping");
                special.and_then(|special| self.read_string(special.read_u64("name")?)).unwrap_or_else(|| "?".into())
            }
            None if start <= mm_field("brk") && end >= mm_field("start_brk") => "[heap]".into(),
            None if (start..=end).contains(&mm_field("start_stack")) => "[stack]".into(),
            None => String::new(),
        };
        let offset = if file.is_some() { read_vma_field("vm_pgoff").wrapping_mul(PAGE_BYTES) } else { 0 };
        Mapping { start, end, mode: mode.into_iter().chain([shared]).collect(), offset, name }
    }
}
