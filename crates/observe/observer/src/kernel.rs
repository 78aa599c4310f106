//! Locates and verifies a Linux kernel in guest memory, and reads it by symbol and field names.
//!
//! Any guest program can forge a VMCOREINFO page. A page is accepted only if its tables lie in the kernel
//! image, which programs cannot write, and a hart's trap handler lies between that image's `_stext` and
//! `_etext`.

use crate::btf::{Btf, BtfError, Field};
use crate::constants::KERNEL_IMAGE;
use crate::coreinfo::{CoreInfo, PREFIX};
use crate::kernel_info::{KernelInfo, has_trap_handler_in_text};
use crate::paging::AddressSpace;
use crate::record::{Record, until_nul};
use crate::symbols::Symbols;
use crate::view::{MemoryView, MeteredReader};
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{OnceCell, RefCell};
use core::ops::Range;
use pollux_types::{Hint, Icount, PAGE_BYTES};

/// The maximum number of VMCOREINFO candidates that are tried.
const MAX_CANDIDATES: usize = 256;
/// Debian's BTF has 4.4 MB.
const MAX_BTF_BYTES: u64 = 64 << 20;
const MAX_CPUS: u64 = 64;
const MAX_LIST_LENGTH: usize = 1 << 18;
/// The maximum length of a string that is read through a pointer.
const MAX_TEXT_BYTES: usize = 4096;
const MAX_WARNINGS: usize = 16;

/// The symbols that are resolved in advance, in one pass.
pub(crate) const SYMBOLS: &[&str] = &[
    "__cpu_online_mask",
    "__cpu_present_mask",
    "__end_rodata",
    "_etext",
    "_stext",
    "__per_cpu_offset",
    "__sched_text_end",
    "__sched_text_start",
    "__start_BTF",
    "__start___jump_table",
    "__start_orc_unwind",
    "__start_orc_unwind_ip",
    "__start_rodata",
    "__start_static_call_sites",
    "__stop_BTF",
    "__stop___jump_table",
    "__stop_orc_unwind_ip",
    "__stop_static_call_sites",
    "_totalram_pages",
    "avenrun",
    "ftrace_ops_list",
    "ftrace_pages_start",
    "init_cred",
    "init_net",
    "init_pid_ns",
    "init_task",
    "init_top_pgt",
    "init_uts_ns",
    "kprobe_table",
    "linux_banner",
    "module_kset",
    "modules",
    "nr_cpu_ids",
    "panic_cpu",
    "prb",
    "psi_system",
    "runqueues",
    "special_mapping_vmops",
    "super_blocks",
    "swapper_pg_dir",
    "sys_call_table",
    "system_state",
    "tainted_mask",
    "total_swap_pages",
    "tcp_hashinfo",
    "udp_table",
    "vm_event_states",
    "vm_node_stat",
    "vm_zone_stat",
];

/// The error returned when a guest's kernel cannot be inspected.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum InspectError {
    #[error("no CPU has paging enabled: the guest is still booting, or does not run Linux")]
    NoPaging,
    #[error("no Linux kernel found in guest memory")]
    NoKernel,
    #[error("the inspection is incomplete: the read limit was reached, or the memory snapshot expired")]
    Incomplete,
    #[error("Linux {release} has no usable type information: {cause}")]
    NoTypes { release: String, cause: BtfError },
}

impl Hint for InspectError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NoKernel => Some(
                "wait for the boot; the kernel must be 6.0 or later, with CONFIG_VMCORE_INFO and CONFIG_KALLSYMS"
                    .into(),
            ),
            Self::NoTypes { .. } => Some("use a kernel built with CONFIG_DEBUG_INFO_BTF".into()),
            _ => None,
        }
    }
}

impl KernelInfo {
    /// Opens the same kernel at another instant, without searching for it again.
    #[must_use]
    pub fn open_at<'a>(self: &Rc<Self>, view: &'a dyn MemoryView) -> Kernel<'a> {
        let space = self.space.without_cache();
        let warnings = RefCell::default();
        Kernel { memory: MeteredReader::new(view), space, info: self.clone(), warnings, module_ranges: OnceCell::new() }
    }
}

pub struct Kernel<'a> {
    pub(crate) memory: MeteredReader<'a>,
    pub(crate) space: AddressSpace,
    info: Rc<KernelInfo>,
    warnings: RefCell<Vec<String>>,
    /// The address ranges of the listed modules, each with its `struct module`.
    module_ranges: OnceCell<Vec<(Range<u64>, u64)>>,
}

