//! Builds plausible syscalls from the descriptions in `syscalls.txt`, as syzkaller does. Random arguments hardly ever
//! get beyond the first check of a syscall.
//!
//! | Line | Meaning |
//! |---|---|
//! | `NAME = TERM` | A value. Several lines with one name are alternatives. |
//! | `NAME : TERM...` | A structure: its address as a value, and its fields within another structure. |
//! | `SYSCALL\|SYSCALL(TERM...)` | One way to call these syscalls. |
//! | `SYSCALL(TERM...); SYSCALL(TERM...)` | A sequence of calls. |
//! | `> SYSCALL(TERM...)` | A call that prepares the guest. |
//!
//! From the weakest binding on, a term is `BYTES:TERM` (a field), `TERM|TERM` (one of them), `TERM+TERM`,
//! `START..END`, `&MASK` (some of these bits), `"TEXT"`, a number or a name. Three names are built in: `buffer` is
//! writable memory, `mapped` is the last address that a syscall has returned, and `first` is the result of the first
//! call of a sequence.

use pollux_libos::SYSCALLS;
use std::collections::BTreeMap;
use std::sync::LazyLock;

pub(crate) static GRAMMAR: LazyLock<Grammar> = LazyLock::new(|| Grammar::parse(include_str!("syscalls.txt")));

#[derive(Debug)]
enum Term {
    Number(u64),
    Range { start: u64, len: u64 },
    Bits(u64),
    Text(&'static str),
    Name(&'static str),
    Sum(Vec<Term>),
    Choice(Vec<Term>),
    Field { bytes: usize, value: Box<Term> },
    Structure(Vec<Term>),
}

fn parse_number(text: &str) -> u64 {
    let number = if let Some(digits) = text.strip_prefix("0x") {
        i128::from_str_radix(digits, 16)
    } else if let Some(digits) = text.strip_prefix("0o") {
        i128::from_str_radix(digits, 8)
    } else {
        text.parse()
    };
    number.unwrap_or_else(|error| panic!("cannot parse {text:?}: {error}")) as u64
}

impl Term {
    fn parse(text: &'static str) -> Self {
        if let Some((bytes, value)) = text.split_once(':') {
            Self::Field { bytes: parse_number(bytes) as usize, value: Box::new(Self::parse(value)) }
        } else if text.contains('|') {
            Self::Choice(text.split('|').map(Self::parse).collect())
        } else if text.starts_with('"') {
            Self::Text(text.trim_matches('"'))
        } else if text.contains('+') {
            Self::Sum(text.split('+').map(Self::parse).collect())
        } else if let Some((start, end)) = text.split_once("..") {
            let start = parse_number(start);
            Self::Range { start, len: parse_number(end).wrapping_sub(start) }
        } else if let Some(mask) = text.strip_prefix('&') {
            Self::Bits(parse_number(mask))
        } else if text.starts_with(char::is_alphabetic) {
            Self::Name(text)
        } else {
            Self::Number(parse_number(text))
        }
    }

    fn parse_list(text: &'static str) -> Vec<Self> {
        text.split_whitespace().map(Self::parse).collect()
    }
}

/// One way to call a syscall.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) name: &'static str,
    pub(crate) number: u64,
    args: Vec<Term>,
}

impl Call {
    fn parse_all(line: &'static str) -> Vec<Self> {
        let (names, args) = line.trim_end_matches(')').split_once('(').expect("a call has parentheses");
        let mut calls = Vec::new();
        for name in names.split('|') {
            let info = SYSCALLS.iter().find(|info| info.name() == name);
            let number = info.unwrap_or_else(|| panic!("unknown syscall {name}")).number.into();
            calls.push(Self { name, number, args: Term::parse_list(args) });
        }
        calls
    }
}

#[derive(Default)]
pub(crate) struct Grammar {
    pub(crate) setup: Vec<Call>,
    /// Most have only one call.
    pub(crate) sequences: Vec<Vec<Call>>,
    rules: BTreeMap<&'static str, Vec<Term>>,
}

impl Grammar {
    fn parse(text: &'static str) -> Self {
        let mut grammar = Self::default();
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some((name, value)) = line.split_once(" = ") {
                grammar.rules.entry(name).or_default().push(Term::parse(value));
            } else if let Some((name, fields)) = line.split_once(" : ") {
                grammar.rules.entry(name).or_default().push(Term::Structure(Term::parse_list(fields)));
            } else if let Some(call) = line.strip_prefix("> ") {
                grammar.setup.extend(Call::parse_all(call));
            } else if line.contains("; ") {
                grammar.sequences.push(line.split("; ").flat_map(Call::parse_all).collect());
            } else {
                grammar.sequences.extend(Call::parse_all(line).into_iter().map(|call| vec![call]));
            }
        }
        grammar
    }
}

