//! Generates the guest's device tree, following the Linux bindings.
//!
//! The tree is built with `vm-fdt` and is deterministic: the random seed comes from the machine config, and there is no
//! timestamp.

use super::{
    CLINT_BASE, FINISHER_BASE, GENERATION_ID_BASE, GENERATION_ID_BYTES, GENERATION_ID_SOURCE, PLIC_BASE, RTC_BASE,
    RTC_SOURCE, UART_BASE, UART_SOURCE, VIRTIO_BASE,
};
use crate::config::{Config, RNG_SEED_BYTES, VIRTIO_SLOTS};
use crate::device::{clint, finisher, plic, rtc, uart};
use crate::ram::RAM_BASE;
use crate::virtio::mmio;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use vm_fdt::{FdtWriter, FdtWriterResult};

/// Implemented extensions, in the canonical order of the ISA manual's naming chapter.
const EXTENSIONS: [&str; 48] = [
    "i",
    "m",
    "a",
    "f",
    "d",
    "c",
    "zic64b",
    "zicbom",
    "zicbop",
    "zicboz",
    "ziccamoa",
    "ziccif",
    "zicclsm",
    "ziccrse",
    "zicntr",
    "zicond",
    "zicsr",
    "zifencei",
    "zihintntl",
    "zihintpause",
    "zihpm",
    "zimop",
    "za64rs",
    "zacas",
    "zawrs",
    "zfa",
    "zfhmin",
    "zca",
    "zcb",
    "zcd",
    "zcmop",
    "zba",
    "zbb",
    "zbc",
    "zbkb",
    "zbs",
    "zkt",
    "ssccptr",
    "sscounterenw",
    "sstc",
    "sstvala",
    "sstvecd",
    "ssu64xl",
    // Svadu without Svade: hardware updates of the accessed and dirty bits are enabled at boot.
    "svadu",
    "svbare",
    "svinval",
    "svnapot",
    "svpbmt",
];
const TIMEBASE_HZ: u32 = 10_000_000;
const UART_CLOCK_HZ: u32 = 3_686_400;
/// Cache block size in bytes for the `cbo.*` instructions.
const CACHE_BLOCK_BYTES: u32 = 64;
/// Free space after the tree. U-Boot adds nodes for reserved memory, graphics and its own boot.
const PADDING_BYTES: usize = 16 << 10;
/// Location of the `totalsize` header field.
const TOTAL_SIZE: core::ops::Range<usize> = 4..8;
/// Marks the position of the seed until the blob is finished. These bytes occur nowhere else in the tree.
const SEED_PLACEHOLDER: [u8; RNG_SEED_BYTES] = [0xff; RNG_SEED_BYTES];
const PHANDLE_PLIC: u32 = 1;
const PHANDLE_FINISHER: u32 = 2;
const PHANDLE_HART: u32 = 16;

fn isa_string() -> String {
    let (letters, multi_letter) = EXTENSIONS.split_at(6);
    let mut isa = format!("rv64{}", letters.concat());
    for extension in multi_letter {
        isa.push('_');
        isa.push_str(extension);
    }
    isa
}

fn reg_property(base: u64, bytes: u64) -> [u64; 2] {
    [base, bytes]
}

/// Returns the blob and the offset of the seed in it. `initrd` is the start and exclusive end address of the
/// initial RAM disk.
pub(super) fn build(
    config: &Config,
    command_line: &str,
    initrd: Option<(u64, u64)>,
) -> FdtWriterResult<(Vec<u8>, usize)> {
    let mut fdt = FdtWriter::new()?;
    let root = fdt.begin_node("")?;
    fdt.property_u32("#address-cells", 2)?;
    fdt.property_u32("#size-cells", 2)?;
    fdt.property_string("compatible", "riscv-virtio")?;
    fdt.property_string("model", "pollux,virt")?;
    add_chosen_node(&mut fdt, command_line, initrd)?;
    add_cpu_nodes(&mut fdt, config.harts)?;
    let memory = fdt.begin_node(&format!("memory@{RAM_BASE:x}"))?;
    fdt.property_string("device_type", "memory")?;
    fdt.property_array_u64("reg", &reg_property(RAM_BASE, config.ram_bytes))?;
    fdt.end_node(memory)?;
    add_power_nodes(&mut fdt)?;
    let soc = fdt.begin_node("soc")?;
    fdt.property_u32("#address-cells", 2)?;
    fdt.property_u32("#size-cells", 2)?;
    fdt.property_string("compatible", "simple-bus")?;
    fdt.property_null("ranges")?;
    add_device_nodes(&mut fdt, config.harts)?;
    add_generation_id_node(&mut fdt)?;
    fdt.end_node(soc)?;
    fdt.end_node(root)?;
    let mut blob = with_padding(fdt.finish()?);
    let seed_offset = blob.windows(SEED_PLACEHOLDER.len()).position(|bytes| *bytes == SEED_PLACEHOLDER).unwrap_or(0);
    if let Some(field) = blob.get_mut(seed_offset..seed_offset + SEED_PLACEHOLDER.len()) {
        field.copy_from_slice(&config.rng_seed);
    }
    Ok((blob, seed_offset))
}

