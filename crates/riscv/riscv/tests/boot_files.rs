//! Truncated, corrupt, oversized and overlapping boot files must produce a clear error and never a panic.

use crate::world::Random;
use pollux_riscv::board::{BootError, ROM_BASE};
use pollux_riscv::{Boot, Computer, Config, DeviceConfig, Machine, RAM_BASE};
use pollux_types::{GuestAddr, Icount};

const TINY: &[u8] = include_bytes!("../../../../guests/tiny/tiny.elf");
const MIB: u64 = 1 << 20;
const RAM_BYTES: u64 = 8 * MIB;
const RAM_END: u64 = RAM_BASE + RAM_BYTES;
/// Address of the device tree: the last 2 MiB of RAM.
const FDT: u64 = RAM_END - 2 * MIB;
const KERNEL: u64 = RAM_BASE + 2 * MIB;

fn config() -> Config {
    Config { ram_bytes: RAM_BYTES, harts: 1, devices: vec![], rtc_base_ns: 0, ..Config::default() }
}

fn start(boot: Boot<'_>) -> Result<Computer, BootError> {
    Computer::new(&config(), boot)
}

fn kernel(image: &[u8]) -> Result<Computer, BootError> {
    start(Boot::Kernel { image, initrd: None, command_line: "" })
}

fn firmware(image: &[u8]) -> Result<Computer, BootError> {
    start(Boot::Firmware { image, kernel: None, initrd: None, command_line: "" })
}

/// Returns the boot error's message, after checking that it is short and contains `expected`.
fn error_message(started: Result<Computer, BootError>, expected: &str) -> String {
    let Err(error) = started else { panic!("boot succeeded unexpectedly") };
    let text = error.to_string();
    assert!(text.contains(expected) && text.len() < 200, "{text}");
    text
}

/// Segments are linked at their physical address with these bits flipped.
const VIRTUAL: u64 = 0xffff_ffff << 32;

/// Builds an ELF file from (address, contents, size in memory) segments.
fn elf(entry: u64, segments: &[(u64, &[u8], u64)]) -> Vec<u8> {
    let mut file = vec![0; 64 + 56 * segments.len()];
    file[..6].copy_from_slice(b"\x7fELF\x02\x01");
    file[18..20].copy_from_slice(&243u16.to_le_bytes());
    file[24..32].copy_from_slice(&entry.to_le_bytes());
    file[32..40].copy_from_slice(&64u64.to_le_bytes());
    file[54..56].copy_from_slice(&56u16.to_le_bytes());
    file[56..58].copy_from_slice(&(segments.len() as u16).to_le_bytes());
    for (index, (addr, content, mem_bytes)) in segments.iter().enumerate() {
        let words = [file.len() as u64, addr ^ VIRTUAL, *addr, content.len() as u64, *mem_bytes];
        let at = 64 + 56 * index;
        file[at] = 1;
        for (i, word) in words.iter().enumerate() {
            file[at + 8 + 8 * i..at + 16 + 8 * i].copy_from_slice(&word.to_le_bytes());
        }
        file.extend_from_slice(content);
    }
    file
}

/// A Linux `Image` of `len` bytes.
fn linux(text_offset: u64, image_bytes: u64, len: usize) -> Vec<u8> {
    let mut file: Vec<u8> = (0..len).map(|i| i as u8).collect();
    file[8..16].copy_from_slice(&text_offset.to_le_bytes());
    file[16..24].copy_from_slice(&image_bytes.to_le_bytes());
    file[56..60].copy_from_slice(b"RSC\x05");
    file
}

fn ram_contains(computer: &Computer, addr: u64, bytes: &[u8]) -> bool {
    computer.ram().slice(GuestAddr(addr), bytes.len() as u64) == Some(bytes)
}

/// Runs a loaded machine for 2000 steps to check that it does not panic.
fn run_or_check_error(started: Result<Computer, BootError>) {
    match started {
        Ok(mut computer) => _ = computer.run(Icount(2000)),
        Err(error) => assert!(error.to_string().len() < 300),
    }
}

#[test]
fn empty_files_are_rejected() {
    assert_eq!(error_message(kernel(b""), "kernel"), "cannot load the kernel: file is empty");
    assert_eq!(error_message(firmware(b""), "firmware"), "cannot load the firmware: file is empty");
    let boot = Boot::Firmware { image: b"x", kernel: Some(b""), initrd: None, command_line: "" };
    assert_eq!(error_message(start(boot), "kernel"), "cannot load the kernel: file is empty");
    let boot = Boot::Kernel { image: b"x", initrd: Some(b""), command_line: "" };
    assert_eq!(error_message(start(boot), "RAM disk"), "cannot load the initial RAM disk: file is empty");
}

