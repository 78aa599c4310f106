//! The properties of a kernel that stay constant while it runs: symbol addresses and structure layouts.
//!
//! The kernel's tables are large, and an inspection needs few entries. Each result is therefore cached
//! ([`CachedKernelInfo`]), and the tables are read only on a miss.
//!
//! Invariant: the cache is used only if the kernel's banner is unchanged, and a hart's trap handler lies in
//! the cached text range.

use crate::btf::{Btf, Field};
use crate::coreinfo::CoreInfo;
use crate::kernel::{SYMBOLS, read_btf};
use crate::paging::AddressSpace;
use crate::symbols::Symbols;
use crate::view::{MemoryView, MeteredReader};
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, OnceCell, RefCell};
use serde::{Deserialize, Serialize};

/// The number of bytes of `linux_banner` that are compared.
const BANNER_BYTES: usize = 256;

type Name = Cow<'static, str>;

/// The results of earlier BTF lookups.
#[derive(Clone, Default)]
struct TypeCache {
    fields: BTreeMap<(Name, Name), Option<Field>>,
    sizes: BTreeMap<Name, Option<u32>>,
    /// Keyed by enum and enumerator.
    enumerators: BTreeMap<(Name, Name), Option<u32>>,
}

/// The serializable form of [`KernelInfo`], for later inspections. `places` holds field positions, and `values` holds
/// enumerator values.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CachedKernelInfo {
    /// `linux_banner`: release, builder and build time.
    banner: String,
    /// The text of VMCOREINFO.
    core_info: String,
    /// The root and the levels of the page table, in the form of that register.
    satp: u64,
    is_x86: bool,
    symbols: Vec<(String, u64)>,
    places: Vec<(String, String, Option<Field>)>,
    sizes: Vec<(String, Option<u32>)>,
    values: Vec<(String, String, Option<u32>)>,
}

/// The symbols and types of a kernel, loaded on demand.
pub struct KernelInfo {
    pub(crate) space: AddressSpace,
    pub(crate) core_info: CoreInfo,
    pub(crate) symbol_addresses: BTreeMap<Name, u64>,
    symbols: OnceCell<Symbols>,
    btf: OnceCell<Btf>,
    type_cache: RefCell<TypeCache>,
    banner: String,
    is_updated: Cell<bool>,
}

fn banner(symbol_addresses: &BTreeMap<Name, u64>, space: &AddressSpace, memory: &MeteredReader<'_>) -> Option<String> {
    let mut text = [0; BANNER_BYTES];
    let at = *symbol_addresses.get("linux_banner")?;
    let bytes_read = space.read_partial(memory, at, &mut text);
    Some(crate::record::until_nul(&text[..bytes_read])).filter(|text| !text.is_empty())
}

/// Whether a hart's trap handler is in this kernel's text.
pub(crate) fn has_trap_handler_in_text(symbol_addresses: &BTreeMap<Name, u64>, view: &dyn MemoryView) -> bool {
    let bound = |name| symbol_addresses.get(name).copied().unwrap_or(0);
    let text = bound("_stext")..bound("_etext");
    view.harts()
        .iter()
        .filter_map(|hart| hart.get("stvec").or(hart.get("lstar")))
        .any(|handler| text.contains(&(handler & !3)))
}

impl KernelInfo {
    pub(crate) fn new(
        space: AddressSpace,
        info: CoreInfo,
        (symbols, symbol_addresses): (Symbols, BTreeMap<Name, u64>),
        btf: Btf,
        memory: &MeteredReader<'_>,
    ) -> Self {
        let banner = banner(&symbol_addresses, &space, memory).unwrap_or_default();
        let symbols = OnceCell::from(symbols);
        let btf = OnceCell::from(btf);
        Self {
            space,
            core_info: info,
            symbol_addresses,
            symbols,
            btf,
            type_cache: RefCell::default(),
            banner,
            is_updated: Cell::new(true),
        }
    }

    /// Restores cached information, or returns `None` if the machine runs another kernel.
    #[must_use]
    pub fn from_cache(cached_info: &CachedKernelInfo, view: &dyn MemoryView) -> Option<Rc<Self>> {
        let symbols = cached_info.symbols.iter().filter_map(|(name, at)| {
            let name = SYMBOLS.iter().find(|target| *target == name)?;
            Some((Cow::Borrowed(*name), *at))
        });
        let type_cache = TypeCache {
            fields: cached_info.places.iter().map(|(type_name, path, at)| (key(type_name, path), *at)).collect(),
            sizes: cached_info.sizes.iter().map(|(type_name, size)| (Cow::Owned(type_name.clone()), *size)).collect(),
            enumerators: cached_info
                .values
                .iter()
                .map(|(type_name, name, value)| (key(type_name, name), *value))
                .collect(),
        };
        let kernel_info = Self {
            space: AddressSpace::from_satp(cached_info.satp)?.with_x86(cached_info.is_x86),
            core_info: CoreInfo::parse(cached_info.core_info.as_bytes()),
            symbol_addresses: symbols.collect(),
            symbols: OnceCell::new(),
            btf: OnceCell::new(),
            type_cache: RefCell::new(type_cache),
            banner: cached_info.banner.clone(),
            is_updated: Cell::new(false),
        };
        (kernel_info.symbol_addresses.len() == cached_info.symbols.len() && kernel_info.matches(view))
            .then(|| Rc::new(kernel_info))
    }