/// Pads the blob by [`PADDING_BYTES`] so that a boot loader can edit it in place, as on QEMU's `virt`.
fn with_padding(mut blob: Vec<u8>) -> Vec<u8> {
    blob.resize(blob.len() + PADDING_BYTES, 0);
    let total = (blob.len() as u32).to_be_bytes();
    if let Some(field) = blob.get_mut(TOTAL_SIZE) {
        field.copy_from_slice(&total);
    }
    blob
}

fn add_chosen_node(fdt: &mut FdtWriter, command_line: &str, initrd: Option<(u64, u64)>) -> FdtWriterResult<()> {
    let chosen = fdt.begin_node("chosen")?;
    fdt.property("rng-seed", &SEED_PLACEHOLDER)?;
    fdt.property_string("bootargs", command_line)?;
    fdt.property_string("stdout-path", &format!("/soc/serial@{UART_BASE:x}"))?;
    if let Some((start, end)) = initrd {
        fdt.property_u64("linux,initrd-start", start)?;
        fdt.property_u64("linux,initrd-end", end)?;
    }
    fdt.end_node(chosen)
}

fn add_cpu_nodes(fdt: &mut FdtWriter, harts: u32) -> FdtWriterResult<()> {
    let cpus = fdt.begin_node("cpus")?;
    fdt.property_u32("#address-cells", 1)?;
    fdt.property_u32("#size-cells", 0)?;
    fdt.property_u32("timebase-frequency", TIMEBASE_HZ)?;
    for hart in 0..harts {
        let cpu = fdt.begin_node(&format!("cpu@{hart:x}"))?;
        fdt.property_string("device_type", "cpu")?;
        fdt.property_u32("reg", hart)?;
        fdt.property_string("status", "okay")?;
        fdt.property_string("compatible", "riscv")?;
        fdt.property_string("riscv,isa", &isa_string())?;
        fdt.property_string("riscv,isa-base", "rv64i")?;
        fdt.property_string_list("riscv,isa-extensions", EXTENSIONS.iter().map(|e| (*e).into()).collect())?;
        for property in ["riscv,cbom-block-size", "riscv,cbop-block-size", "riscv,cboz-block-size"] {
            fdt.property_u32(property, CACHE_BLOCK_BYTES)?;
        }
        fdt.property_string("mmu-type", "riscv,sv48")?;
        let controller = fdt.begin_node("interrupt-controller")?;
        fdt.property_u32("#interrupt-cells", 1)?;
        fdt.property_null("interrupt-controller")?;
        fdt.property_string("compatible", "riscv,cpu-intc")?;
        fdt.property_phandle(PHANDLE_HART + hart)?;
        fdt.end_node(controller)?;
        fdt.end_node(cpu)?;
    }
    fdt.end_node(cpus)
}

/// Adds the nodes that let a guest without SBI power off and reboot through the test finisher.
fn add_power_nodes(fdt: &mut FdtWriter) -> FdtWriterResult<()> {
    for (name, compatible, value) in [("poweroff", "syscon-poweroff", 0x5555), ("reboot", "syscon-reboot", 0x7777)] {
        let node = fdt.begin_node(name)?;
        fdt.property_string("compatible", compatible)?;
        fdt.property_u32("regmap", PHANDLE_FINISHER)?;
        fdt.property_u32("offset", 0)?;
        fdt.property_u32("value", value)?;
        fdt.end_node(node)?;
    }
    Ok(())
}