#[test]
fn compressed_kernel_error_has_hint() {
    let text = error_message(kernel(&[0x1f, 0x8b, 8, 0]), "kernel");
    assert!(text.contains("zcat"), "{text}");
}

#[test]
fn every_truncation_of_an_elf_file_is_refused_or_runs() {
    // Sections and symbols at the end of the file are not loaded, so the file is valid without them.
    let mut refused = 0;
    // A file shorter than the magic number is treated as a flat image.
    for len in (4..300).chain((300..TINY.len()).step_by(37)) {
        match kernel(&TINY[..len]) {
            Ok(_) => assert!(len > 1000, "{len} bytes cannot be started"),
            Err(BootError::Corrupt { .. }) => refused += 1,
            Err(error) => panic!("{len}: {error}"),
        }
        if len < 64 {
            assert!(error_message(kernel(&TINY[..len]), "kernel").contains("ELF"));
        }
    }
    assert!(refused > 300);
}

#[test]
fn damaged_elf_headers_are_refused_or_run() {
    let mut random = Random(0xe1f);
    for _ in 0..3000 {
        let mut file = TINY.to_vec();
        for _ in 0..=random.below(3) {
            let at = random.below(64 + 56 * 4) as usize;
            file[at] = [0, 1, 0x7f, 0x80, 0xff, random.below(256) as u8][random.below(6) as usize];
        }
        run_or_check_error(kernel(&file));
        run_or_check_error(firmware(&file));
    }
}

#[test]
fn elf_files_for_other_machines_are_refused() {
    for (at, value) in [(4, 1), (5, 2), (18, 62), (19, 1)] {
        let mut file = TINY.to_vec();
        file[at] = value;
        assert!(error_message(kernel(&file), "kernel").contains("not a 64-bit little-endian RISC-V"));
    }
}

#[test]
fn invalid_elf_segments_are_rejected() {
    let code = [0x13; 64];
    let good = elf(KERNEL, &[(KERNEL, &code, 64)]);
    kernel(&good).expect("a good file");
    for (file, expected) in [
        (elf(KERNEL, &[]), "no loadable segments"),
        (elf(KERNEL, &[(KERNEL, &[], 0)]), "no loadable segments"),
        (elf(KERNEL, &[(KERNEL, &code, 63)]), "larger in the file than in memory"),
        (good[..good.len() - 1].to_vec(), "truncated"),
        (elf(KERNEL + 64, &[(KERNEL, &code, 64)]), "entry"),
        (elf(KERNEL - 2, &[(KERNEL, &code, 64)]), "entry"),
        (elf((KERNEL + 64) ^ VIRTUAL, &[(KERNEL, &code, 64)]), "entry"),
    ] {
        assert!(error_message(kernel(&file), "kernel").contains(expected), "{expected}");
        assert!(error_message(firmware(&file), "firmware").contains(expected), "{expected}");
    }
    let many = vec![(KERNEL, &code[..], 64); 65];
    assert!(error_message(kernel(&elf(KERNEL, &many)), "kernel").contains("invalid ELF program headers"));
    kernel(&elf(KERNEL, &many[1..])).expect("segments of one file may overlap");
    let mut file = good.clone();
    file[54] = 55;
    assert!(error_message(kernel(&file), "kernel").contains("invalid ELF program headers"));
}

#[test]
fn an_entry_may_be_given_as_a_virtual_address() {
    // As in QEMU, a kernel is linked at its virtual address and entered at its load address.
    let file = elf((KERNEL + 4) ^ VIRTUAL, &[(RAM_BASE, &[0; 8], 8), (KERNEL, &[0x13; 64], 64)]);
    let computer = kernel(&file).expect("a kernel");
    assert_eq!(computer.describe_hart(0)[0], ("pc".to_owned(), KERNEL + 4));
}

#[test]
fn elf_segments_outside_ram_are_rejected() {
    for (addr, mem_bytes) in [
        (RAM_BASE - 1, 64),
        (RAM_END - 63, 64),
        (RAM_END, 64),
        (0, 64),
        (u64::MAX - 63, 64),
        (u64::MAX, u64::MAX),
        (KERNEL, RAM_BYTES),
        (KERNEL, u64::MAX),
    ] {
        let file = elf(addr, &[(addr, &[0x13; 64], mem_bytes)]);
        assert!(error_message(kernel(&file), "kernel").contains("--memory"), "{mem_bytes} bytes at {addr:#x}");
    }
}

