//! Golden tests: the generated code for typical blocks, in `blocks/*.txt`.
//!
//! Each file has a comment, the guest code and the host code. The guest words are the input and the rest is
//! output. `POLLUX_BLESS=1 cargo test -p pollux-codegen --test blocks` regenerates the files.
//!
//! To add a block, write a comment, `guest:` and one word per line (four or eight hex digits). Optional
//! `with: …` lines before `guest:` set options, with numbers in hex: `no-fma`, `no-popcnt`, `no-pclmulqdq`,
//! `ungrouped`, `upper` (address space half), `at=OFFSET` (in the page), `behind=HALFWORD` (start of the next
//! page) and `known=OFFSET:POSITION` (an already translated block).
//!
//! Listings show hart fields and engine words by name, such as `x5`, `f10`, `pc` and `PAGE_BASE`.

use iced_x86::{Decoder, DecoderOptions, Formatter, GasFormatter, MemorySize, Register};
use pollux_codegen::{HostFeatures, NextPage, Stubs, TranslateOptions, state, stubs, translate};
use pollux_riscv::engine::layout;
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

/// The default entry offset, which leaves space for backward jumps.
const ENTRY: u16 = 0x100;
const PAGE: usize = 4096;
/// The offset of cold code, far from the hot code as in real code memory.
const COLD: u32 = 1 << 24;

fn listings_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/blocks")
}

/// The `with:` options of a listing.
struct ListingOptions {
    options: TranslateOptions,
    entry_offset: u16,
    next_page: Option<NextPage>,
    translated_blocks: Vec<(u16, u32)>,
}

impl ListingOptions {
    fn parse(comment: &str) -> Self {
        let hexadecimal = |text: &str| u32::from_str_radix(text, 16).expect("parse a hexadecimal option value");
        let options = TranslateOptions { features: HostFeatures::ALL, share_checks: true, upper_half: false };
        let mut listing_options = Self { options, entry_offset: ENTRY, next_page: None, translated_blocks: Vec::new() };
        for word in comment.lines().filter_map(|line| line.strip_prefix("with: ")) {
            match word.split_once('=') {
                None if word == "no-fma" => listing_options.options.features.fma = false,
                None if word == "no-popcnt" => listing_options.options.features.popcnt = false,
                None if word == "no-pclmulqdq" => listing_options.options.features.pclmulqdq = false,
                None if word == "ungrouped" => listing_options.options.share_checks = false,
                None if word == "upper" => listing_options.options.upper_half = true,
                Some(("at", offset)) => listing_options.entry_offset = hexadecimal(offset) as u16,
                Some(("behind", half)) => {
                    let half = hexadecimal(half) as u16;
                    listing_options.next_page = Some(NextPage { page: 7, ram_offset: 0x5000, first_halfword: half });
                }
                Some(("known", block)) => {
                    let (offset, position) =
                        block.split_once(':').expect("split the `known` option into OFFSET:POSITION");
                    listing_options.translated_blocks.push((hexadecimal(offset) as u16, hexadecimal(position)));
                }
                _ => panic!("unknown option: {word}"),
            }
        }
        listing_options
    }
}

/// Parses a listing's comment and guest code.
fn parse_listing(text: &str) -> (String, Vec<u8>) {
    let (comment, rest) = text.split_once("guest:\n").expect("find the `guest:` line in the listing");
    let mut code = Vec::new();
    for line in rest.lines().take_while(|line| line.starts_with("  ")) {
        let word = line.split_whitespace().next().expect("read the instruction word from the line");
        let number = u32::from_str_radix(word, 16).expect("parse the instruction word as hexadecimal");
        match word.len() {
            4 => code.extend((number as u16).to_le_bytes()),
            8 => code.extend(number.to_le_bytes()),
            _ => panic!("{word}: expected four or eight digits"),
        }
    }
    (comment.to_owned(), code)
}

/// Disassembles the guest code.
fn disassemble_guest(code: &[u8]) -> String {
    let mut text = String::new();
    let mut at = 0;
    while at < code.len() {
        let half = u16::from_le_bytes([code[at], code[at + 1]]);
        if pollux_isa::is_compressed(half) {
            let inst = pollux_isa::decode_compressed(half).map(|inst| pollux_isa::disasm(&inst));
            let _ = writeln!(text, "  {half:04x}      {}", inst.unwrap_or_default());
            at += 2;
        } else if at + 4 > code.len() {
            let _ = writeln!(text, "  {half:04x}      (goes on in the next page)");
            at += 2;
        } else {
            let word = u32::from_le_bytes([code[at], code[at + 1], code[at + 2], code[at + 3]]);
            let inst = pollux_isa::decode(word).map(|inst| pollux_isa::disasm(&inst));
            let _ = writeln!(text, "  {word:08x}  {}", inst.unwrap_or_default());
            at += 4;
        }
    }
    text
}

