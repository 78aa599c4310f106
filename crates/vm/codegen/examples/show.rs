//! `show FILE OFFSET` translates the region at `OFFSET` (decimal or 0x…) in `FILE` and prints the guest and
//! host code interleaved.

use iced_x86::{Decoder, DecoderOptions, Formatter, GasFormatter, Instruction};
use pollux_codegen::{HostFeatures, Region, TranslateOptions, stubs, translate};
use pollux_isa::{decode, decode_compressed, disasm, is_compressed};

fn parse_number(text: &str) -> usize {
    match text.strip_prefix("0x") {
        Some(hex) => usize::from_str_radix(hex, 16).expect("parse OFFSET as a hexadecimal number"),
        None => text.parse().expect("parse OFFSET as a decimal number"),
    }
}

fn print_guest(page: &[u8; 4096], from: u16, to: u16) {
    let mut at = usize::from(from);
    while at < usize::from(to) {
        let low = u16::from_le_bytes([page[at], page[at + 1]]);
        let inst = if is_compressed(low) {
            decode_compressed(low)
        } else {
            let word = |i: usize| u32::from(page.get(at + i).copied().unwrap_or(0)) << (8 * i);
            decode(word(0) | word(1) | word(2) | word(3))
        };
        println!("  {at:03x}  {}", inst.map_or("?".into(), |inst| disasm(&inst)));
        at += inst.map_or(2, |inst| usize::from(inst.len));
    }
}

fn main() {
    let args: Vec<String> = std::env::args().collect();
    let bytes = std::fs::read(&args[1]).expect("read the file");
    let offset = parse_number(&args[2]);
    let mut page = [0; 4096];
    let from = offset & !0xfff;
    let len = (bytes.len() - from).min(4096);
    page[..len].copy_from_slice(&bytes[from..from + len]);
    let (code, stubs) = stubs();
    let region = translate(
        &page,
        (offset & 0xfff) as u16,
        (code.len() as u32, 1 << 20),
        &stubs,
        TranslateOptions { features: HostFeatures::ALL, share_checks: true, upper_half: false },
        &|_| None,
        None,
    );
    print_interleaved(&page, &region, &region.hot, code.len() as u64);
    println!("\n  out of line");
    print_interleaved(&page, &region, &region.cold, 1 << 20);
}

fn print_interleaved(page: &[u8; 4096], region: &Region, bytes: &[u8], address: u64) {
    let mut formatter = GasFormatter::new();
    let mut decoder = Decoder::with_ip(64, bytes, address, DecoderOptions::NONE);
    let mut instruction = Instruction::default();
    while decoder.can_decode() {
        decoder.decode_out(&mut instruction);
        let address = instruction.ip() as u32;
        if let Some(at) = region.entries.iter().position(|entry| entry.1 == address) {
            println!();
            print_guest(page, region.ranges[at].0, region.ranges[at].1);
        }
        let mut text = String::new();
        formatter.format(&instruction, &mut text);
        println!("        {address:6x}  {text}");
    }
}