/// The values of the built-in names.
#[derive(Clone, Copy, Default)]
pub(crate) struct BuiltIns {
    /// The guest address of [`Arguments::memory`].
    pub(crate) structures: u64,
    pub(crate) buffer: u64,
    pub(crate) mapped: u64,
    pub(crate) first: u64,
}

pub(crate) struct Arguments {
    pub(crate) values: Vec<u64>,
    /// The structures and strings that the values point to.
    pub(crate) memory: Vec<u8>,
}

/// Replaces one argument or field by a value at a limit.
#[derive(Clone, Copy)]
pub(crate) struct Corruption {
    /// Counts the arguments and fields in the order of their completion.
    pub(crate) position: u8,
    pub(crate) selector: u8,
}

impl Corruption {
    fn apply(self, value: u64) -> u64 {
        let power = 1u64 << (self.selector % 64);
        match self.selector / 64 {
            0 => value ^ power,
            1 => power - 1,
            2 => power.wrapping_neg(),
            _ => (i64::MAX as u64).wrapping_sub(power - 1),
        }
    }
}

/// Builds the arguments of `call`. Each byte of `choices` makes one decision.
pub(crate) fn generate(call: &Call, choices: &[u8], corruptions: &[Corruption], built_ins: BuiltIns) -> Arguments {
    let mut generator = Generator { choices: choices.iter(), corruptions, position: 0, built_ins, memory: Vec::new() };
    let values = call.args.iter().map(|term| generator.corrupted_value(term)).collect();
    Arguments { values, memory: generator.memory }
}

struct Generator<'a> {
    choices: std::slice::Iter<'a, u8>,
    corruptions: &'a [Corruption],
    position: usize,
    built_ins: BuiltIns,
    memory: Vec<u8>,
}

impl Generator<'_> {
    /// After the last choice, this selects the last alternative, which must end a recursive rule.
    fn choose<'t>(&mut self, terms: &'t [Term]) -> &'t Term {
        if let [term] = terms {
            return term;
        }
        let index = self.choices.next().map_or(terms.len() - 1, |choice| usize::from(*choice));
        &terms[index % terms.len()]
    }

    fn byte(&mut self) -> u8 {
        self.choices.next().copied().unwrap_or(0)
    }

    fn rule(&mut self, name: &str) -> &'static Term {
        self.choose(GRAMMAR.rules.get(name).unwrap_or_else(|| panic!("unknown name {name}")))
    }

    /// Returns up to three of the bits in `mask`.
    fn bits(&mut self, mask: u64) -> u64 {
        let bits = Vec::from_iter((0..64).map(|index| 1 << index).filter(|bit| mask & bit != 0));
        let mut value = 0;
        for _ in 0..self.byte() % 4 {
            value |= bits[usize::from(self.byte()) % bits.len()];
        }
        value
    }

    fn value(&mut self, term: &Term) -> u64 {
        match term {
            Term::Number(number) => *number,
            Term::Range { start, len } => start.wrapping_add(u64::from(self.byte()) % len),
            Term::Bits(mask) => self.bits(*mask),
            Term::Name("buffer") => self.built_ins.buffer,
            Term::Name("mapped") => self.built_ins.mapped,
            Term::Name("first") => self.built_ins.first,
            Term::Name(name) => {
                let term = self.rule(name);
                self.value(term)
            }
            Term::Sum(terms) => terms.iter().map(|term| self.value(term)).sum(),
            Term::Choice(terms) => {
                let term = self.choose(terms);
                self.value(term)
            }
            Term::Text(_) | Term::Field { .. } | Term::Structure(_) => self.store(term),
        }
    }

    fn corrupted_value(&mut self, term: &Term) -> u64 {
        let mut value = self.value(term);
        for corruption in self.corruptions {
            if usize::from(corruption.position) == self.position {
                value = corruption.apply(value);
            }
        }
        self.position += 1;
        value
    }

    /// Stores a structure or a string, followed by zeros, and returns its address.
    fn store(&mut self, term: &Term) -> u64 {
        let mut bytes = Vec::new();
        self.append(term, &mut bytes);
        let address = self.built_ins.structures + self.memory.len() as u64;
        self.memory.extend(bytes);
        self.memory.resize(self.memory.len().next_multiple_of(8) + 64, 0);
        address
    }

    fn append(&mut self, term: &Term, out: &mut Vec<u8>) {
        match term {
            Term::Text(text) => out.extend(text.bytes()),
            Term::Field { bytes, value } => {
                let end = out.len() + bytes;
                out.extend(self.corrupted_value(value).to_le_bytes());
                out.resize(end, 0);
            }
            Term::Structure(terms) => {
                for term in terms {
                    self.append(term, out);
                }
            }
            Term::Name(name) => {
                let term = self.rule(name);
                self.append(term, out);
            }
            Term::Choice(terms) => {
                let term = self.choose(terms);
                self.append(term, out);
            }
            _ => panic!("the field {term:?} has no size"),
        }
    }
}
