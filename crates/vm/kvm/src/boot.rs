//! Loads a bzImage and starts it at its 64-bit entry point, without firmware.
//!
//! Source: Linux, `Documentation/arch/x86/boot.rst`, "64-bit Boot Protocol".

use crate::acpi;
use crate::config::{Config, LOW_RAM_END, PAGE, address_of, ram_regions};
use crate::error::{HostError, cannot};
use crate::hardware::{msr, set_msrs};
use crate::sys::ram::Ram;
use kvm_bindings::{kvm_regs, kvm_segment};
use kvm_ioctls::VcpuFd;
use linux_loader::bootparam::{boot_e820_entry, boot_params, setup_header};
use serde::{Deserialize, Serialize};
use vm_memory::ByteValued;

const GDT: u64 = 0x500;
/// Flat code and data segments, at the selectors 0x10 and 0x18.
const GDT_ENTRIES: [u64; 4] = [0, 0, 0x00af_9b00_0000_ffff, 0x00cf_9300_0000_ffff];
const ZERO_PAGE: u64 = 0x7000;
const PML4: u64 = 0x9000;
const PDPT: u64 = 0xa000;
const PAGE_DIRECTORIES: u64 = 0xb000;
const COMMAND_LINE: u64 = 0x2_0000;
const MAX_COMMAND_LINE_BYTES: u32 = 0xffff;
const RESERVED_START: u64 = 0x9_fc00;
const RESERVED_END: u64 = 1 << 20;
const KERNEL: u64 = 16 << 20;
const ENTRY: u64 = KERNEL + 0x200;
const HEADER_OFFSET: usize = 0x1f1;
const E820_RAM: u32 = 1;
const E820_RESERVED: u32 = 2;

/// The software that runs at reset.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Boot<'a> {
    /// A 64-bit bzImage with boot protocol 2.12 or later.
    #[serde(with = "serde_bytes")]
    pub kernel: &'a [u8],
    #[serde(borrow, with = "serde_bytes")]
    pub initrd: Option<&'a [u8]>,
    /// The kernel receives it unchanged.
    pub command_line: &'a str,
}

fn parse_header(kernel: &[u8]) -> Option<setup_header> {
    let header = *setup_header::from_slice(kernel.get(HEADER_OFFSET..)?.get(..size_of::<setup_header>())?)?;
    (header.header.to_le_bytes() == *b"HdrS").then_some(header)
}

/// Returns whether a file, of which the first KiB is enough, is an x86 Linux kernel.
#[must_use]
pub fn is_bzimage(bytes: &[u8]) -> bool {
    parse_header(bytes).is_some()
}

