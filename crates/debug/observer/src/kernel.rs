//! A Linux kernel in a machine's memory: found, checked, and read by the names of its symbols and types.
//!
//! How it is believed: the page with VMCOREINFO can be forged by any program in the guest. So what it names must lie in
//! the kernel's own image, which programs cannot write to, and the harts' trap handler, which only the kernel can set,
//! must be a function between that image's `_stext` and `_etext`.

use crate::btf::{Btf, BtfError, Place};
use crate::constants::KERNEL_IMAGE;
use crate::coreinfo::{CoreInfo, FIRST};
use crate::facts::{Facts, has_handler};
use crate::look::{Look, Metered};
use crate::paging::Space;
use crate::record::{Record, text_of};
use crate::symbols::Symbols;
use alloc::borrow::Cow;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{OnceCell, RefCell};
use core::ops::Range;
use pollux_types::{Icount, PAGE_BYTES};

/// Pages that may begin like VMCOREINFO before the search is given up.
const CANDIDATES_MAX: usize = 256;
/// The largest BTF that is read; Debian's has 4.4 MB.
const BTF_BYTES_MAX: u64 = 64 << 20;
/// CPUs that are looked at; a machine has no more harts.
const CPUS_MAX: u64 = 64;
/// Members of one list that are followed.
const LIST_MAX: usize = 1 << 18;
/// The longest text that is read at a pointer.
const TEXT_BYTES_MAX: usize = 4096;
/// Doubts that are kept.
const DOUBTS_MAX: usize = 16;

/// Symbols that are looked up, all at once.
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
    "__start_rodata",
    "__stop_BTF",
    "__stop___jump_table",
    "_totalram_pages",
    "avenrun",
    "ftrace_ops_list",
    "ftrace_pages_start",
    "init_cred",
    "init_net",
    "init_pid_ns",
    "init_task",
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
    "tcp_hashinfo",
    "udp_table",
    "vm_event_states",
    "vm_node_stat",
    "vm_zone_stat",
];

/// Why no kernel can be read.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NotLinux {
    /// No hart translates addresses.
    #[error("no hart uses page tables: the guest has not got to its kernel yet, or has none")]
    NoPaging,
    /// No page says where the kernel's tables are.
    #[error(
        "no Linux kernel is found in the guest's memory: it boots still, or is older than 6.0, or was built without CONFIG_VMCORE_INFO or CONFIG_KALLSYMS"
    )]
    NoKernel,
    /// Not all of it could be looked at.
    #[error(
        "the look was not finished: the guest's memory leads nowhere, or was not to be had for long enough"
    )]
    Unfinished,
    /// Its types are not there.
    #[error(
        "Linux {release} does not describe its types: it was built without CONFIG_DEBUG_INFO_BTF, or {why}"
    )]
    NoTypes {
        /// Which kernel.
        release: String,
        /// What is wrong with them.
        why: BtfError,
    },
}

impl Facts {
    /// The same kernel at another instant, without searching for it again.
    #[must_use]
    pub fn at<'a>(self: &Rc<Self>, look: &'a dyn Look) -> Kernel<'a> {
        let (space, doubts) = (self.space.anew(), RefCell::default());
        Kernel { memory: Metered::new(look), space, facts: self.clone(), doubts, parts: OnceCell::new() }
    }
}

/// A kernel that can be read.
pub struct Kernel<'a> {
    pub(crate) memory: Metered<'a>,
    pub(crate) space: Space,
    facts: Rc<Facts>,
    doubts: RefCell<Vec<String>>,
    /// Where the parts of the listed modules are, and whose they are.
    parts: OnceCell<Vec<(Range<u64>, u64)>>,
}

impl<'a> Kernel<'a> {
    /// Finds the kernel.
    pub fn open(look: &'a dyn Look) -> Result<Self, NotLinux> {
        let memory = Metered::new(look);
        let harts = look.harts();
        let satps = harts.iter().filter_map(|hart| hart.get("satp"));
        let space = satps.filter_map(Space::of_satp).next().ok_or(NotLinux::NoPaging)?;
        let mut from = look.memory().start;
        for _ in 0..CANDIDATES_MAX {
            let page = look.find_page(from, FIRST).ok_or(NotLinux::NoKernel)?;
            from = page.saturating_add(PAGE_BYTES);
            let mut text = [0; PAGE_BYTES as usize];
            if !memory.read(page, &mut text) {
                continue;
            }
            let info = CoreInfo::of(&text);
            let Some((symbols, known)) = believe(&info, &space, &memory) else { continue };
            let btf = read_btf(&known, &space, &memory)
                .map_err(|why| NotLinux::NoTypes { release: info.release().into(), why })?;
            // The kernel's own table: a process that ends takes its along.
            let own = known.get("swapper_pg_dir").and_then(|addr| space.translate(&memory, *addr));
            let space = own.map_or(space.with_root(0), |root| space.with_root(root));
            let facts = Rc::new(Facts::new(space, info, (symbols, known), btf, &memory));
            let (doubts, parts) = (RefCell::default(), OnceCell::new());
            return Ok(Self { memory, space: facts.space.anew(), facts, doubts, parts });
        }
        Err(NotLinux::NoKernel)
    }

