//! Truncated, corrupt, oversized and overlapping boot files must produce a clear error and never a panic.

use crate::harness::Random;
use pollux_riscv::board::{BootError, ROM_BASE};
use pollux_riscv::{Boot, Config, DeviceConfig, Machine, RAM_BASE, RiscvMachine};
use pollux_types::{GuestAddr, Hint, Icount};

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

fn load(boot: Boot<'_>) -> Result<RiscvMachine, BootError> {
    RiscvMachine::new(&config(), boot)
}

fn load_kernel(image: &[u8]) -> Result<RiscvMachine, BootError> {
    load(Boot::Kernel { image, initrd: None, command_line: "" })
}

fn load_firmware(image: &[u8]) -> Result<RiscvMachine, BootError> {
    load(Boot::Firmware { image, kernel: None, initrd: None, command_line: "" })
}

/// Returns the boot error's message, after checking that it is short and contains `expected`.
fn error_message(result: Result<RiscvMachine, BootError>, expected: &str) -> String {
    let Err(error) = result else { panic!("boot succeeded unexpectedly") };
    let text = error.to_line();
    assert!(text.contains(expected) && text.len() < 200, "{text}");
    text
}

/// Segments are linked at their physical address with these bits flipped.
const VIRTUAL_ADDRESS_MASK: u64 = 0xffff_ffff << 32;

