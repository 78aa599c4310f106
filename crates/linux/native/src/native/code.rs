//! Reads x86-64 machine code as far as it must be patched: how long an instruction is, and where those are that
//! would show the host (`cpuid`, `xgetbv`, `rdrand`, `rdseed`, `rdpid`).
//!
//! Invariant: bytes that only look like the instruction are left alone. An instruction is believed to begin at a place if
//! reading from nearly every place before it comes by there, and what is around it reads like a program.
//!
//! Source: Intel SDM, volume 2, chapter 2 and the opcode maps of appendix A.

use std::ops::Range;

/// What stands behind `0f` in their place: no instruction on any CPU. The last is for the three that begin with `0f c7`.
pub(crate) const CPUID: u8 = 0x04;
pub(crate) const XGETBV: u8 = 0x0a;
pub(crate) const RANDOM: u8 = 0x0c;

/// How far before a candidate reading begins, in bytes: near enough to be quick, and far enough that whoever begins amid an
/// instruction has found the next one.
const STARTS: Range<usize> = 48..176;

/// What follows an opcode.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rest {
    /// Nothing.
    None,
    /// ModRM.
    Rm,
    /// ModRM and so many bytes.
    RmAnd(usize),
    /// So many bytes.
    Bytes(usize),
    /// Four bytes, or two behind an operand-size prefix.
    Word,
    /// ModRM and such a word.
    RmWord,
}

/// The one-byte opcodes. `wide`: there is a REX.W; `short`: addresses have 32 bits. `None`: no instruction.
fn one_byte(opcode: u8, modrm: u8, wide: bool, short: bool) -> Option<Rest> {
    Some(match opcode {
        0x00..=0x3f => match opcode & 7 {
            0..=3 => Rest::Rm,
            4 => Rest::Bytes(1),
            5 => Rest::Word,
            _ => return None,
        },
        0x50..=0x5f | 0x6c..=0x6f | 0x90..=0x99 | 0x9b..=0x9f | 0xa4..=0xa7 | 0xaa..=0xaf => Rest::None,
        0x63 | 0x84..=0x8f | 0xd0..=0xd3 | 0xd8..=0xdf | 0xfe | 0xff => Rest::Rm,
        0x68 | 0xa9 => Rest::Word,
        0x69 | 0x81 | 0xc7 => Rest::RmWord,
        0x6a | 0x70..=0x7f | 0xa8 | 0xb0..=0xb7 | 0xcd | 0xe0..=0xe7 | 0xeb => Rest::Bytes(1),
        0x6b | 0x80 | 0x83 | 0xc0 | 0xc1 | 0xc6 => Rest::RmAnd(1),
        0xa0..=0xa3 => Rest::Bytes(if short { 4 } else { 8 }),
        0xb8..=0xbf if wide => Rest::Bytes(8),
        0xb8..=0xbf => Rest::Word,
        0xc2 | 0xca => Rest::Bytes(2),
        0xc3 | 0xc9 | 0xcb | 0xcc | 0xcf | 0xd7 | 0xec..=0xef | 0xf1 | 0xf4 | 0xf5 | 0xf8..=0xfd => {
            Rest::None
        }
        0xc8 => Rest::Bytes(3),
        0xe8 | 0xe9 => Rest::Bytes(4),
        0xf6 if modrm >> 3 & 7 < 2 => Rest::RmAnd(1),
        0xf7 if modrm >> 3 & 7 < 2 => Rest::RmWord,
        0xf6 | 0xf7 => Rest::Rm,
        _ => return None,
    })
}

/// Opcodes behind `0f`.
fn two_bytes(opcode: u8) -> Option<Rest> {
    Some(match opcode {
        0x05..=0x09 | 0x0b | 0x0e | 0x30..=0x35 | 0x37 | 0x77 | 0xa0..=0xa2 | 0xa8..=0xaa | 0xc8..=0xcf => {
            Rest::None
        }
        0x04 | 0x0a | 0x0c | 0x0f | 0x24..=0x27 | 0x36 | 0x39 | 0x3b..=0x3f | 0xa6 | 0xa7 => return None,
        0x70..=0x73 | 0xa4 | 0xac | 0xba | 0xc2 | 0xc4..=0xc6 => Rest::RmAnd(1),
        0x80..=0x8f => Rest::Bytes(4),
        _ => Rest::Rm,
    })
}

