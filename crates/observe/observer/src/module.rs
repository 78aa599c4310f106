//! The guest's loaded modules: what `lsmod` shows.
//!
//! Source: Linux, `kernel/module/procfs.c`, `kernel/module/main.c`.

use crate::kernel::Kernel;
use crate::record::Record;
use alloc::string::String;
use alloc::vec::Vec;
use core::ops::Range;
use serde::Serialize;

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Module {
    pub name: String,
    /// The total size in bytes.
    pub size: u64,
    /// The reference count.
    pub uses: i64,
    /// The modules that use it.
    pub used_by: Vec<String>,
    /// The address of the module's code.
    pub base: u64,
}

impl Kernel<'_> {
    /// Every module on the kernel's list, newest first.
    #[must_use]
    pub fn modules(&self) -> Vec<Module> {
        self.module_records().iter().map(|module| self.module(module)).collect()
    }

    /// Returns the `struct module` of each listed module.
    pub(crate) fn module_records(&self) -> Vec<Record<'_>> {
        let listed = self.symbol("modules").map(|head| self.list(head, "module", "list")).unwrap_or_default();
        listed.into_iter().filter_map(|module| self.read_record("module", module)).collect()
    }

    pub(crate) fn module(&self, module: &Record<'_>) -> Module {
        let ranges = memory_ranges(module);
        let users = module.addr_of("source_list").map(|head| self.list(head, "module_use", "source_list"));
        let user =
            |usage: u64| self.read_string_field("module", self.read_field_u64("module_use", usage, "source")?, "name");
        Module {
            name: module.read_string("name").unwrap_or_default(),
            size: ranges.iter().map(|part| part.end - part.start).fold(0, u64::saturating_add),
            // The kernel holds one base reference.
            uses: module.read_i64("refcnt").unwrap_or(1).saturating_sub(1),
            used_by: users.unwrap_or_default().into_iter().filter_map(user).collect(),
            base: ranges.first().map_or(0, |part| part.start),
        }
    }

    /// Reads a character array field of the structure at `addr`.
    pub(crate) fn read_string_field(&self, type_name: &'static str, addr: u64, path: &'static str) -> Option<String> {
        self.read_string(addr.checked_add(self.field(type_name, path)?.offset.into())?)
    }
}

/// Returns the address ranges of a module. The first is its code.
pub(crate) fn memory_ranges(module: &Record<'_>) -> Vec<Range<u64>> {
    let part = |index| {
        let part = module.element("mem", index, "module_memory")?;
        let base = part.read_u64("base")?;
        Some(base..base.checked_add(part.read_u64("size")?)?)
    };
    (0..module.array_len("mem")).filter_map(part).collect()
}