    /// Whether the machine still runs this kernel. A reboot may have changed it.
    #[must_use]
    pub fn matches(&self, view: &dyn MemoryView) -> bool {
        let memory = MeteredReader::new(view);
        !self.banner.is_empty()
            && has_trap_handler_in_text(&self.symbol_addresses, view)
            && banner(&self.symbol_addresses, &self.space.without_cache(), &memory).as_ref() == Some(&self.banner)
    }

    /// Returns the cacheable information if it has grown since the last call.
    #[must_use]
    pub fn take_update(&self) -> Option<CachedKernelInfo> {
        let type_cache = self.type_cache.borrow();
        self.is_updated.replace(false).then(|| CachedKernelInfo {
            banner: self.banner.clone(),
            core_info: self.core_info.text().into(),
            satp: self.space.satp(),
            is_x86: self.space.is_x86,
            symbols: self.symbol_addresses.iter().map(|(name, at)| (name.clone().into_owned(), *at)).collect(),
            places: type_cache
                .fields
                .iter()
                .map(|((type_name, path), at)| (owned(type_name), owned(path), *at))
                .collect(),
            sizes: type_cache.sizes.iter().map(|(type_name, size)| (owned(type_name), *size)).collect(),
            values: type_cache
                .enumerators
                .iter()
                .map(|((type_name, name), at)| (owned(type_name), owned(name), *at))
                .collect(),
        })
    }

    /// Returns the symbol table, and reads it on first use.
    pub(crate) fn symbols(&self, memory: &MeteredReader<'_>) -> Option<&Symbols> {
        // A failure is not cached, because a later inspection may succeed.
        if self.symbols.get().is_none() {
            let _ = self.symbols.set(Symbols::read(&self.core_info, &self.space, memory)?);
        }
        self.symbols.get()
    }

    fn btf(&self, memory: &MeteredReader<'_>) -> Option<&Btf> {
        if self.btf.get().is_none() {
            let _ = self.btf.set(read_btf(&self.symbol_addresses, &self.space, memory).ok()?);
        }
        self.btf.get()
    }

    /// Returns a cached lookup, or performs it on the BTF.
    fn cached<K: Ord, V: Copy>(
        &self,
        memory: &MeteredReader<'_>,
        type_cache: fn(&mut TypeCache) -> &mut BTreeMap<K, Option<V>>,
        key: K,
        look_up: impl FnOnce(&Btf) -> Option<V>,
    ) -> Option<V> {
        let known = type_cache(&mut self.type_cache.borrow_mut()).get(&key).copied();
        known.unwrap_or_else(|| {
            // A read error is not cached.
            let value = look_up(self.btf(memory)?);
            type_cache(&mut self.type_cache.borrow_mut()).insert(key, value);
            self.is_updated.set(true);
            value
        })
    }

    pub(crate) fn field(
        &self,
        type_name: &'static str,
        path: &'static str,
        memory: &MeteredReader<'_>,
    ) -> Option<Field> {
        let key = (Cow::Borrowed(type_name), Cow::Borrowed(path));
        self.cached(memory, |type_cache| &mut type_cache.fields, key, |btf| btf.field(type_name, path))
    }

    pub(crate) fn size_of(&self, type_name: &'static str, memory: &MeteredReader<'_>) -> Option<u32> {
        self.cached(memory, |type_cache| &mut type_cache.sizes, Cow::Borrowed(type_name), |btf| btf.size_of(type_name))
    }

    /// Returns the value of an enumerator. An empty `type_name` searches all anonymous enums.
    pub(crate) fn enumerator(
        &self,
        type_name: &'static str,
        name: &'static str,
        memory: &MeteredReader<'_>,
    ) -> Option<u32> {
        let key = (Cow::Borrowed(type_name), Cow::Borrowed(name));
        self.cached(memory, |type_cache| &mut type_cache.enumerators, key, |btf| btf.enumerator(type_name, name))
    }
}

fn owned(name: &Name) -> String {
    name.clone().into_owned()
}

fn key(type_name: &str, path: &str) -> (Name, Name) {
    (Cow::Owned(type_name.into()), Cow::Owned(path.into()))
}
