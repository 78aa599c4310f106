//! The ACPI tables, from which the guest learns its CPUs, devices and power registers.
//!
//! Source: ACPI 6.5, section 5.2.

use crate::board::{RESET_VALUE, SLEEP_TYPE_OFF, irq, port};
use crate::cmos;
use crate::config::{Config, VIRTIO_BASE};
use acpi_tables::aml::{Device, Interrupt, Memory32Fixed, Name, Package, ResourceTemplate};
use acpi_tables::fadt::{FADTBuilder, Flags};
use acpi_tables::gas::{AccessSize, AddressSpace, GAS};
use acpi_tables::madt::{EnabledStatus, IoApic, LocalInterruptController, MADT, ProcessorLocalApic};
use acpi_tables::{Aml, facs::FACS, rsdp::Rsdp, sdt::Sdt, xsdt::XSDT};
use pollux_virtio::{DeviceConfig, mmio::MMIO_SIZE};

/// The address of the root pointer, in the area that a kernel searches. The tables follow it.
pub(crate) const BASE: u64 = 0xe_0000;
const OEM: [u8; 6] = *b"POLLUX";
const TABLE_ID: [u8; 8] = *b"POLLUXVM";
const LOCAL_APIC: u32 = 0xfee0_0000;
const IO_APIC: u32 = 0xfec0_0000;
/// There are ISA devices, but no keyboard controller, VGA or MSI.
const BOOT_ARCHITECTURE: u16 = 0b1101;

fn dsdt(config: &Config) -> Sdt {
    let mut code = Vec::new();
    let mut add_device = |name: String, hardware_id: &'static str, number: u32, resources: Vec<&dyn Aml>| {
        let ids = [Name::new("_HID".into(), &hardware_id), Name::new("_UID".into(), &number)];
        let resources = (!resources.is_empty()).then(|| Name::new("_CRS".into(), &ResourceTemplate::new(resources)));
        let children = ids.iter().chain(&resources).map(|name| name as &dyn Aml).collect();
        Device::new(format!("\\_SB_.{name}").as_str().into(), children).to_aml_bytes(&mut code);
    };
    for id in 0..config.vcpus {
        add_device(format!("C{id:03}"), "ACPI0007", id, Vec::new());
    }
    for (slot, _) in (0..).zip(&config.devices).filter(|(_, device)| **device != DeviceConfig::Empty) {
        let registers = Memory32Fixed::new(true, VIRTIO_BASE as u32 + slot * MMIO_SIZE as u32, MMIO_SIZE as u32);
        let level_triggered = Interrupt::new(true, false, false, false, irq::VIRTIO + slot);
        add_device(format!("V{slot:03}"), "LNRO0005", slot, vec![&registers, &level_triggered]);
    }
    Name::new("_S5_".into(), &Package::new(vec![&SLEEP_TYPE_OFF, &SLEEP_TYPE_OFF])).to_aml_bytes(&mut code);
    let mut table = Sdt::new(*b"DSDT", 36, 2, OEM, TABLE_ID, 1);
    table.append_slice(&code);
    table
}

fn fadt(dsdt: u64, facs: u64) -> impl Aml {
    let table = FADTBuilder::new(OEM, TABLE_ID, 1).dsdt_64(dsdt).firmware_ctrl_64(facs);
    let flags = [Flags::Wbinvd, Flags::ProcC1, Flags::SlpButton, Flags::FixRtc, Flags::ResetRegSup];
    let mut table = flags.into_iter().fold(table, FADTBuilder::flag);
    table.sci_int = (irq::ACPI as u16).into();
    table.pm1a_evt_blk = u32::from(port::PM_STATUS).into();
    table.pm1_evt_len = 4;
    table.pm1a_cnt_blk = u32::from(port::PM_CONTROL).into();
    table.pm1_cnt_len = 2;
    table.reset_reg = GAS::new(AddressSpace::SystemIo, 8, 0, AccessSize::ByteAccess, port::RESET.into());
    table.reset_value = RESET_VALUE;
    table.century = cmos::CENTURY;
    table.iapc_boot_arch = BOOT_ARCHITECTURE.into();
    table.finalize()
}

/// Returns the memory at [`BASE`].
pub(crate) fn tables(config: &Config) -> Vec<u8> {
    let mut bytes = vec![0; Rsdp::len()];
    let mut add = |table: &dyn Aml| {
        let offset = bytes.len().next_multiple_of(64);
        bytes.resize(offset, 0);
        table.to_aml_bytes(&mut bytes);
        BASE + offset as u64
    };
    let mut madt = MADT::new(OEM, TABLE_ID, 1, LocalInterruptController::Address(LOCAL_APIC));
    for id in 0..config.vcpus as u8 {
        madt.add_structure(ProcessorLocalApic::new(id, id, EnabledStatus::Enabled));
    }
    madt.add_structure(IoApic::new(0, IO_APIC, 0));
    let fadt = fadt(add(&dsdt(config)), add(&FACS::new()));
    let mut xsdt = XSDT::new(OEM, TABLE_ID, 1);
    xsdt.add_entry(add(&fadt));
    xsdt.add_entry(add(&madt));
    let mut root = Vec::new();
    Rsdp::new(OEM, add(&xsdt)).to_aml_bytes(&mut root);
    bytes[..root.len()].copy_from_slice(&root);
    bytes
}