/// Engine word names in listings. Other words appear by number.
const ENGINE_WORD_NAMES: [(usize, &str); 27] = [
    (state::PAGE_BASE, "PAGE_BASE"),
    (state::BUDGET, "BUDGET"),
    (state::JUMP_TABLE, "TABLE"),
    (state::STEP_CALLBACK_ARG, "CONTEXT"),
    (state::STEP_CALLBACK, "STEP"),
    (state::FLOAT_FAST_PATH, "FLOAT"),
    (state::MXCSR, "MXCSR"),
    (state::MXCSR_RESET_VALUE, "CLEAN"),
    (state::RAM, "RAM"),
    (state::PAGE_FLAGS, "FLAGS"),
    (state::BUDGET_EXHAUSTED, "SHORT"),
    (state::SUPERVISOR, "SUPERVISOR"),
    (state::CBO_ZERO, "ZERO"),
    (state::INTERRUPT_LINES, "LINES"),
    (state::PAGES, "PAGES"),
    (state::PAGES_LEN, "PAGES_LEN"),
    (state::CODE, "CODE"),
    (state::JUMP_TABLE_CONTEXT, "TABLE_CONTEXT"),
    (state::TLB_MISS, "MISSED"),
    (state::TLB_MISS_ADDRESS, "MISSED_AT"),
    (state::RETRY, "AGAIN"),
    (state::NAN_DOUBLE, "NAN_DOUBLE"),
    (state::NAN_SINGLE, "NAN_SINGLE"),
    (state::TIME_STEPS, "TIME_STEPS"),
    (state::TIME_BASE, "TIME_BASE"),
    (state::TIME_RATE, "TIME_RATE"),
    (state::FFLAGS_LOOKUP, "FFLAGS_OF"),
];

/// Names the hart field at `displacement` from rbp.
fn hart_field_name(displacement: i64) -> String {
    let at = state::REGISTERS as i64 + displacement;
    let index = |base: usize, len: usize| {
        let within = at - base as i64;
        (within >= 0 && within % 8 == 0 && within < 8 * len as i64).then_some(within as usize / 8)
    };
    if let Some(number) = index(layout::X, 32) {
        return format!("x{number}");
    }
    if let Some(number) = index(layout::F, 32) {
        return format!("f{number}");
    }
    if let Some(number) = index(layout::ENGINE, layout::ENGINE_WORDS) {
        let name = ENGINE_WORD_NAMES.iter().find(|(word, _)| *word == number).map(|&(_, name)| name.to_owned());
        return name.unwrap_or_else(|| match number {
            state::LOAD_TAGS..32 => format!("LOAD_TAGS[{number}]"),
            state::STORE_TAGS..64 => format!("STORE_TAGS[{}]", number - 32),
            64..128 => format!("ADDENDS[{}]", number - 64),
            128..192 => format!("GROUP_ADDENDS[{}]", number - 128),
            _ => format!("WORD[{number}]"),
        });
    }
    let named = [
        (layout::PC, "pc"),
        (layout::FFLAGS, "fflags"),
        (layout::FRM, "frm"),
        (layout::MSTATUS, "mstatus"),
        (layout::MIE, "mie"),
        (layout::MIP, "mip"),
        (layout::SSCRATCH, "sscratch"),
        (layout::SEPC, "sepc"),
        (layout::SCAUSE, "scause"),
        (layout::STVAL, "stval"),
        (layout::MODE, "mode"),
        (layout::TRAP_COUNT, "trapped"),
        (layout::RESERVATION, "reservation"),
        (layout::TLB_READ, "tlb_read"),
        (layout::TLB_WRITE, "tlb_write"),
        (layout::TLB_FETCH, "tlb_fetch"),
        (layout::DATA_INDEX_HASHES, "data_mixes[0]"),
        (layout::DATA_INDEX_HASHES + 8, "data_mixes[1]"),
        (layout::DATA_CONTEXTS, "data_contexts[0]"),
        (layout::DATA_CONTEXTS + 8, "data_contexts[1]"),
        (layout::FETCH_INDEX_HASHES, "fetch_mixes[0]"),
        (layout::FETCH_CONTEXTS, "fetch_contexts[0]"),
    ];
    let name = named.iter().find(|(position, _)| *position as i64 == at).map(|&(_, name)| name.to_owned());
    name.unwrap_or_else(|| "hart".to_owned())
}