/// Builds an ELF file from (address, contents, size in memory) segments.
fn build_elf(entry: u64, segments: &[(u64, &[u8], u64)]) -> Vec<u8> {
    let mut file = vec![0; 64 + 56 * segments.len()];
    file[..6].copy_from_slice(b"\x7fELF\x02\x01");
    file[18..20].copy_from_slice(&243u16.to_le_bytes());
    file[24..32].copy_from_slice(&entry.to_le_bytes());
    file[32..40].copy_from_slice(&64u64.to_le_bytes());
    file[54..56].copy_from_slice(&56u16.to_le_bytes());
    file[56..58].copy_from_slice(&(segments.len() as u16).to_le_bytes());
    for (index, (addr, content, mem_bytes)) in segments.iter().enumerate() {
        let words = [file.len() as u64, addr ^ VIRTUAL_ADDRESS_MASK, *addr, content.len() as u64, *mem_bytes];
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
fn build_linux_image(text_offset: u64, image_bytes: u64, len: usize) -> Vec<u8> {
    let mut file: Vec<u8> = (0..len).map(|i| i as u8).collect();
    file[8..16].copy_from_slice(&text_offset.to_le_bytes());
    file[16..24].copy_from_slice(&image_bytes.to_le_bytes());
    file[56..60].copy_from_slice(b"RSC\x05");
    file
}

fn ram_contains(machine: &RiscvMachine, addr: u64, bytes: &[u8]) -> bool {
    machine.ram().slice(GuestAddr(addr), bytes.len() as u64) == Some(bytes)
}

/// Runs a loaded machine for 2000 instructions to check that it does not panic, or checks that the boot error is short.
fn run_or_check_error(result: Result<RiscvMachine, BootError>) {
    match result {
        Ok(mut machine) => _ = machine.run(Icount(2000)),
        Err(error) => assert!(error.to_string().len() < 300),
    }
}

#[test]
fn empty_files_are_rejected() {
    assert_eq!(error_message(load_kernel(b""), "kernel"), "cannot load the kernel: file is empty");
    assert_eq!(error_message(load_firmware(b""), "firmware"), "cannot load the firmware: file is empty");
    let boot = Boot::Firmware { image: b"x", kernel: Some(b""), initrd: None, command_line: "" };
    assert_eq!(error_message(load(boot), "kernel"), "cannot load the kernel: file is empty");
    let boot = Boot::Kernel { image: b"x", initrd: Some(b""), command_line: "" };
    assert_eq!(error_message(load(boot), "RAM disk"), "cannot load the initial RAM disk: file is empty");
}

#[test]
fn compressed_kernel_error_has_hint() {
    let text = error_message(load_kernel(&[0x1f, 0x8b, 8, 0]), "kernel");
    assert!(text.contains("zcat"), "{text}");
}

#[test]
fn truncated_elf_is_rejected_or_loads() {
    // Sections and symbols at the end of the file are not loaded, so the file is valid without them.
    let mut rejected_count = 0;
    // A file shorter than the magic number is treated as a flat image.
    for len in (4..300).chain((300..TINY.len()).step_by(37)) {
        match load_kernel(&TINY[..len]) {
            Ok(_) => assert!(len > 1000, "a file truncated to {len} bytes must not load"),
            Err(BootError::Corrupt { .. }) => rejected_count += 1,
            Err(error) => panic!("{len}: {error}"),
        }
        if len < 64 {
            assert!(error_message(load_kernel(&TINY[..len]), "kernel").contains("ELF"));
        }
    }
    assert!(rejected_count > 300);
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
        run_or_check_error(load_kernel(&file));
        run_or_check_error(load_firmware(&file));
    }
}

#[test]
fn elf_files_for_other_machines_are_refused() {
    for (at, value) in [(4, 1), (5, 2), (18, 62), (19, 1)] {
        let mut file = TINY.to_vec();
        file[at] = value;
        assert!(error_message(load_kernel(&file), "kernel").contains("not a 64-bit little-endian RISC-V"));
    }
}

#[test]
fn invalid_elf_segments_are_rejected() {
    let code = [0x13; 64];
    let valid = build_elf(KERNEL, &[(KERNEL, &code, 64)]);
    load_kernel(&valid).expect("load a valid ELF file");
    for (file, expected) in [
        (build_elf(KERNEL, &[]), "no loadable segments"),
        (build_elf(KERNEL, &[(KERNEL, &[], 0)]), "no loadable segments"),
        (build_elf(KERNEL, &[(KERNEL, &code, 63)]), "larger in the file than in memory"),
        (valid[..valid.len() - 1].to_vec(), "truncated"),
        (build_elf(KERNEL + 64, &[(KERNEL, &code, 64)]), "entry"),
        (build_elf(KERNEL - 2, &[(KERNEL, &code, 64)]), "entry"),
        (build_elf((KERNEL + 64) ^ VIRTUAL_ADDRESS_MASK, &[(KERNEL, &code, 64)]), "entry"),
    ] {
        assert!(error_message(load_kernel(&file), "kernel").contains(expected), "{expected}");
        assert!(error_message(load_firmware(&file), "firmware").contains(expected), "{expected}");
    }
    let too_many_segments = vec![(KERNEL, &code[..], 64); 65];
    assert!(
        error_message(load_kernel(&build_elf(KERNEL, &too_many_segments)), "kernel")
            .contains("invalid ELF program headers")
    );
    load_kernel(&build_elf(KERNEL, &too_many_segments[1..])).expect("load an ELF file whose segments overlap");
    let mut file = valid.clone();
    file[54] = 55;
    assert!(error_message(load_kernel(&file), "kernel").contains("invalid ELF program headers"));
}

#[test]
fn an_entry_may_be_given_as_a_virtual_address() {
    // As in QEMU, a kernel is linked at its virtual address and entered at its load address.
    let file = build_elf((KERNEL + 4) ^ VIRTUAL_ADDRESS_MASK, &[(RAM_BASE, &[0; 8], 8), (KERNEL, &[0x13; 64], 64)]);
    let machine = load_kernel(&file).expect("load the kernel");
    assert_eq!(machine.describe_hart(0)[0], ("pc".to_owned(), KERNEL + 4));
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
        let file = build_elf(addr, &[(addr, &[0x13; 64], mem_bytes)]);
        assert!(error_message(load_kernel(&file), "kernel").contains("--memory"), "{mem_bytes} bytes at {addr:#x}");
    }
}

#[test]
fn segment_is_zero_padded_and_may_fill_ram() {
    let code = [0x13; 64];
    let file = build_elf(RAM_BASE, &[(RAM_BASE, &code, FDT - RAM_BASE)]);
    let machine = load_kernel(&file).expect("load a segment that ends at the device tree");
    assert!(ram_contains(&machine, RAM_BASE, &code) && ram_contains(&machine, RAM_BASE + 64, &[0; 4096]));
    let file = build_elf(RAM_BASE, &[(RAM_BASE, &code, FDT - RAM_BASE + 1)]);
    assert!(error_message(load_kernel(&file), "device tree").contains("overlaps the kernel"));
    let file = build_elf(RAM_BASE, &[(RAM_BASE, &code, 64), (RAM_END - 64, &code, 64)]);
    assert!(error_message(load_kernel(&file), "device tree").contains("overlaps the kernel"));
}