#[test]
fn segment_is_zero_padded_and_may_fill_ram() {
    let code = [0x13; 64];
    let file = elf(RAM_BASE, &[(RAM_BASE, &code, FDT - RAM_BASE)]);
    let computer = kernel(&file).expect("load a segment that ends at the device tree");
    assert!(ram_contains(&computer, RAM_BASE, &code) && ram_contains(&computer, RAM_BASE + 64, &[0; 4096]));
    let file = elf(RAM_BASE, &[(RAM_BASE, &code, FDT - RAM_BASE + 1)]);
    assert!(error_message(kernel(&file), "device tree").contains("overlaps the kernel"));
    let file = elf(RAM_BASE, &[(RAM_BASE, &code, 64), (RAM_END - 64, &code, 64)]);
    assert!(error_message(kernel(&file), "device tree").contains("overlaps the kernel"));
}

#[test]
fn linux_image_is_loaded_at_text_offset() {
    for (text_offset, addr) in [(0, KERNEL), (2 * MIB, KERNEL), (0x1000, KERNEL + 0x1000), (4 * MIB + 64, KERNEL + 64)]
    {
        let file = linux(text_offset, 4096, 4096);
        assert!(ram_contains(&kernel(&file).expect("a kernel"), addr, &file), "text offset {text_offset:#x}");
    }
}

#[test]
fn linux_image_size_includes_bss() {
    let file = |image_bytes| linux(0, image_bytes, 64);
    kernel(&file(FDT - KERNEL)).expect("up to the device tree");
    assert!(error_message(kernel(&file(FDT - KERNEL + 1)), "device tree").contains("overlaps the kernel"));
    assert!(error_message(kernel(&file(RAM_END - KERNEL + 1)), "kernel").contains("--memory"));
    // The file itself counts, too.
    let long = linux(0, 64, (RAM_END - KERNEL) as usize + 1);
    assert!(error_message(kernel(&long), "kernel").contains("--memory"));
}

#[test]
fn a_linux_image_with_an_impossible_header_is_refused() {
    for (text_offset, image_bytes) in [(0, 0), (u64::MAX, 4096), (0, u64::MAX), ((1 << 30) + 1, 1), (0, (1 << 40) + 1)]
    {
        let text = error_message(kernel(&linux(text_offset, image_bytes, 64)), "kernel");
        assert!(text.contains("invalid sizes"), "{text}");
    }
}

#[test]
fn damaged_linux_headers_are_refused_or_run() {
    let mut random = Random(0x11);
    for _ in 0..2000 {
        let mut file = linux(0, 1 << 20, 4096);
        for _ in 0..=random.below(3) {
            file[random.below(64) as usize] = random.below(256) as u8;
        }
        run_or_check_error(kernel(&file));
    }
}

#[test]
fn flat_image_is_loaded_at_default_address() {
    let computer = kernel(b"flat").expect("a flat kernel");
    assert!(ram_contains(&computer, KERNEL, b"flat"));
    let computer = firmware(b"flat").expect("flat firmware");
    assert!(ram_contains(&computer, RAM_BASE, b"flat"));
    firmware(&vec![0; (FDT - RAM_BASE) as usize]).expect("up to the device tree");
    assert!(error_message(firmware(&vec![0; (FDT - RAM_BASE) as usize + 1]), "device tree").contains("firmware"));
    assert!(error_message(firmware(&vec![0; RAM_BYTES as usize + 1]), "firmware").contains("--memory"));
}

#[test]
fn firmware_and_the_next_stage_may_not_overlap() {
    let next = |len: usize| {
        let image = vec![0x13; len];
        start(Boot::Firmware { image: &image, kernel: Some(b"next"), initrd: None, command_line: "" })
    };
    assert!(ram_contains(&next(2 * MIB as usize).expect("firmware right below"), KERNEL, b"next"));
    assert!(error_message(next(2 * MIB as usize + 1), "kernel").contains("overlaps the firmware"));
}

#[test]
fn initrd_is_between_kernel_and_device_tree() {
    let with = |len: usize| {
        let initrd = vec![0x5a; len];
        start(Boot::Kernel { image: &[0x13; 4096], initrd: Some(&initrd), command_line: "" })
    };
    assert!(ram_contains(&with(100).expect("a small one"), FDT - 4096, &[0x5a; 100]));
    let available = (FDT - KERNEL - 4096) as usize;
    assert!(ram_contains(&with(available).expect("load the largest initrd that fits"), KERNEL + 4096, &[0x5a; 4096]));
    assert!(error_message(with(available + 1), "initial RAM disk").contains("overlaps the kernel"));
    assert!(error_message(with(RAM_BYTES as usize), "initial RAM disk").contains("--memory"));
    assert!(error_message(with(3 * RAM_BYTES as usize), "initial RAM disk").contains("--memory"));
}

