//! What is always the same of a kernel, from its boot to its end: where its symbols and the fields of its types are.
//!
//! The kernel's tables are large, and a look asks for little of what they say. So each answer is remembered, and a kernel that
//! was looked at before ([`Known`]) needs no tables until something new is asked.
//!
//! Invariant: what was remembered is believed only of a kernel that says the same of itself, at the place where it did, and
//! whose trap handler, which only it can set, is in the code that is known.

use crate::btf::{Btf, Place};
use crate::coreinfo::CoreInfo;
use crate::kernel::{SYMBOLS, read_btf};
use crate::look::{Look, Metered};
use crate::paging::Space;
use crate::symbols::Symbols;
use alloc::borrow::Cow;
use alloc::collections::BTreeMap;
use alloc::rc::Rc;
use alloc::string::String;
use alloc::vec::Vec;
use core::cell::{Cell, OnceCell, RefCell};
use serde::{Deserialize, Serialize};

/// What the kernel says of itself is that long at most.
const BANNER_BYTES: usize = 256;

type Name = Cow<'static, str>;

/// Answers that were given.
#[derive(Clone, Default)]
struct Answers {
    places: BTreeMap<(Name, Name), Option<Place>>,
    sizes: BTreeMap<Name, Option<u32>>,
    /// Values of enumerations, by their names.
    values: BTreeMap<(Name, Name), Option<u32>>,
}

/// What is known of a kernel, to be kept for the next look.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Known {
    /// What it says of itself: its release, who built it, when.
    banner: String,
    /// What it tells those who read a dump.
    core_info: String,
    satp: u64,
    symbols: Vec<(String, u64)>,
    places: Vec<(String, String, Option<Place>)>,
    sizes: Vec<(String, Option<u32>)>,
    values: Vec<(String, String, Option<u32>)>,
}

/// What is always the same of a kernel.
pub struct Facts {
    pub(crate) space: Space,
    pub(crate) info: CoreInfo,
    pub(crate) known: BTreeMap<Name, u64>,
    symbols: OnceCell<Symbols>,
    btf: OnceCell<Btf>,
    answers: RefCell<Answers>,
    banner: String,
    has_news: Cell<bool>,
}

fn banner(known: &BTreeMap<Name, u64>, space: &Space, memory: &Metered<'_>) -> Option<String> {
    let mut text = [0; BANNER_BYTES];
    let at = *known.get("linux_banner")?;
    let got = space.read_some(memory, at, &mut text);
    Some(crate::record::text_of(&text[..got])).filter(|text| !text.is_empty())
}

/// Whether a hart's trap handler is in this kernel's code.
pub(crate) fn has_handler(known: &BTreeMap<Name, u64>, look: &dyn Look) -> bool {
    let bound = |name| known.get(name).copied().unwrap_or(0);
    let text = bound("_stext")..bound("_etext");
    look.harts().iter().filter_map(|hart| hart.get("stvec")).any(|handler| text.contains(&(handler & !3)))
}

impl Facts {
    pub(crate) fn new(
        space: Space,
        info: CoreInfo,
        (symbols, known): (Symbols, BTreeMap<Name, u64>),
        btf: Btf,
        memory: &Metered<'_>,
    ) -> Self {
        let banner = banner(&known, &space, memory).unwrap_or_default();
        let (symbols, btf) = (OnceCell::from(symbols), OnceCell::from(btf));
        Self {
            space,
            info,
            known,
            symbols,
            btf,
            answers: RefCell::default(),
            banner,
            has_news: Cell::new(true),
        }
    }

    /// What was remembered, if the machine's kernel is the one that it is of.
    #[must_use]
    pub fn remember(known: &Known, look: &dyn Look) -> Option<Rc<Self>> {
        let symbols = known.symbols.iter().filter_map(|(name, at)| {
            let name = SYMBOLS.iter().find(|wanted| *wanted == name)?;
            Some((Cow::Borrowed(*name), *at))
        });
        let answers = Answers {
            places: known.places.iter().map(|(of, path, at)| (key(of, path), *at)).collect(),
            sizes: known.sizes.iter().map(|(of, size)| (Cow::Owned(of.clone()), *size)).collect(),
            values: known.values.iter().map(|(of, name, value)| (key(of, name), *value)).collect(),
        };
        let facts = Self {
            space: Space::of_satp(known.satp)?,
            info: CoreInfo::of(known.core_info.as_bytes()),
            known: symbols.collect(),
            symbols: OnceCell::new(),
            btf: OnceCell::new(),
            answers: RefCell::new(answers),
            banner: known.banner.clone(),
            has_news: Cell::new(false),
        };
        (facts.known.len() == known.symbols.len() && facts.fits(look)).then(|| Rc::new(facts))
    }

