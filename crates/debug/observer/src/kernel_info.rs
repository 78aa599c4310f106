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
    places: BTreeMap<(Name, Name), Option<Field>>,
    sizes: BTreeMap<Name, Option<u32>>,
    /// Keyed by enum and enumerator.
    values: BTreeMap<(Name, Name), Option<u32>>,
}

/// The serialisable form of [`KernelInfo`], for later inspections.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CachedKernelInfo {
    /// `linux_banner`: release, builder and build time.
    banner: String,
    /// The text of VMCOREINFO.
    core_info: String,
    satp: u64,
    symbols: Vec<(String, u64)>,
    places: Vec<(String, String, Option<Field>)>,
    sizes: Vec<(String, Option<u32>)>,
    values: Vec<(String, String, Option<u32>)>,
}

/// The symbols and types of a kernel, loaded on demand.
pub struct KernelInfo {
    pub(crate) space: AddressSpace,
    pub(crate) info: CoreInfo,
    pub(crate) known: BTreeMap<Name, u64>,
    symbols: OnceCell<Symbols>,
    btf: OnceCell<Btf>,
    type_cache: RefCell<TypeCache>,
    banner: String,
    is_updated: Cell<bool>,
}

fn banner(known: &BTreeMap<Name, u64>, space: &AddressSpace, memory: &MeteredReader<'_>) -> Option<String> {
    let mut text = [0; BANNER_BYTES];
    let at = *known.get("linux_banner")?;
    let got = space.read_partial(memory, at, &mut text);
    Some(crate::record::until_nul(&text[..got])).filter(|text| !text.is_empty())
}

/// Whether a hart's trap handler is in this kernel's text.
pub(crate) fn has_handler(known: &BTreeMap<Name, u64>, view: &dyn MemoryView) -> bool {
    let bound = |name| known.get(name).copied().unwrap_or(0);
    let text = bound("_stext")..bound("_etext");
    view.harts().iter().filter_map(|hart| hart.get("stvec")).any(|handler| text.contains(&(handler & !3)))
}

impl KernelInfo {
    pub(crate) fn new(
        space: AddressSpace,
        info: CoreInfo,
        (symbols, known): (Symbols, BTreeMap<Name, u64>),
        btf: Btf,
        memory: &MeteredReader<'_>,
    ) -> Self {
        let banner = banner(&known, &space, memory).unwrap_or_default();
        let (symbols, btf) = (OnceCell::from(symbols), OnceCell::from(btf));
        Self { space, info, known, symbols, btf, type_cache: RefCell::default(), banner, is_updated: Cell::new(true) }
    }

    /// Restores cached information, or returns `None` if the machine runs another kernel.
    #[must_use]
    pub fn from_cache(known: &CachedKernelInfo, view: &dyn MemoryView) -> Option<Rc<Self>> {
        let symbols = known.symbols.iter().filter_map(|(name, at)| {
            let name = SYMBOLS.iter().find(|target| *target == name)?;
            Some((Cow::Borrowed(*name), *at))
        });
        let type_cache = TypeCache {
            places: known.places.iter().map(|(of, path, at)| (key(of, path), *at)).collect(),
            sizes: known.sizes.iter().map(|(of, size)| (Cow::Owned(of.clone()), *size)).collect(),
            values: known.values.iter().map(|(of, name, value)| (key(of, name), *value)).collect(),
        };
        let facts = Self {
            space: AddressSpace::from_satp(known.satp)?,
            info: CoreInfo::parse(known.core_info.as_bytes()),
            known: symbols.collect(),
            symbols: OnceCell::new(),
            btf: OnceCell::new(),
            type_cache: RefCell::new(type_cache),
            banner: known.banner.clone(),
            is_updated: Cell::new(false),
        };
        (facts.known.len() == known.symbols.len() && facts.matches(view)).then(|| Rc::new(facts))
    }

    /// Whether the machine still runs this kernel. A reboot may have changed it.
    #[must_use]
    pub fn matches(&self, view: &dyn MemoryView) -> bool {
        let memory = MeteredReader::new(view);
        !self.banner.is_empty()
            && has_handler(&self.known, view)
            && banner(&self.known, &self.space.without_cache(), &memory).as_ref() == Some(&self.banner)
    }

    /// Returns the cacheable information if it has grown since the last call.
    #[must_use]
    pub fn take_update(&self) -> Option<CachedKernelInfo> {
        let type_cache = self.type_cache.borrow();
        self.is_updated.replace(false).then(|| CachedKernelInfo {
            banner: self.banner.clone(),
            core_info: self.info.text().into(),
            satp: self.space.satp(),
            symbols: self.known.iter().map(|(name, at)| (name.clone().into_owned(), *at)).collect(),
            places: type_cache.places.iter().map(|((of, path), at)| (owned(of), owned(path), *at)).collect(),
            sizes: type_cache.sizes.iter().map(|(of, size)| (owned(of), *size)).collect(),
            values: type_cache.values.iter().map(|((of, name), at)| (owned(of), owned(name), *at)).collect(),
        })
    }

    /// Returns the symbol table, and reads it on first use.
    pub(crate) fn symbols(&self, memory: &MeteredReader<'_>) -> Option<&Symbols> {
        // A failure is not cached, because a later inspection may succeed.
        if self.symbols.get().is_none() {
            let _ = self.symbols.set(Symbols::read(&self.info, &self.space, memory)?);
        }
        self.symbols.get()
    }

    fn btf(&self, memory: &MeteredReader<'_>) -> Option<&Btf> {
        if self.btf.get().is_none() {
            let _ = self.btf.set(read_btf(&self.known, &self.space, memory).ok()?);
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

    pub(crate) fn field(&self, of: &'static str, path: &'static str, memory: &MeteredReader<'_>) -> Option<Field> {
        let key = (Cow::Borrowed(of), Cow::Borrowed(path));
        self.cached(memory, |type_cache| &mut type_cache.places, key, |btf| btf.field(of, path))
    }

    pub(crate) fn size_of(&self, of: &'static str, memory: &MeteredReader<'_>) -> Option<u32> {
        self.cached(memory, |type_cache| &mut type_cache.sizes, Cow::Borrowed(of), |btf| btf.size_of(of))
    }

    /// Returns the value of an enumerator. An empty `of` searches all anonymous enums.
    pub(crate) fn enumerator(&self, of: &'static str, name: &'static str, memory: &MeteredReader<'_>) -> Option<u32> {
        let key = (Cow::Borrowed(of), Cow::Borrowed(name));
        self.cached(memory, |type_cache| &mut type_cache.values, key, |btf| btf.enumerator(of, name))
    }
}

fn owned(name: &Name) -> String {
    name.clone().into_owned()
}

fn key(of: &str, path: &str) -> (Name, Name) {
    (Cow::Owned(of.into()), Cow::Owned(path.into()))
}