impl Boot<'_> {
    /// Checks that the files fit the machine. Returns the completed header and the protected-mode code.
    pub(crate) fn place(&self, config: &Config) -> Result<(setup_header, &[u8]), String> {
        let mut header = parse_header(self.kernel).ok_or("it is not a bzImage")?;
        if header.version < 0x20c || header.xloadflags & 1 == 0 {
            return Err("it has no 64-bit entry point".into());
        }
        let setup_sectors = if header.setup_sects == 0 { 4 } else { usize::from(header.setup_sects) };
        let code = self.kernel.get((setup_sectors + 1) * 512..);
        let code = code.filter(|code| code.len().div_ceil(16) >= header.syssize as usize).ok_or("it is truncated")?;
        let max_len = header.cmdline_size.min(MAX_COMMAND_LINE_BYTES) as usize;
        if self.command_line.len() > max_len || self.command_line.contains('\0') {
            return Err(format!("the command line must have at most {max_len} bytes, and no NUL"));
        }
        let initrd_len = self.initrd.unwrap_or_default().len();
        let initrd_space = initrd_len.next_multiple_of(PAGE) as u64;
        let kernel_space = u64::from(header.init_size).max(code.len() as u64);
        let needed = KERNEL.max(header.pref_address).saturating_add(kernel_space + initrd_space);
        let end = config.ram_bytes.min(LOW_RAM_END).min(u64::from(header.initrd_addr_max) + 1);
        if needed > end {
            let needed = needed.div_ceil(1 << 20);
            let end = end >> 20;
            return Err(format!("it needs {needed} MiB of memory with its initrd, and {end} MiB are available"));
        }
        header.type_of_loader = 0xff;
        header.cmd_line_ptr = COMMAND_LINE as u32;
        header.ramdisk_image = if initrd_len == 0 { 0 } else { (end - initrd_space) as u32 };
        header.ramdisk_size = initrd_len as u32;
        Ok((header, code))
    }

    /// Writes the files and the boot structures to RAM.
    pub(crate) fn load(&self, config: &Config, ram: &Ram) -> Result<(), String> {
        let (hdr, code) = self.place(config)?;
        let mut params = boot_params { hdr, acpi_rsdp_addr: acpi::BASE, ..Default::default() };
        let mut map = vec![(0, RESERVED_START, E820_RAM), (RESERVED_START, RESERVED_END, E820_RESERVED)];
        for (offset, len) in ram_regions(config.ram_bytes) {
            map.push((address_of(offset).max(RESERVED_END), address_of(offset) + len, E820_RAM));
        }
        params.e820_entries = map.len() as u8;
        for (index, (addr, end, kind)) in map.into_iter().enumerate() {
            params.e820_table[index] = boot_e820_entry { addr, size: end - addr, r#type: kind };
        }
        let write = |addr: u64, bytes: &[u8]| ram.write_at(addr as usize, bytes);
        let write_table = |addr, len, entry: fn(u64) -> u64| {
            write(addr, &(0..len).flat_map(|index| entry(index).to_le_bytes()).collect::<Vec<_>>());
        };
        write(0, &vec![0; RESERVED_END as usize]);
        write_table(GDT, 4, |index| GDT_ENTRIES[index as usize]);
        // Map the first 4 GiB to themselves, with writable pages of 2 MiB.
        write_table(PML4, 1, |_| PDPT | 3);
        write_table(PDPT, 4, |index| (PAGE_DIRECTORIES + (index << 12)) | 3);
        write_table(PAGE_DIRECTORIES, 4 * 512, |index| index << 21 | 0x83);
        write(ZERO_PAGE, params.as_slice());
        write(COMMAND_LINE, self.command_line.as_bytes());
        write(acpi::BASE, &acpi::tables(config));
        write(KERNEL, code);
        write(hdr.ramdisk_image.into(), self.initrd.unwrap_or_default());
        Ok(())
    }
}

/// Puts the first of a new VM's vCPUs at the entry point. The others wait for the guest to start them.
pub(crate) fn set_entry_state(vcpus: &[VcpuFd]) -> Result<(), HostError> {
    // As firmware does, enable fast string operations and make memory write-back.
    vcpus.iter().try_for_each(|vcpu| set_msrs(vcpu, &[(msr::MISC_ENABLE, 0x1801), (msr::MTRR_DEFAULT, 0x806)]))?;
    let error = cannot("set the boot registers");
    let mut sregs = vcpus[0].get_sregs().map_err(error)?;
    let flat = kvm_segment { limit: u32::MAX, present: 1, s: 1, g: 1, ..Default::default() };
    sregs.cs = kvm_segment { selector: 0x10, type_: 11, l: 1, ..flat };
    [sregs.ds, sregs.es, sregs.fs, sregs.gs, sregs.ss] = [kvm_segment { selector: 0x18, type_: 3, db: 1, ..flat }; 5];
    sregs.gdt.base = GDT;
    sregs.gdt.limit = size_of_val(&GDT_ENTRIES) as u16 - 1;
    sregs.idt.limit = 0;
    // PG, NE, ET and PE; PAE; LMA and LME.
    sregs.cr0 = 0x8000_0031;
    sregs.cr4 = 0x20;
    sregs.efer = 0x500;
    sregs.cr3 = PML4;
    vcpus[0].set_sregs(&sregs).map_err(error)?;
    vcpus[0]
        .set_regs(&kvm_regs { rip: ENTRY, rsi: ZERO_PAGE, rsp: PML4, rflags: 2, ..Default::default() })
        .map_err(error)
}
