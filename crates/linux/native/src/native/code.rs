//! A minimal x86-64 decoder. It computes instruction lengths and finds the instructions that expose the host
//! (`cpuid`, `xgetbv`, `rdrand`, `rdseed`, `rdpid`).
//!
//! Bytes that only resemble such an instruction must not be patched. A match counts only if decoding from
//! most earlier offsets reaches it, and the surrounding bytes look like code.
//!
//! Source: Intel SDM, volume 2, chapter 2 and the opcode maps of appendix A.

use std::ops::Range;

/// Replacement bytes after `0f`, which are invalid opcodes on every CPU. `RANDOM` covers the three
/// instructions that start with `0f c7`.
pub(crate) const CPUID: u8 = 0x04;
pub(crate) const XGETBV: u8 = 0x0a;
pub(crate) const RANDOM: u8 = 0x0c;

/// How many bytes before a candidate decoding starts: far enough to resynchronize with the instruction
/// stream, and near enough to be fast.
const RESYNC_DISTANCES: Range<usize> = 48..176;

/// The bytes that follow an opcode.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Operands {
    None,
    ModRm,
    /// ModRM and an immediate of this size.
    ModRmImm(usize),
    /// An immediate of this size.
    Imm(usize),
    /// A four-byte immediate, or two bytes with an operand-size prefix.
    ImmWord,
    /// ModRM and an `ImmWord` immediate.
    ModRmImmWord,
}

/// Decodes a one-byte opcode, or returns `None` if it is invalid. `wide` means REX.W, and `short` means
/// 32-bit addressing.
fn one_byte_operands(opcode: u8, modrm: u8, wide: bool, short: bool) -> Option<Operands> {
    Some(match opcode {
        0x00..=0x3f => match opcode & 7 {
            0..=3 => Operands::ModRm,
            4 => Operands::Imm(1),
            5 => Operands::ImmWord,
            _ => return None,
        },
        0x50..=0x5f | 0x6c..=0x6f | 0x90..=0x99 | 0x9b..=0x9f | 0xa4..=0xa7 | 0xaa..=0xaf => Operands::None,
        0x63 | 0x84..=0x8f | 0xd0..=0xd3 | 0xd8..=0xdf | 0xfe | 0xff => Operands::ModRm,
        0x68 | 0xa9 => Operands::ImmWord,
        0x69 | 0x81 | 0xc7 => Operands::ModRmImmWord,
        0x6a | 0x70..=0x7f | 0xa8 | 0xb0..=0xb7 | 0xcd | 0xe0..=0xe7 | 0xeb => Operands::Imm(1),
        0x6b | 0x80 | 0x83 | 0xc0 | 0xc1 | 0xc6 => Operands::ModRmImm(1),
        0xa0..=0xa3 => Operands::Imm(if short { 4 } else { 8 }),
        0xb8..=0xbf if wide => Operands::Imm(8),
        0xb8..=0xbf => Operands::ImmWord,
        0xc2 | 0xca => Operands::Imm(2),
        0xc3 | 0xc9 | 0xcb | 0xcc | 0xcf | 0xd7 | 0xec..=0xef | 0xf1 | 0xf4 | 0xf5 | 0xf8..=0xfd => Operands::None,
        0xc8 => Operands::Imm(3),
        0xe8 | 0xe9 => Operands::Imm(4),
        0xf6 if modrm >> 3 & 7 < 2 => Operands::ModRmImm(1),
        0xf7 if modrm >> 3 & 7 < 2 => Operands::ModRmImmWord,
        0xf6 | 0xf7 => Operands::ModRm,
        _ => return None,
    })
}

/// Decodes an opcode after `0f`.
fn two_byte_operands(opcode: u8) -> Option<Operands> {
    Some(match opcode {
        0x05..=0x09 | 0x0b | 0x0e | 0x30..=0x35 | 0x37 | 0x77 | 0xa0..=0xa2 | 0xa8..=0xaa | 0xc8..=0xcf => {
            Operands::None
        }
        0x04 | 0x0a | 0x0c | 0x0f | 0x24..=0x27 | 0x36 | 0x39 | 0x3b..=0x3f | 0xa6 | 0xa7 => return None,
        0x70..=0x73 | 0xa4 | 0xac | 0xba | 0xc2 | 0xc4..=0xc6 => Operands::ModRmImm(1),
        0x80..=0x8f => Operands::Imm(4),
        _ => Operands::ModRm,
    })
}