impl<'a> Kernel<'a> {
    /// Searches guest memory for the kernel.
    ///
    /// Fails with `NoPaging` if no CPU has paging enabled, with `NoKernel` if none is found, and with `NoTypes` if its
    /// BTF data is missing or unusable.
    pub fn open(view: &'a dyn MemoryView) -> Result<Self, InspectError> {
        let memory = MeteredReader::new(view);
        let harts = view.harts();
        let mut spaces = harts.iter().map(|hart| Vec::from_iter(AddressSpace::of_cpu(hart)));
        let spaces = spaces.find(|spaces| !spaces.is_empty()).ok_or(InspectError::NoPaging)?;
        let mut from = view.memory().start;
        for _ in 0..MAX_CANDIDATES {
            let page = view.find_page(from, PREFIX).ok_or(InspectError::NoKernel)?;
            from = page.saturating_add(PAGE_BYTES);
            let mut text = [0; PAGE_BYTES as usize];
            if !memory.read(page, &mut text) {
                continue;
            }
            let info = CoreInfo::parse(&text);
            let verified = spaces.iter().rev().find_map(|space| Some((space, verify(&info, space, &memory)?)));
            let Some((space, (symbols, symbol_addresses))) = verified else { continue };
            let btf = read_btf(&symbol_addresses, space, &memory)
                .map_err(|cause| InspectError::NoTypes { release: info.release().into(), cause })?;
            // Use the kernel's own page table, because a process's table is freed when it exits.
            let root = symbol_addresses
                .get(if space.is_x86 { "init_top_pgt" } else { "swapper_pg_dir" })
                .and_then(|addr| space.translate(&memory, *addr));
            let space = root.map_or(space.with_root(0), |root| space.with_root(root));
            let info = Rc::new(KernelInfo::new(space, info, (symbols, symbol_addresses), btf, &memory));
            let warnings = RefCell::default();
            let module_ranges = OnceCell::new();
            return Ok(Self { memory, space: info.space.without_cache(), info, warnings, module_ranges });
        }
        Err(InspectError::NoKernel)
    }

    /// Returns the information that is valid at other instants; see [`KernelInfo::open_at`].
    #[must_use]
    pub fn info(&self) -> Rc<KernelInfo> {
        self.info.clone()
    }

