//! Compares the instructions that Pollux patches with `objdump`'s disassembly, for every ELF file of a root image.

use super::{ServiceTest, for_each_service};
use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Mutex;

const TRAPPED: [&str; 5] = ["cpuid", "xgetbv", "rdrand", "rdseed", "rdpid"];
/// These are patched unless the CPU traps them.
const TIME_STAMPS: [&str; 3] = ["rdtsc", "rdtscp", "rdpru"];
/// `objdump` also decodes tables between functions. It finds an invalid instruction within this many bytes of a table.
const TABLE_DISTANCE: u64 = 200;
const PAGE: u64 = 4096;

/// Returns the file offset of the byte after `0f` in each trapped instruction, and whether it seems to lie in a table.
/// Also returns the offset of the second byte of each `pause`.
fn disassemble(path: &Path, uncertain_pages: &BTreeSet<u64>) -> (BTreeMap<u64, bool>, BTreeSet<u64>) {
    let mut objdump = Command::new("objdump");
    let mut objdump = objdump.args(["-d", "-w", "-F"]).arg(path).stdout(Stdio::piped()).spawn().expect("run objdump");
    let hex = |text: &str| u64::from_str_radix(text.trim().trim_end_matches([')', ':']), 16).ok();
    let mut bias = 0;
    let mut sites = Vec::new();
    let mut invalid = BTreeSet::new();
    let mut pauses = BTreeSet::new();
    for line in BufReader::new(objdump.stdout.take().expect("the output is piped")).lines().map_while(Result::ok) {
        let mut columns = line.split('\t');
        if let (Some(addr), Some(bytes), Some(text)) = (columns.next(), columns.next(), columns.next()) {
            let offset = || hex(addr).expect("the address is hexadecimal").wrapping_sub(bias);
            if text.contains("(bad)") {
                invalid.insert(offset());
            } else if bytes.trim() == "f3 90" {
                pauses.insert(offset() + 1);
            } else if text.split(' ').any(|word| {
                TRAPPED.contains(&word)
                    || (TIME_STAMPS.contains(&word) && !uncertain_pages.contains(&(offset() / PAGE * PAGE)))
            }) {
                sites.push(offset() + bytes.split(' ').take_while(|byte| *byte != "0f").count() as u64 + 1);
            }
        } else if let Some((label, offset)) = line.rsplit_once(" (File Offset: 0x") {
            let addr = label.split(' ').next().and_then(hex);
            bias = addr.zip(hex(offset)).map_or(bias, |(addr, offset)| addr.wrapping_sub(offset));
        }
    }
    assert!(objdump.wait().expect("wait for objdump").success(), "cannot disassemble {path:?}");
    let has_invalid = |range| invalid.range(range).next().is_some();
    let is_in_table =
        |at: u64| has_invalid(at.saturating_sub(TABLE_DISTANCE)..at) && has_invalid(at..at + TABLE_DISTANCE);
    (sites.into_iter().map(|at| (at, is_in_table(at))).collect(), pauses)
}

fn check_root(test: &ServiceTest<'_>) -> String {
    // Roots have most of their files in common.
    static CHECKED: Mutex<BTreeSet<(String, usize)>> = Mutex::new(BTreeSet::new());
    let mut files = 0;
    let mut sites = 0;
    let path = test.dir.join("elf");
    let mut archive = tar::Archive::new(std::fs::File::open(&test.root).expect("open the root"));
    for mut entry in archive.entries().expect("read the root").flatten() {
        let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
        let mut bytes = Vec::new();
        entry.read_to_end(&mut bytes).expect("read a file");
        let is_x86_64 = bytes.starts_with(b"\x7fELF\x02") && bytes.get(17..20) == Some(&[0, 62, 0]);
        if !is_x86_64 || !CHECKED.lock().unwrap().insert((name.clone(), bytes.len())) {
            continue;
        }
        let (positions, uncertain_pages) = pollux_worker::patched_positions(&bytes);
        let (yielding, patched): (Vec<_>, Vec<_>) = positions.into_iter().partition(|&at| bytes[at as usize] == 0x90);
        let has_opcode = bytes
            .windows(3)
            .any(|bytes| matches!(bytes, [0x0f, 0xa2 | 0x31, _] | [0x0f, 1, 0xd0 | 0xf9] | [0x0f, 0xc7, 0xf0..=0xff]));
        std::fs::write(&path, &bytes).expect("extract the file");
        let (found, pauses) =
            if has_opcode || !yielding.is_empty() { disassemble(&path, &uncertain_pages) } else { Default::default() };
        assert!(
            yielding.iter().all(|at| pauses.contains(at)),
            "{name}: patched {yielding:x?}, but `pause` is at {pauses:x?}"
        );
        let code: Vec<_> = found.iter().filter(|(_, is_in_table)| !**is_in_table).map(|(at, _)| *at).collect();
        assert!(patched == code, "{name}: patched {patched:x?}, but objdump finds {found:x?}");
        files += 1;
        sites += patched.len();
    }
    format!("{files} new ELF files | {sites} instructions")
}

#[test]
#[ignore = "needs Debian packages and objdump"]
fn soak_only_instructions_are_patched() {
    pollux_testing::require!("objdump");
    for_each_service(|_| true, check_root);
}