    /// What does not change of it; see [`Facts::at`].
    #[must_use]
    pub fn facts(&self) -> Rc<Facts> {
        self.facts.clone()
    }

    /// What is looked at.
    #[must_use]
    pub fn look(&self) -> &'a dyn Look {
        self.memory.look
    }

    /// The instant that is looked at.
    #[must_use]
    pub fn icount(&self) -> Icount {
        self.memory.look.icount()
    }

    /// `uname -r`.
    #[must_use]
    pub fn release(&self) -> &str {
        self.facts.info.release()
    }

    /// Where one of the symbols is that this crate asks for.
    #[must_use]
    pub fn symbol(&self, name: &'static str) -> Option<u64> {
        self.facts.known.get(name).copied()
    }

    /// What the kernel says to those who read a dump of its memory (VMCOREINFO).
    #[must_use]
    pub fn core_info(&self) -> &str {
        self.facts.info.text()
    }

    /// Where the kernel sees all of RAM: the virtual address of a physical one there.
    #[must_use]
    pub fn linear_address(&self, physical: u64) -> Option<u64> {
        let (offset, base) =
            (self.facts.info.number("PAGE_OFFSET")?, self.facts.info.number("phys_ram_base")?);
        Some(offset.wrapping_add(physical.checked_sub(base)?))
    }

    /// Every symbol of the kernel's image, rising: its kind as `nm` writes it, its name, its address.
    pub fn symbols(&self) -> impl Iterator<Item = (char, String, u64)> {
        self.facts.symbols(&self.memory).into_iter().flat_map(Symbols::all)
    }

    /// Where any symbol of the kernel's image is. Takes a pass over all of them.
    #[must_use]
    pub fn find_symbol(&self, name: &str) -> Option<u64> {
        self.facts.symbols(&self.memory)?.find(&[name]).remove(name)
    }

    /// The symbol of the kernel's image that an address belongs to: name, distance, size.
    pub(crate) fn symbol_at(&self, addr: u64) -> Option<(String, u64, u64)> {
        self.facts.symbols(&self.memory)?.at(addr)
    }

    /// Whether this is an address in the kernel's own code.
    #[must_use]
    pub fn is_text(&self, addr: u64) -> bool {
        let bound = |name| self.symbol(name).unwrap_or(0);
        (bound("_stext")..bound("_etext")).contains(&addr)
    }

    /// Whether all that was asked has been answered. What is not there may else only not have been read.
    #[must_use]
    pub fn is_whole(&self) -> bool {
        !self.memory.is_spent() && self.memory.look.is_whole()
    }

    /// The listed module whose memory this is.
    pub(crate) fn module_of(&self, addr: u64) -> Option<u64> {
        let parts = self.parts.get_or_init(|| {
            let modules = self.module_records();
            let of = |module: &Record<'_>| {
                crate::module::parts(module).into_iter().map(|part| (part, module.addr)).collect::<Vec<_>>()
            };
            modules.iter().flat_map(of).collect()
        });
        parts.iter().find(|(part, _)| part.contains(&addr)).map(|(_, module)| *module)
    }

    /// What did not look as it should: a list without an end, a structure that is not mapped. A guest that is stopped in
    /// the middle of a change may cause it, and so may one that lies.
    #[must_use]
    pub fn doubts(&self) -> Vec<String> {
        let mut doubts = self.doubts.borrow().clone();
        if self.memory.is_spent() {
            doubts.push("the guest's memory leads nowhere: the search was given up".into());
        }
        doubts
    }

    pub(crate) fn doubt(&self, what: String) {
        let mut doubts = self.doubts.borrow_mut();
        if doubts.len() < DOUBTS_MAX && !doubts.contains(&what) {
            doubts.push(what);
        }
    }

    /// What is added to the address of a per-CPU variable, for each CPU.
    pub(crate) fn per_cpu(&self) -> Vec<u64> {
        if self.symbol("__per_cpu_offset").is_none() {
            // A kernel for one.
            return alloc::vec![0];
        }
        let count = self.symbol("nr_cpu_ids").and_then(|at| self.word(at)).unwrap_or(0) & 0xffff_ffff;
        let offset = |cpu| self.word(self.symbol("__per_cpu_offset")?.checked_add(cpu * 8)?);
        (0..count.min(CPUS_MAX)).map_while(offset).collect()
    }

    /// Where an address of the kernel's is in the machine's memory.
    #[must_use]
    pub fn physical(&self, addr: u64) -> Option<u64> {
        self.space.translate(&self.memory, addr)
    }

    /// Copies the kernel's memory.
    #[must_use]
    pub fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        self.space.read(&self.memory, addr, to)
    }

    /// Eight bytes.
    #[must_use]
    pub fn word(&self, addr: u64) -> Option<u64> {
        let mut word = [0; 8];
        self.read(addr, &mut word).then_some(u64::from_le_bytes(word))
    }

    /// Text at an address, up to its first zero.
    #[must_use]
    pub fn text(&self, addr: u64) -> Option<String> {
        let mut bytes = Vec::new();
        while bytes.len() < TEXT_BYTES_MAX && !bytes.contains(&0) {
            // Not across a page, behind which there may be nothing.
            let at = addr.checked_add(bytes.len() as u64)?;
            let len = (64 - at % 64) as usize;
            let old = bytes.len();
            bytes.resize(old + len, 0);
            if !self.read(at, &mut bytes[old..]) {
                return None;
            }
        }
        Some(text_of(&bytes))
    }

    /// Where a field is in a structure.
    pub(crate) fn place(&self, of: &'static str, path: &'static str) -> Option<Place> {
        self.facts.place(of, path, &self.memory)
    }

    /// The size of a structure.
    pub(crate) fn size_of(&self, of: &'static str) -> Option<u64> {
        self.facts.size_of(of, &self.memory).map(u64::from)
    }

    /// The value of a name in an enumeration.
    pub(crate) fn enumerator(&self, of: &'static str, name: &'static str) -> Option<u32> {
        self.facts.enumerator(of, name, &self.memory)
    }

    /// The structure at an address.
    #[must_use]
    pub fn record(&self, of: &'static str, addr: u64) -> Option<Record<'_>> {
        // A structure of a hostile kernel's may be as large as memory.
        let size = self.size_of(of).filter(|size| *size <= 1 << 20)?;
        let mut bytes = alloc::vec![0; size as usize];
        if !self.read(addr, &mut bytes) {
            self.doubt(format!("there is no {of} at {addr:#x}, though something points there"));
            return None;
        }
        Some(Record::new(self, of, addr, bytes))
    }

    /// One number of the structure at an address.
    pub(crate) fn num_at(&self, of: &'static str, addr: u64, path: &'static str) -> Option<u64> {
        let place = self.place(of, path)?;
        let mut bytes = [0; 8];
        let bytes = bytes.get_mut(..place.size as usize)?;
        let at = addr.checked_add(place.offset.into())?;
        self.read(at, bytes).then(|| Place { offset: 0, ..place }.number(bytes)).flatten()
    }

    /// The structures on a ring (`struct list_head`) that begins at `head`: each once, though the ring may be none.
    pub(crate) fn ring(&self, head: u64, of: &'static str, link: &'static str) -> Vec<u64> {
        let Some(offset) = self.place(of, link).map(|place| u64::from(place.offset)) else {
            return Vec::new();
        };
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        let mut next = self.word(head);
        while let Some(node) = next {
            if node == head {
                return found;
            }
            if !seen.insert(node) || found.len() >= LIST_MAX {
                break;
            }
            next = self.word(node);
            if next.is_some() {
                found.push(node.wrapping_sub(offset));
            }
        }
        self.doubt(format!(
            "a list of {of} does not lead back to its beginning; {} were found on it",
            found.len()
        ));
        found
    }

    /// The structures on a chain (`struct hlist_head`, `hlist_nulls_head`) whose first node is at `replica`.
    pub(crate) fn chain(&self, mut node: u64, of: &'static str, link: &'static str) -> Vec<u64> {
        let Some(offset) = self.place(of, link).map(|place| u64::from(place.offset)) else {
            return Vec::new();
        };
        let (mut seen, mut found) = (BTreeSet::new(), Vec::new());
        // An odd pointer ends a chain of the second kind.
        while node != 0 && node & 1 == 0 {
            let next = self.word(node);
            if !seen.insert(node) || found.len() >= LIST_MAX || next.is_none() {
                self.doubt(format!("a chain of {of} has no end; {} were found on it", found.len()));
                break;
            }
            found.push(node.wrapping_sub(offset));
            node = next.unwrap_or(0);
        }
        found
    }
}

/// The kernel's symbols, if what the page says is the kernel's own word.
fn believe(
    info: &CoreInfo,
    space: &Space,
    memory: &Metered<'_>,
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
    let known = symbols.find(SYMBOLS).into_iter().map(|(name, at)| (Cow::Borrowed(name), at)).collect();
    has_handler(&known, memory.look).then_some((symbols, known))
}

pub(crate) fn read_btf(
    known: &BTreeMap<Cow<'static, str>, u64>,
    space: &Space,
    memory: &Metered<'_>,
) -> Result<Btf, BtfError> {
    let bound = |name: &str| known.get(name).copied().ok_or(BtfError::Header);
    let (start, end) = (bound("__start_BTF")?, bound("__stop_BTF")?);
    let len = end.checked_sub(start).filter(|len| *len <= BTF_BYTES_MAX).ok_or(BtfError::Truncated)?;
    let mut blob = alloc::vec![0; len as usize];
    if !space.read(memory, start, &mut blob) {
        return Err(BtfError::Truncated);
    }
    Btf::parse(&blob)
}