/// Opcodes of VEX and EVEX instructions, by their map.
fn vector(map: u8, opcode: u8) -> Option<Rest> {
    match map {
        1 if opcode == 0x77 => Some(Rest::None),
        1 => two_bytes(opcode).filter(|rest| matches!(rest, Rest::Rm | Rest::RmAnd(_))),
        2 | 5 | 6 => Some(Rest::Rm),
        3 => Some(Rest::RmAnd(1)),
        _ => None,
    }
}

/// Bytes of ModRM and all that it names.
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

/// How long the instruction is that `code` begins with. `None`: it is none, or cut off.
pub(crate) fn length(code: &[u8]) -> Option<usize> {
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
    let rest = match opcode {
        0x0f => {
            at += 1;
            match next {
                0x38 => {
                    at += 1;
                    Rest::Rm
                }
                0x3a => {
                    at += 1;
                    Rest::RmAnd(1)
                }
                _ => two_bytes(next)?,
            }
        }
        0xc5 => {
            at += 2;
            vector(1, *code.get(at - 1)?)?
        }
        0xc4 => {
            at += 3;
            vector(next & 0x1f, *code.get(at - 1)?)?
        }
        0x62 => {
            at += 4;
            vector(next & 7, *code.get(at - 1)?)?
        }
        _ => one_byte(opcode, next, wide, short_addresses)?,
    };
    let word = if short_operands && !wide { 2 } else { 4 };
    let len = at
        + match rest {
            Rest::None => 0,
            Rest::Rm => modrm_len(code.get(at..)?)?,
            Rest::RmAnd(bytes) => modrm_len(code.get(at..)?)? + bytes,
            Rest::Bytes(bytes) => bytes,
            Rest::Word => word,
            Rest::RmWord => modrm_len(code.get(at..)?)? + word,
        };
    (len <= 15 && len <= code.len()).then_some(len)
}

/// Whether an instruction begins at `place`.
fn begins_at(code: &[u8], place: usize) -> bool {
    let comes_by = |start: &usize| {
        let mut at = *start;
        while at < place {
            // What is no instruction is passed over, as by `objdump`.
            at += length(&code[at..]).unwrap_or(1);
        }
        at == place
    };
    let starts = place.saturating_sub(STARTS.end)..place.saturating_sub(STARTS.start).max(1);
    let hits = starts.clone().filter(comes_by).count();
    hits * 4 >= starts.len() * 3
}

/// Whether these bytes are a table among the code, as libraries of cryptography have them. Of random bytes every fifth
/// instruction is none, or one that no program has: for ports, segments, interrupts.
fn is_data(code: &[u8], part: Range<usize>) -> bool {
    let (mut at, mut odd) = (part.start, 0);
    while at < part.end.min(code.len()) {
        let len = length(&code[at..]);
        let is_rare = matches!(code[at], 0x6c..=0x6f | 0x8c | 0x8e | 0xa0..=0xa3 | 0xc8 | 0xca | 0xcb | 0xcd | 0xcf)
            || matches!(code[at], 0xd7 | 0xe0 | 0xe1 | 0xe4..=0xe7 | 0xec..=0xef | 0xf1 | 0xf5 | 0xfa | 0xfb);
        odd += usize::from(is_rare || len.is_none());
        at += len.unwrap_or(1);
    }
    odd >= 3
}

/// Whether the opcode of an instruction is at `place`.
fn is_opcode(code: &[u8], place: usize) -> bool {
    let prefixes =
        code[..place].iter().rev().take(2).take_while(|byte| matches!(byte, 0x40..=0x4f | 0x66 | 0xf3));
    let is_in_table =
        is_data(code, place.saturating_sub(STARTS.end)..place) && is_data(code, place..place + STARTS.end);
    !is_in_table && (place - prefixes.count()..=place).any(|start| begins_at(code, start))
}