#[test]
fn initrd_and_device_tree_stay_in_first_gigabyte() {
    let config = Config { ram_bytes: 3 << 29, ..config() };
    let boot = Boot::Kernel { image: b"x", initrd: Some(&[0x5a; 100]), command_line: "" };
    let computer = Computer::new(&config, boot).expect("a machine");
    let fdt = RAM_BASE + (1 << 30) - 2 * MIB;
    assert!(ram_contains(&computer, fdt, &0xd00d_feed_u32.to_be_bytes()));
    assert!(ram_contains(&computer, fdt - 4096, &[0x5a; 100]));
}

#[test]
fn command_line_is_validated() {
    let with = |line: &str| start(Boot::Kernel { image: b"x", initrd: None, command_line: line });
    with(&"x".repeat(1023)).expect("the longest");
    let text = error_message(with(&"x".repeat(1024)), "command line");
    assert!(text.contains("1023"), "the message must state the limit: {text}");
    error_message(with("a\0b"), "command line");
}

/// The device tree of a machine.
fn tree(computer: &Computer) -> &[u8] {
    let head = computer.ram().slice(GuestAddr(FDT), 8).expect("RAM");
    let len = u32::from_be_bytes(head[4..8].try_into().expect("four bytes"));
    computer.ram().slice(GuestAddr(FDT), u64::from(len)).expect("RAM")
}

#[test]
fn device_tree_is_padded() {
    let computer = kernel(b"x").expect("a machine");
    let tree = tree(&computer);
    let word = |at: usize| u32::from_be_bytes(tree[at..at + 4].try_into().expect("four bytes")) as usize;
    // Offset and length of strings and of structure.
    let end = (word(12) + word(32)).max(word(8) + word(36));
    assert!(tree.len() - end >= 8 << 10, "{} of {} bytes are content", end, tree.len());
    assert!(tree[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn device_tree_contains_configured_seed() {
    let with = |seed: [u8; 32]| {
        let config = Config { rng_seed: seed, ..config() };
        let boot = Boot::Kernel { image: b"x", initrd: None, command_line: "" };
        Computer::new(&config, boot).expect("a machine")
    };
    let ram_contains = |computer: &Computer, seed: &[u8]| tree(computer).windows(32).any(|bytes| bytes == seed);
    let seed: [u8; 32] = core::array::from_fn(|i| 100 + i as u8);
    assert!(ram_contains(&with(seed), &seed) && !ram_contains(&with([1; 32]), &seed));
    let restored = Computer::restore(&with(seed).snapshot()).expect("its own snapshot");
    assert_eq!(restored.config().rng_seed, seed, "it is part of the state");
    assert!(tree(&with(seed)).windows(9).any(|bytes| bytes == b"rng-seed\0"));
}

#[test]
fn the_reset_code_finds_entry_and_device_tree() {
    let computer = firmware(TINY).expect("firmware that is an ELF file");
    assert_eq!(computer.describe_hart(0)[0], ("pc".to_owned(), ROM_BASE));
    assert!(ram_contains(&computer, FDT, &0xd00d_feed_u32.to_be_bytes()));
}

#[test]
fn invalid_configs_are_rejected() {
    let good = Config { harts: 8, devices: vec![DeviceConfig::Rng; 8], ..config() };
    let start = |config: &Config| Computer::new(config, Boot::Kernel { image: b"x", initrd: None, command_line: "" });
    start(&good).expect("the largest");
    for harts in [0, 9, 17, 100, u32::MAX] {
        error_message(start(&Config { harts, ..good.clone() }), "harts");
    }
    error_message(start(&Config { devices: vec![DeviceConfig::Rng; 9], ..good.clone() }), "devices");
    for ram_bytes in [0, 1, 4096, 2 * MIB, 4 * MIB + 4096, 4 * MIB + 1] {
        error_message(start(&Config { ram_bytes, ..good.clone() }), "RAM");
    }
    for ram_bytes in [1 << 46, 1 << 62] {
        error_message(start(&Config { ram_bytes, ..good.clone() }), "cannot allocate");
    }
    // With the minimum RAM, a kernel would overlap the device tree, so only firmware can boot.
    let least = Config { ram_bytes: 4 * MIB, ..good };
    error_message(start(&least), "device tree");
    let boot = Boot::Firmware { image: b"x", kernel: None, initrd: None, command_line: "" };
    Computer::new(&least, boot).expect("the smallest");
}