/// Decodes a VEX or EVEX opcode.
fn vex_operands(map: u8, opcode: u8) -> Option<Operands> {
    match map {
        1 if opcode == 0x77 => Some(Operands::None),
        1 => two_byte_operands(opcode).filter(|rest| matches!(rest, Operands::ModRm | Operands::ModRmImm(_))),
        2 | 5 | 6 => Some(Operands::ModRm),
        3 => Some(Operands::ModRmImm(1)),
        _ => None,
    }
}

/// Returns the length of ModRM, SIB and displacement.
fn modrm_len(code: &[u8]) -> Option<usize> {
    let modrm = *code.first()?;
    let (mode, rm) = (modrm >> 6, modrm & 7);
    let sib = usize::from(mode != 3 && rm == 4);
    let base = if sib == 1 { *code.get(1)? & 7 } else { rm };
    let displacement = match mode {
        0 if base == 5 => 4,
        1 => 1,
        2 => 4,
        _ => 0,
    };
    Some(1 + sib + displacement)
}

/// Returns the length of the first instruction, or `None` if it is invalid or truncated.
pub(crate) fn instruction_len(code: &[u8]) -> Option<usize> {
    let mut at = 0;
    let (mut short_operands, mut short_addresses) = (false, false);
    loop {
        match *code.get(at)? {
            0x66 => short_operands = true,
            0x67 => short_addresses = true,
            0x26 | 0x2e | 0x36 | 0x3e | 0x64 | 0x65 | 0xf0 | 0xf2 | 0xf3 => {}
            _ => break,
        }
        at += 1;
    }
    let mut opcode = code[at];
    let wide = opcode & 0xf8 == 0x48;
    if opcode & 0xf0 == 0x40 {
        at += 1;
        opcode = *code.get(at)?;
    }
    at += 1;
    let next = code.get(at).copied().unwrap_or(0);
    let operands = match opcode {
        0x0f => {
            at += 1;
            match next {
                0x38 => {
                    at += 1;
                    Operands::ModRm
                }
                0x3a => {
                    at += 1;
                    Operands::ModRmImm(1)
                }
                _ => two_byte_operands(next)?,
            }
        }
        0xc5 => {
            at += 2;
            vex_operands(1, *code.get(at - 1)?)?
        }
        0xc4 => {
            at += 3;
            vex_operands(next & 0x1f, *code.get(at - 1)?)?
        }
        0x62 => {
            at += 4;
            vex_operands(next & 7, *code.get(at - 1)?)?
        }
        _ => one_byte_operands(opcode, next, wide, short_addresses)?,
    };
    let word = if short_operands && !wide { 2 } else { 4 };
    let len = at
        + match operands {
            Operands::None => 0,
            Operands::ModRm => modrm_len(code.get(at..)?)?,
            Operands::ModRmImm(bytes) => modrm_len(code.get(at..)?)? + bytes,
            Operands::Imm(bytes) => bytes,
            Operands::ImmWord => word,
            Operands::ModRmImmWord => modrm_len(code.get(at..)?)? + word,
        };
    (len <= 15 && len <= code.len()).then_some(len)
}

fn is_instruction_start(code: &[u8], offset: usize) -> bool {
    let reaches = |start: &usize| {
        let mut at = *start;
        while at < offset {
            // Skip invalid bytes, as `objdump` does.
            at += instruction_len(&code[at..]).unwrap_or(1);
        }
        at == offset
    };
    let starts = offset.saturating_sub(RESYNC_DISTANCES.end)..offset.saturating_sub(RESYNC_DISTANCES.start).max(1);
    let hits = starts.clone().filter(reaches).count();
    hits * 4 >= starts.len() * 3
}

/// Returns whether a range looks like a data table, as found in cryptographic libraries. In random bytes, one
/// instruction in five is invalid or unused by programs (port I/O, segments, interrupts).
fn looks_like_data(code: &[u8], range: Range<usize>) -> bool {
    let (mut at, mut suspicious) = (range.start, 0);
    while at < range.end.min(code.len()) {
        let len = instruction_len(&code[at..]);
        let is_rare = matches!(code[at], 0x6c..=0x6f | 0x8c | 0x8e | 0xa0..=0xa3 | 0xc8 | 0xca | 0xcb | 0xcd | 0xcf)
            || matches!(code[at], 0xd7 | 0xe0 | 0xe1 | 0xe4..=0xe7 | 0xec..=0xef | 0xf1 | 0xf5 | 0xfa | 0xfb);
        suspicious += usize::from(is_rare || len.is_none());
        at += len.unwrap_or(1);
    }
    suspicious >= 3
}