fn add_device_nodes(fdt: &mut FdtWriter, harts: u32) -> FdtWriterResult<()> {
    let node = fdt.begin_node(&format!("test@{FINISHER_BASE:x}"))?;
    fdt.property_string_list("compatible", alloc::vec!["sifive,test1".into(), "sifive,test0".into(), "syscon".into()])?;
    fdt.property_array_u64("reg", &reg_property(FINISHER_BASE, finisher::MMIO_SIZE))?;
    fdt.property_phandle(PHANDLE_FINISHER)?;
    fdt.end_node(node)?;

    let node = fdt.begin_node(&format!("rtc@{RTC_BASE:x}"))?;
    fdt.property_string("compatible", "google,goldfish-rtc")?;
    fdt.property_array_u64("reg", &reg_property(RTC_BASE, rtc::MMIO_SIZE))?;
    add_interrupt_properties(fdt, RTC_SOURCE)?;
    fdt.end_node(node)?;

    let hart_interrupts = |machine: u32, supervisor: u32| -> Vec<u32> {
        (0..harts).flat_map(|h| [PHANDLE_HART + h, machine, PHANDLE_HART + h, supervisor]).collect()
    };
    let node = fdt.begin_node(&format!("clint@{CLINT_BASE:x}"))?;
    fdt.property_string_list("compatible", alloc::vec!["sifive,clint0".into(), "riscv,clint0".into()])?;
    fdt.property_array_u64("reg", &reg_property(CLINT_BASE, clint::MMIO_SIZE))?;
    fdt.property_array_u32("interrupts-extended", &hart_interrupts(3, 7))?;
    fdt.end_node(node)?;

    let node = fdt.begin_node(&format!("plic@{PLIC_BASE:x}"))?;
    fdt.property_string_list("compatible", alloc::vec!["sifive,plic-1.0.0".into(), "riscv,plic0".into()])?;
    fdt.property_array_u64("reg", &reg_property(PLIC_BASE, plic::MMIO_SIZE))?;
    fdt.property_u32("#interrupt-cells", 1)?;
    fdt.property_u32("#address-cells", 0)?;
    fdt.property_null("interrupt-controller")?;
    fdt.property_u32("riscv,ndev", plic::SOURCES as u32 - 1)?;
    fdt.property_array_u32("interrupts-extended", &hart_interrupts(11, 9))?;
    fdt.property_phandle(PHANDLE_PLIC)?;
    fdt.end_node(node)?;

    let node = fdt.begin_node(&format!("serial@{UART_BASE:x}"))?;
    fdt.property_string("compatible", "ns16550a")?;
    fdt.property_array_u64("reg", &reg_property(UART_BASE, uart::MMIO_SIZE))?;
    fdt.property_u32("clock-frequency", UART_CLOCK_HZ)?;
    add_interrupt_properties(fdt, UART_SOURCE)?;
    fdt.end_node(node)?;

    for slot in 0..=VIRTIO_SLOTS {
        let base = VIRTIO_BASE + slot as u64 * mmio::MMIO_SIZE;
        let node = fdt.begin_node(&format!("virtio_mmio@{base:x}"))?;
        fdt.property_string("compatible", "virtio,mmio")?;
        fdt.property_array_u64("reg", &reg_property(base, mmio::MMIO_SIZE))?;
        fdt.property_null("dma-coherent")?;
        add_interrupt_properties(fdt, slot + 1)?;
        fdt.end_node(node)?;
    }
    Ok(())
}

fn add_generation_id_node(fdt: &mut FdtWriter) -> FdtWriterResult<()> {
    let node = fdt.begin_node(&format!("rng@{GENERATION_ID_BASE:x}"))?;
    fdt.property_string("compatible", "microsoft,vmgenid")?;
    fdt.property_array_u64("reg", &reg_property(GENERATION_ID_BASE, GENERATION_ID_BYTES as u64))?;
    add_interrupt_properties(fdt, GENERATION_ID_SOURCE)?;
    fdt.end_node(node)
}

fn add_interrupt_properties(fdt: &mut FdtWriter, source: usize) -> FdtWriterResult<()> {
    fdt.property_u32("interrupt-parent", PHANDLE_PLIC)?;
    fdt.property_u32("interrupts", source as u32)
}