#[test]
fn linux_image_is_loaded_at_text_offset() {
    for (text_offset, addr) in [(0, KERNEL), (2 * MIB, KERNEL), (0x1000, KERNEL + 0x1000), (4 * MIB + 64, KERNEL + 64)]
    {
        let file = build_linux_image(text_offset, 4096, 4096);
        assert!(
            ram_contains(&load_kernel(&file).expect("load the kernel"), addr, &file),
            "text offset {text_offset:#x}"
        );
    }
}

#[test]
fn linux_image_size_includes_bss() {
    let file = |image_bytes| build_linux_image(0, image_bytes, 64);
    load_kernel(&file(FDT - KERNEL)).expect("load a kernel that ends at the device tree");
    assert!(error_message(load_kernel(&file(FDT - KERNEL + 1)), "device tree").contains("overlaps the kernel"));
    assert!(error_message(load_kernel(&file(RAM_END - KERNEL + 1)), "kernel").contains("--memory"));
    // A file that is larger than the size in its header must fit, too.
    let long = build_linux_image(0, 64, (RAM_END - KERNEL) as usize + 1);
    assert!(error_message(load_kernel(&long), "kernel").contains("--memory"));
}

#[test]
fn a_linux_image_with_an_impossible_header_is_refused() {
    for (text_offset, image_bytes) in [(0, 0), (u64::MAX, 4096), (0, u64::MAX), ((1 << 30) + 1, 1), (0, (1 << 40) + 1)]
    {
        let text = error_message(load_kernel(&build_linux_image(text_offset, image_bytes, 64)), "kernel");
        assert!(text.contains("invalid sizes"), "{text}");
    }
}

#[test]
fn damaged_linux_headers_are_refused_or_run() {
    let mut random = Random(0x11);
    for _ in 0..2000 {
        let mut file = build_linux_image(0, 1 << 20, 4096);
        for _ in 0..=random.below(3) {
            file[random.below(64) as usize] = random.below(256) as u8;
        }
        run_or_check_error(load_kernel(&file));
    }
}

#[test]
fn flat_image_is_loaded_at_default_address() {
    let machine = load_kernel(b"flat").expect("load a flat kernel");
    assert!(ram_contains(&machine, KERNEL, b"flat"));
    let machine = load_firmware(b"flat").expect("load flat firmware");
    assert!(ram_contains(&machine, RAM_BASE, b"flat"));
    load_firmware(&vec![0; (FDT - RAM_BASE) as usize]).expect("load firmware that ends at the device tree");
    assert!(error_message(load_firmware(&vec![0; (FDT - RAM_BASE) as usize + 1]), "device tree").contains("firmware"));
    assert!(error_message(load_firmware(&vec![0; RAM_BYTES as usize + 1]), "firmware").contains("--memory"));
}

#[test]
fn firmware_and_the_next_stage_may_not_overlap() {
    let load_with_firmware_len = |len: usize| {
        let image = vec![0x13; len];
        load(Boot::Firmware { image: &image, kernel: Some(b"next"), initrd: None, command_line: "" })
    };
    assert!(ram_contains(
        &load_with_firmware_len(2 * MIB as usize).expect("load firmware that ends at the kernel"),
        KERNEL,
        b"next"
    ));
    assert!(error_message(load_with_firmware_len(2 * MIB as usize + 1), "kernel").contains("overlaps the firmware"));
}

#[test]
fn initrd_is_between_kernel_and_device_tree() {
    let load_with = |len: usize| {
        let initrd = vec![0x5a; len];
        load(Boot::Kernel { image: &[0x13; 4096], initrd: Some(&initrd), command_line: "" })
    };
    assert!(ram_contains(&load_with(100).expect("load a small initrd"), FDT - 4096, &[0x5a; 100]));
    let available = (FDT - KERNEL - 4096) as usize;
    assert!(ram_contains(
        &load_with(available).expect("load the largest initrd that fits"),
        KERNEL + 4096,
        &[0x5a; 4096]
    ));
    assert!(error_message(load_with(available + 1), "initial RAM disk").contains("overlaps the kernel"));
    assert!(error_message(load_with(RAM_BYTES as usize), "initial RAM disk").contains("--memory"));
    assert!(error_message(load_with(3 * RAM_BYTES as usize), "initial RAM disk").contains("--memory"));
}

#[test]
fn initrd_and_device_tree_stay_in_first_gigabyte() {
    let config = Config { ram_bytes: 3 << 29, ..config() };
    let boot = Boot::Kernel { image: b"x", initrd: Some(&[0x5a; 100]), command_line: "" };
    let machine = RiscvMachine::new(&config, boot).expect("create the machine");
    let fdt = RAM_BASE + (1 << 30) - 2 * MIB;
    assert!(ram_contains(&machine, fdt, &0xd00d_feed_u32.to_be_bytes()));
    assert!(ram_contains(&machine, fdt - 4096, &[0x5a; 100]));
}