/// Returns whether `offset` holds the opcode of a real instruction.
fn is_opcode(code: &[u8], offset: usize) -> bool {
    let prefixes = code[..offset].iter().rev().take(2).take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3));
    let is_in_table = looks_like_data(code, offset.saturating_sub(RESYNC_DISTANCES.end)..offset)
        && looks_like_data(code, offset..offset + RESYNC_DISTANCES.end);
    !is_in_table && (offset - prefixes.count()..=offset).any(|start| is_instruction_start(code, start))
}

/// Returns the offset of each non-deterministic instruction, and the byte to write after its `0f`.
pub(crate) fn find_nondeterministic(code: &[u8]) -> Vec<(usize, u8)> {
    const BLOCK: usize = 256;
    let mut found = Vec::new();
    for start in (0..code.len()).step_by(BLOCK) {
        let end = code.len().min(start + BLOCK);
        // Branch-free so that it vectorizes. Almost no block has a candidate.
        let has_candidate = |any, (&a, &b): (&u8, &u8)| any | ((a == 0x0f) & ((b == 0xa2) | (b == 0x01) | (b == 0xc7)));
        if !code[start..end].iter().zip(&code[start + 1..]).fold(false, has_candidate) {
            continue;
        }
        for at in start..end {
            let trap = match code[at..] {
                [0x0f, 0xa2, ..] => CPUID,
                [0x0f, 0x01, 0xd0, ..] => XGETBV,
                [0x0f, 0xc7, 0xf0..=0xff, ..] => RANDOM,
                _ => continue,
            };
            found.extend(is_opcode(code, at).then_some((at, trap)));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::process::Command;

    /// Compares with `objdump` on host libraries with and without `cpuid`.
    #[test]
    #[ignore = "needs objdump and Debian's x86-64 libraries"]
    fn decoder_matches_objdump() {
        let directory = "/usr/lib/x86_64-linux-gnu";
        for name in ["ld-linux-x86-64.so.2", "libcrypto.so.3", "libstdc++.so.6", "libc.so.6"] {
            let path = format!("{directory}/{name}");
            let listing = Command::new("objdump").args(["-d", "-w", "-j", ".text", &path]).output();
            let listing = listing.expect("run objdump");
            assert!(listing.status.success(), "cannot disassemble {path}: {listing:?}");
            let (mut code, mut lengths, mut start, mut expected_cpuids) = (Vec::new(), Vec::new(), None, Vec::new());
            let mut bad = Vec::new();
            for line in String::from_utf8_lossy(&listing.stdout).lines() {
                let mut parts = line.split('\t');
                let (Some(addr), Some(bytes), text) = (parts.next(), parts.next(), parts.next()) else {
                    continue;
                };
                let Ok(addr) = usize::from_str_radix(addr.trim().trim_end_matches(':'), 16) else { continue };
                let bytes: Vec<u8> = bytes.split_whitespace().filter_map(|b| u8::from_str_radix(b, 16).ok()).collect();
                let at = addr - *start.get_or_insert(addr);
                code.resize(at, 0);
                bad.extend(text.is_some_and(|text| text.contains("(bad)")).then_some(at));
                if text.is_some_and(|text| text.trim() == "cpuid") {
                    expected_cpuids.push(at);
                }
                if text.is_some_and(|text| !text.contains("(bad)") && !text.starts_with('.')) {
                    lengths.push((at, bytes.len()));
                }
                code.extend(bytes);
            }
            let mismatches: Vec<_> =
                lengths.iter().filter(|(at, len)| instruction_len(&code[*at..]) != Some(*len)).collect();
            // Embedded data decodes differently, and this decoder treats `fwait` as a separate instruction.
            assert!(
                mismatches.len() * 500 < lengths.len(),
                "{name}: {} of {}: {:x?}",
                mismatches.len(),
                lengths.len(),
                &mismatches[..mismatches.len().min(20)]
            );
            // `objdump` also decodes tables as code. Ignore matches near invalid instructions.
            expected_cpuids.retain(|at| !bad.iter().any(|bad| (*at..at + RESYNC_DISTANCES.end).contains(bad)));
            let found = find_nondeterministic(&code).into_iter().filter(|(_, trap)| *trap == CPUID).map(|(at, _)| at);
            assert_eq!(found.collect::<Vec<_>>(), expected_cpuids, "{name}");
        }
    }

    #[test]
    fn embedded_data_is_not_patched() {
        let table: Vec<u8> =
            (0..1u64 << 19).flat_map(|i| xxhash_rust::xxh3::xxh3_64(&i.to_le_bytes()).to_le_bytes()).collect();
        assert!(table.windows(2).filter(|pair| pair == &[0x0f, 0xa2]).count() > 40);
        assert_eq!(find_nondeterministic(&table), []);
    }
}