/// Where `code` has instructions that would show the host, and what is to stand behind their `0f`.
pub(crate) fn leaks(code: &[u8]) -> Vec<(usize, u8)> {
    const BLOCK: usize = 256;
    let mut found = Vec::new();
    for start in (0..code.len()).step_by(BLOCK) {
        let end = code.len().min(start + BLOCK);
        // Without a branch, so that it becomes vector instructions: nearly no block has any.
        let is_near =
            |any, (&a, &b): (&u8, &u8)| any | ((a == 0x0f) & ((b == 0xa2) | (b == 0x01) | (b == 0xc7)));
        if !code[start..end].iter().zip(&code[start + 1..]).fold(false, is_near) {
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

    /// `objdump` is the judge, on the libraries of this host that ask for the CPU and on one that does not.
    #[test]
    #[ignore = "needs objdump and Debian's x86-64 libraries"]
    fn instructions_are_as_long_as_objdump_says_and_cpuid_is_found_where_it_is() {
        let folder = "/usr/lib/x86_64-linux-gnu";
        for name in ["ld-linux-x86-64.so.2", "libcrypto.so.3", "libstdc++.so.6", "libc.so.6"] {
            let path = format!("{folder}/{name}");
            let listed = Command::new("objdump").args(["-d", "-w", "-j", ".text", &path]).output();
            let listed = listed.expect("cannot run objdump");
            assert!(listed.status.success(), "cannot disassemble {path}: {listed:?}");
            let (mut code, mut lengths, mut start, mut cpuids_there) =
                (Vec::new(), Vec::new(), None, Vec::new());
            let mut bad = Vec::new();
            for line in String::from_utf8_lossy(&listed.stdout).lines() {
                let mut parts = line.split('\t');
                let (Some(addr), Some(bytes), text) = (parts.next(), parts.next(), parts.next()) else {
                    continue;
                };
                let Ok(addr) = usize::from_str_radix(addr.trim().trim_end_matches(':'), 16) else { continue };
                let bytes: Vec<u8> =
                    bytes.split_whitespace().filter_map(|b| u8::from_str_radix(b, 16).ok()).collect();
                let at = addr - *start.get_or_insert(addr);
                code.resize(at, 0);
                bad.extend(text.is_some_and(|text| text.contains("(bad)")).then_some(at));
                if text.is_some_and(|text| text.trim() == "cpuid") {
                    cpuids_there.push(at);
                }
                if text.is_some_and(|text| !text.contains("(bad)") && !text.starts_with('.')) {
                    lengths.push((at, bytes.len()));
                }
                code.extend(bytes);
            }
            let wrong: Vec<_> =
                lengths.iter().filter(|(at, len)| length(&code[*at..]) != Some(*len)).collect();
            // Data among code is read in other ways, and `fwait` is an instruction of its own here.
            assert!(
                wrong.len() * 500 < lengths.len(),
                "{name}: {} of {}: {:x?}",
                wrong.len(),
                lengths.len(),
                &wrong[..wrong.len().min(20)]
            );
            // `objdump` reads tables as code, too: there it finds what is no instruction.
            cpuids_there.retain(|at| !bad.iter().any(|bad| (*at..at + STARTS.end).contains(bad)));
            let found = leaks(&code).into_iter().filter(|(_, trap)| *trap == CPUID).map(|(at, _)| at);
            assert_eq!(found.collect::<Vec<_>>(), cpuids_there, "{name}");
        }
    }

    #[test]
    fn a_table_among_the_code_is_left_alone() {
        let table: Vec<u8> = (0..1u64 << 19)
            .flat_map(|i| xxhash_rust::xxh3::xxh3_64(&i.to_le_bytes()).to_le_bytes())
            .collect();
        assert!(table.windows(2).filter(|pair| pair == &[0x0f, 0xa2]).count() > 40);
        assert_eq!(leaks(&table), []);
    }
}