/// Disassembles host code, with labels for jump targets.
fn disassemble_host(bytes: &[u8], base: u32, labels: &BTreeMap<u64, String>) -> String {
    let mut formatter = GasFormatter::new();
    let mut text = String::new();
    for instruction in &mut Decoder::with_ip(64, bytes, u64::from(base), DecoderOptions::NONE) {
        if let Some(label) = labels.get(&instruction.ip()) {
            let _ = writeln!(text, "{label}:");
        }
        let mut line = String::new();
        formatter.format(&instruction, &mut line);
        if instruction.near_branch_target() != 0 {
            let target = instruction.near_branch_target();
            let name = labels.get(&target).cloned().unwrap_or_else(|| "?".to_owned());
            line = format!("{} {name}", line.split_whitespace().next().unwrap_or_default());
        } else if instruction.memory_base() == Register::RBP && instruction.memory_size() != MemorySize::Unknown {
            let displacement = instruction.memory_displacement64() as i64;
            let open = line.find("(%rbp").expect("find the rbp memory operand");
            let digits = line[..open].rfind([' ', ',', '*']).map_or(0, |at| at + 1);
            let plain = line[open..].starts_with("(%rbp)");
            let rest = if plain { &line[open + "(%rbp)".len()..] } else { &line[open..] };
            line = format!("{}{}{rest}", &line[..digits], hart_field_name(displacement));
        }
        let _ = writeln!(text, "  {line}");
    }
    text
}

/// Labels each jump target with a stub name, a block name or a sequence number.
fn labels(region: &pollux_codegen::Region, base: u32, stubs: &Stubs) -> BTreeMap<u64, String> {
    let mut labels = BTreeMap::new();
    let sections = [(&region.hot, base), (&region.cold, COLD)];
    for (bytes, base) in sections {
        for instruction in &mut Decoder::with_ip(64, bytes, u64::from(base), DecoderOptions::NONE) {
            let target = instruction.near_branch_target();
            if target != 0 {
                labels.insert(target, String::new());
            }
        }
    }
    for (number, label) in labels.values_mut().enumerate() {
        *label = format!("L{number}");
    }
    for (offset, position) in &region.entries {
        labels.insert(u64::from(*position), format!("block_{offset:x}"));
    }
    for (name, position) in stubs.names() {
        labels.insert(u64::from(position), name.to_owned());
    }
    labels
}

/// Returns the expected content of a listing file.
fn expected_listing(text: &str) -> String {
    let (comment, code) = parse_listing(text);
    let mut page = [0; PAGE];
    let listing_options = ListingOptions::parse(&comment);
    page[usize::from(listing_options.entry_offset)..][..code.len()].copy_from_slice(&code);
    let (stub_code, stubs) = stubs();
    let base = stub_code.len() as u32;
    let translated_blocks =
        |offset| listing_options.translated_blocks.iter().find(|block| block.0 == offset).map(|block| block.1);
    let region = translate(
        &page,
        listing_options.entry_offset,
        (base, COLD),
        &stubs,
        listing_options.options,
        &translated_blocks,
        listing_options.next_page,
    );
    let mut labels = labels(&region, base, &stubs);
    labels.extend(
        listing_options
            .translated_blocks
            .iter()
            .map(|(offset, position)| (u64::from(*position), format!("known_{offset:x}"))),
    );
    let hot = disassemble_host(&region.hot, base, &labels);
    let cold = disassemble_host(&region.cold, COLD, &labels);
    format!("{comment}guest:\n{}\nhost:\n{hot}\nhost, cold:\n{cold}", disassemble_guest(&code))
}

#[test]
fn listings_match_golden_files() {
    let mut changed = Vec::new();
    let mut files: Vec<_> = std::fs::read_dir(listings_dir())
        .expect("list the directory")
        .map(|entry| entry.expect("read the directory entry").path())
        .collect();
    files.sort();
    assert!(files.len() >= 10, "listings are missing");
    for path in files {
        // Git may have converted the line endings.
        let text = std::fs::read_to_string(&path).expect("read the listing").replace('\r', "");
        let expected = expected_listing(&text);
        if text == expected {
            continue;
        }
        if std::env::var_os("POLLUX_BLESS").is_some() {
            std::fs::write(&path, expected).expect("write the listing");
            continue;
        }
        let first_difference =
            text.lines().zip(expected.lines()).position(|(actual_line, expected_line)| actual_line != expected_line);
        changed.push(format!("{}:{}", path.display(), first_difference.unwrap_or(text.lines().count()) + 1));
    }
    assert!(
        changed.is_empty(),
        "the generated code changed; review it with: POLLUX_BLESS=1 cargo test -p pollux-codegen \
         --test blocks && git diff crates/vm/codegen/tests/blocks\n{}",
        changed.join("\n")
    );
}