    #[must_use]
    pub fn view(&self) -> &'a dyn MemoryView {
        self.memory.view
    }

    /// Returns the instant of this inspection.
    #[must_use]
    pub fn icount(&self) -> Icount {
        self.memory.view.icount()
    }

    /// `uname -r`.
    #[must_use]
    pub fn release(&self) -> &str {
        self.info.core_info.release()
    }

    /// Returns the address of one of the symbols that are resolved in advance.
    #[must_use]
    pub fn symbol(&self, name: &'static str) -> Option<u64> {
        self.info.symbol_addresses.get(name).copied()
    }

    /// Returns the text of VMCOREINFO.
    #[must_use]
    pub fn core_info(&self) -> &str {
        self.info.core_info.text()
    }

    /// Returns whether the architecture is x86-64, and not RISC-V.
    #[must_use]
    pub fn is_x86(&self) -> bool {
        self.space.is_x86
    }

    /// Returns the address of `physical` in the kernel's linear mapping.
    #[must_use]
    pub fn linear_address(&self, physical: u64) -> Option<u64> {
        if self.is_x86() {
            return self.read_u64(self.find_symbol("page_offset_base")?)?.checked_add(physical);
        }
        let offset = self.info.core_info.number("PAGE_OFFSET")?;
        let base = self.info.core_info.number("phys_ram_base")?;
        Some(offset.wrapping_add(physical.checked_sub(base)?))
    }

    /// Returns the `nm` type, name and address of every kernel symbol, in address order.
    pub fn symbols(&self) -> impl Iterator<Item = (char, String, u64)> {
        self.info.symbols(&self.memory).into_iter().flat_map(Symbols::all)
    }

    /// Returns the address of any kernel symbol, by a linear search.
    #[must_use]
    pub fn find_symbol(&self, name: &str) -> Option<u64> {
        self.info.symbols(&self.memory)?.find(&[name]).remove(name)
    }

    /// Returns the name of the symbol that contains `addr`, the offset in it, and its size.
    pub(crate) fn symbol_at(&self, addr: u64) -> Option<(String, u64, u64)> {
        self.info.symbols(&self.memory)?.at(addr)
    }

    /// Whether this is an address in the kernel's own code.
    #[must_use]
    pub fn is_text(&self, addr: u64) -> bool {
        let bound = |name| self.symbol(name).unwrap_or(0);
        (bound("_stext")..bound("_etext")).contains(&addr)
    }

    /// Whether all reads have succeeded. If not, missing results may still exist in the guest.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        !self.memory.is_exhausted() && self.memory.view.is_complete()
    }

    /// Returns the `struct module` whose memory contains `addr`.
    pub(crate) fn module_of(&self, addr: u64) -> Option<u64> {
        let module_ranges = self.module_ranges.get_or_init(|| {
            let modules = self.module_records();
            let ranges_of = |module: &Record<'_>| {
                crate::module::memory_ranges(module).into_iter().map(|part| (part, module.addr)).collect::<Vec<_>>()
            };
            modules.iter().flat_map(ranges_of).collect()
        });
        module_ranges.iter().find(|(part, _)| part.contains(&addr)).map(|(_, module)| *module)
    }

    /// Returns the inconsistencies found, such as an unterminated list. An update in progress or a
    /// compromised kernel can cause them.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings = self.warnings.borrow().clone();
        if self.memory.is_exhausted() {
            warnings.push("the read limit was reached; the results are incomplete".into());
        }
        warnings
    }

    pub(crate) fn warn(&self, message: String) {
        let mut warnings = self.warnings.borrow_mut();
        if warnings.len() < MAX_WARNINGS && !warnings.contains(&message) {
            warnings.push(message);
        }
    }

    /// Returns the offset of each CPU's per-CPU variables.
    pub(crate) fn per_cpu_offsets(&self) -> Vec<u64> {
        if self.symbol("__per_cpu_offset").is_none() {
            // A uniprocessor kernel has no offsets.
            return alloc::vec![0];
        }
        let count = self.symbol("nr_cpu_ids").and_then(|at| self.read_u64(at)).unwrap_or(0) & 0xffff_ffff;
        let offset = |cpu| self.read_u64(self.symbol("__per_cpu_offset")?.checked_add(cpu * 8)?);
        (0..count.min(MAX_CPUS)).map_while(offset).collect()
    }

    /// Translates a kernel address to a guest physical address.
    #[must_use]
    pub fn physical_address(&self, addr: u64) -> Option<u64> {
        self.space.translate(&self.memory, addr)
    }

    /// Reads kernel memory. Returns false if any part is not mapped.
    #[must_use]
    pub fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        self.space.read(&self.memory, addr, to)
    }

    /// Reads a 64-bit word.
    #[must_use]
    pub fn read_u64(&self, addr: u64) -> Option<u64> {
        let mut word = [0; 8];
        self.read(addr, &mut word).then_some(u64::from_le_bytes(word))
    }

    /// Reads a NUL-terminated string.
    #[must_use]
    pub fn read_string(&self, addr: u64) -> Option<String> {
        let mut bytes = Vec::new();
        while bytes.len() < MAX_TEXT_BYTES && !bytes.contains(&0) {
            // Read aligned chunks, because the next page may be unmapped.
            let at = addr.checked_add(bytes.len() as u64)?;
            let len = (64 - at % 64) as usize;
            let old = bytes.len();
            bytes.resize(old + len, 0);
            if !self.read(at, &mut bytes[old..]) {
                return None;
            }
        }
        Some(until_nul(&bytes))
    }

    /// Returns the position of a field in the structure `type_name`.
    pub(crate) fn field(&self, type_name: &'static str, path: &'static str) -> Option<Field> {
        self.info.field(type_name, path, &self.memory)
    }

    /// The size of a structure.
    pub(crate) fn size_of(&self, type_name: &'static str) -> Option<u64> {
        self.info.size_of(type_name, &self.memory).map(u64::from)
    }

    /// Returns the value of an enumerator.
    pub(crate) fn enumerator(&self, type_name: &'static str, name: &'static str) -> Option<u32> {
        self.info.enumerator(type_name, name, &self.memory)
    }

    /// Reads the structure of type `type_name` at `addr`.
    #[must_use]
    pub fn read_record(&self, type_name: &'static str, addr: u64) -> Option<Record<'_>> {
        // A hostile kernel could declare a huge structure.
        let size = self.size_of(type_name).filter(|size| *size <= 1 << 20)?;
        let mut bytes = alloc::vec![0; size as usize];
        if !self.read(addr, &mut bytes) {
            self.warn(format!("a pointer to {type_name} refers to the unmapped address {addr:#x}"));
            return None;
        }
        Some(Record::new(self, type_name, addr, bytes))
    }

    /// Reads one integer field of the structure at `addr`.
    pub(crate) fn read_field_u64(&self, type_name: &'static str, addr: u64, path: &'static str) -> Option<u64> {
        let field = self.field(type_name, path)?;
        let mut bytes = [0; 8];
        let bytes = bytes.get_mut(..field.size as usize)?;
        let at = addr.checked_add(field.offset.into())?;
        self.read(at, bytes).then(|| Field { offset: 0, ..field }.read_u64(bytes)).flatten()
    }

    /// Returns the addresses of the structures on a `struct list_head` list. Stops at a cycle that does not
    /// include `head`.
    pub(crate) fn list(&self, head: u64, type_name: &'static str, link: &'static str) -> Vec<u64> {
        let Some(offset) = self.field(type_name, link).map(|field| u64::from(field.offset)) else {
            return Vec::new();
        };
        let mut visited = BTreeSet::new();
        let mut entries = Vec::new();
        let mut next = self.read_u64(head);
        while let Some(node) = next {
            if node == head {
                return entries;
            }
            if !visited.insert(node) || entries.len() >= MAX_LIST_LENGTH {
                break;
            }
            next = self.read_u64(node);
            if next.is_some() {
                entries.push(node.wrapping_sub(offset));
            }
        }
        self.warn(format!("a list of {type_name} is broken after {} entries", entries.len()));
        entries
    }

    /// Returns the addresses of the structures on an `hlist` or `hlist_nulls` list that starts at `node`.
    pub(crate) fn hlist(&self, mut node: u64, type_name: &'static str, link: &'static str) -> Vec<u64> {
        let Some(offset) = self.field(type_name, link).map(|field| u64::from(field.offset)) else {
            return Vec::new();
        };
        let mut visited = BTreeSet::new();
        let mut entries = Vec::new();
        // An odd pointer terminates an `hlist_nulls` list.
        while node != 0 && node & 1 == 0 {
            let next = self.read_u64(node);
            if !visited.insert(node) || entries.len() >= MAX_LIST_LENGTH || next.is_none() {
                self.warn(format!("a hash list of {type_name} is broken after {} entries", entries.len()));
                break;
            }
            entries.push(node.wrapping_sub(offset));
            node = next.unwrap_or(0);
        }
        entries
    }
}