    /// Whether the machine's kernel is still this one: it may have begun again with another.
    #[must_use]
    pub fn fits(&self, look: &dyn Look) -> bool {
        let memory = Metered::new(look);
        !self.banner.is_empty()
            && has_handler(&self.known, look)
            && banner(&self.known, &self.space.anew(), &memory).as_ref() == Some(&self.banner)
    }

    /// What is known by now, if that is more than when it was remembered.
    #[must_use]
    pub fn news(&self) -> Option<Known> {
        let answers = self.answers.borrow();
        self.has_news.replace(false).then(|| Known {
            banner: self.banner.clone(),
            core_info: self.info.text().into(),
            satp: self.space.satp(),
            symbols: self.known.iter().map(|(name, at)| (name.clone().into_owned(), *at)).collect(),
            places: answers.places.iter().map(|((of, path), at)| (owned(of), owned(path), *at)).collect(),
            sizes: answers.sizes.iter().map(|(of, size)| (owned(of), *size)).collect(),
            values: answers.values.iter().map(|((of, name), at)| (owned(of), owned(name), *at)).collect(),
        })
    }

    /// The kernel's symbols, read when somebody needs them.
    pub(crate) fn symbols(&self, memory: &Metered<'_>) -> Option<&Symbols> {
        // A look that was cut off may fail, and the next one not.
        if self.symbols.get().is_none() {
            let _ = self.symbols.set(Symbols::read(&self.info, &self.space, memory)?);
        }
        self.symbols.get()
    }

    fn btf(&self, memory: &Metered<'_>) -> Option<&Btf> {
        if self.btf.get().is_none() {
            let _ = self.btf.set(read_btf(&self.known, &self.space, memory).ok()?);
        }
        self.btf.get()
    }

    /// What was answered before, or what the kernel's types say now.
    fn answer<K: Ord, V: Copy>(
        &self,
        memory: &Metered<'_>,
        answers: fn(&mut Answers) -> &mut BTreeMap<K, Option<V>>,
        key: K,
        ask: impl FnOnce(&Btf) -> Option<V>,
    ) -> Option<V> {
        let known = answers(&mut self.answers.borrow_mut()).get(&key).copied();
        known.unwrap_or_else(|| {
            // What could not be read is no answer.
            let value = ask(self.btf(memory)?);
            answers(&mut self.answers.borrow_mut()).insert(key, value);
            self.has_news.set(true);
            value
        })
    }

    pub(crate) fn place(&self, of: &'static str, path: &'static str, memory: &Metered<'_>) -> Option<Place> {
        let key = (Cow::Borrowed(of), Cow::Borrowed(path));
        self.answer(memory, |answers| &mut answers.places, key, |btf| btf.place(of, path))
    }

    pub(crate) fn size_of(&self, of: &'static str, memory: &Metered<'_>) -> Option<u32> {
        self.answer(memory, |answers| &mut answers.sizes, Cow::Borrowed(of), |btf| btf.size_of(of))
    }

    /// The value of a name in an enumeration; `""` is any without a name of its own.
    pub(crate) fn enumerator(
        &self,
        of: &'static str,
        name: &'static str,
        memory: &Metered<'_>,
    ) -> Option<u32> {
        let key = (Cow::Borrowed(of), Cow::Borrowed(name));
        self.answer(memory, |answers| &mut answers.values, key, |btf| btf.enumerator(of, name))
    }
}

fn owned(name: &Name) -> String {
    name.clone().into_owned()
}

fn key(of: &str, path: &str) -> (Name, Name) {
    (Cow::Owned(of.into()), Cow::Owned(path.into()))
}