#[test]
fn command_line_is_validated() {
    let load_with = |line: &str| load(Boot::Kernel { image: b"x", initrd: None, command_line: line });
    load_with(&"x".repeat(1023)).expect("accept the longest command line");
    let text = error_message(load_with(&"x".repeat(1024)), "command line");
    assert!(text.contains("1023"), "the message must state the limit: {text}");
    error_message(load_with("a\0b"), "command line");
}

/// Returns the device tree blob in a machine's RAM.
fn device_tree(machine: &RiscvMachine) -> &[u8] {
    let head = machine.ram().slice(GuestAddr(FDT), 8).expect("read the device tree header");
    let len = u32::from_be_bytes(head[4..8].try_into().expect("read the totalsize field"));
    machine.ram().slice(GuestAddr(FDT), u64::from(len)).expect("read the device tree")
}

#[test]
fn device_tree_is_padded() {
    let machine = load_kernel(b"x").expect("load the kernel");
    let tree = device_tree(&machine);
    let word = |at: usize| u32::from_be_bytes(tree[at..at + 4].try_into().expect("read a header field")) as usize;
    // The content ends after the strings block or the structure block, whichever is last.
    let end = (word(12) + word(32)).max(word(8) + word(36));
    assert!(tree.len() - end >= 8 << 10, "{} of {} bytes are content", end, tree.len());
    assert!(tree[end..].iter().all(|byte| *byte == 0));
}

#[test]
fn device_tree_contains_configured_seed() {
    let load_with = |seed: [u8; 32]| {
        let config = Config { rng_seed: seed, ..config() };
        let boot = Boot::Kernel { image: b"x", initrd: None, command_line: "" };
        RiscvMachine::new(&config, boot).expect("create the machine")
    };
    let tree_contains =
        |machine: &RiscvMachine, seed: &[u8]| device_tree(machine).windows(32).any(|bytes| bytes == seed);
    let seed: [u8; 32] = core::array::from_fn(|i| 100 + i as u8);
    assert!(tree_contains(&load_with(seed), &seed) && !tree_contains(&load_with([1; 32]), &seed));
    let restored = RiscvMachine::restore(&load_with(seed).snapshot()).expect("restore the snapshot");
    assert_eq!(restored.config().rng_seed, seed, "the seed is part of the snapshot");
    assert!(device_tree(&load_with(seed)).windows(9).any(|bytes| bytes == b"rng-seed\0"));
}

#[test]
fn firmware_starts_in_rom_with_device_tree_loaded() {
    let machine = load_firmware(TINY).expect("load ELF firmware");
    assert_eq!(machine.describe_hart(0)[0], ("pc".to_owned(), ROM_BASE));
    assert!(ram_contains(&machine, FDT, &0xd00d_feed_u32.to_be_bytes()));
}

#[test]
fn invalid_configs_are_rejected() {
    let valid = Config { harts: 8, devices: vec![DeviceConfig::Rng; 8], ..config() };
    let start =
        |config: &Config| RiscvMachine::new(config, Boot::Kernel { image: b"x", initrd: None, command_line: "" });
    start(&valid).expect("create a machine with the most harts and devices");
    for harts in [0, 9, 17, 100, u32::MAX] {
        error_message(start(&Config { harts, ..valid.clone() }), "harts");
    }
    error_message(start(&Config { devices: vec![DeviceConfig::Rng; 9], ..valid.clone() }), "devices");
    for ram_bytes in [0, 1, 4096, 2 * MIB, 4 * MIB + 4096, 4 * MIB + 1] {
        error_message(start(&Config { ram_bytes, ..valid.clone() }), "RAM");
    }
    for ram_bytes in [1 << 46, 1 << 62] {
        error_message(start(&Config { ram_bytes, ..valid.clone() }), "cannot allocate");
    }
    // With the minimum RAM, a kernel would overlap the device tree, so only firmware can boot.
    let minimal = Config { ram_bytes: 4 * MIB, ..valid };
    error_message(start(&minimal), "device tree");
    let boot = Boot::Firmware { image: b"x", kernel: None, initrd: None, command_line: "" };
    RiscvMachine::new(&minimal, boot).expect("create a machine with the least RAM");
}