/// Returns the symbols if `info` is the kernel's genuine VMCOREINFO.
fn verify(
    info: &CoreInfo,
    space: &AddressSpace,
    memory: &MeteredReader<'_>,
) -> Option<(Symbols, BTreeMap<Cow<'static, str>, u64>)> {
    let tables = [
        "kallsyms_names",
        "kallsyms_num_syms",
        "kallsyms_token_table",
        "kallsyms_token_index",
        "kallsyms_offsets",
        "kallsyms_relative_base",
    ];
    if tables.iter().any(|name| info.symbol(name).is_none_or(|addr| addr < KERNEL_IMAGE)) {
        return None;
    }
    let symbols = Symbols::read(info, space, memory)?;
    let symbol_addresses = symbols.find(SYMBOLS).into_iter().map(|(name, at)| (Cow::Borrowed(name), at)).collect();
    has_trap_handler_in_text(&symbol_addresses, memory.view).then_some((symbols, symbol_addresses))
}

pub(crate) fn read_btf(
    symbol_addresses: &BTreeMap<Cow<'static, str>, u64>,
    space: &AddressSpace,
    memory: &MeteredReader<'_>,
) -> Result<Btf, BtfError> {
    let bound = |name: &str| symbol_addresses.get(name).copied().ok_or(BtfError::BadHeader);
    let start = bound("__start_BTF")?;
    let end = bound("__stop_BTF")?;
    let len = end.checked_sub(start).filter(|len| *len <= MAX_BTF_BYTES).ok_or(BtfError::Truncated)?;
    let mut blob = alloc::vec![0; len as usize];
    if !space.read(memory, start, &mut blob) {
        return Err(BtfError::Truncated);
    }
    Btf::parse(&blob)
}
