//! The RISC-V emulator with the embedded test guest (`guests/tiny`). The guest boots once, and each run restores its
//! snapshot.
//!
//! The primary starts from this snapshot and sends a new one to its backup, as in production.

use super::{BLOCK_BYTES, DISK_SLOT, NET_SLOT, frames};
use crate::machines::model::block_pattern;
use pollux_machine::{Machine, StopReason};
use pollux_riscv::{Boot, Config, DeviceConfig, RiscvMachine};
use pollux_types::{ClockRate, ConsoleId, DiskOp, DiskRequest, DiskStatus, Icount, Input, Output};
use std::sync::Arc;

const GUEST_ELF: &[u8] = include_bytes!("../../../../../guests/tiny/tiny.elf");
/// Disk size in blocks: one for the boot count, the clients' blocks, and 17 for the self-test.
pub(crate) const DISK_BLOCKS: u64 = 40;
/// The guest is linked at 2 MiB and also needs space for the device tree.
pub(crate) const RAM_BYTES: u64 = 8 << 20;
/// Far more instructions than a successful boot takes.
const MAX_BOOT_STEPS: u64 = 50_000_000;

/// Snapshot and disk of a guest that is ready for its first request.
#[derive(Clone, Debug)]
pub struct BootedGuest {
    snapshot: Arc<[u8]>,
    pub(crate) disk: Arc<[u8]>,
}

impl BootedGuest {
    /// Boots the guest without faults.
    ///
    /// # Panics
    /// Panics if the embedded guest does not boot.
    #[must_use]
    pub fn boot() -> Self {
        let devices = vec![
            DeviceConfig::Block { bytes: DISK_BLOCKS * BLOCK_BYTES as u64, read_only: false, serial: "sim".into() },
            DeviceConfig::Net { mac: frames::GUEST_MAC },
            DeviceConfig::Rng,
        ];
        let config = Config { ram_bytes: RAM_BYTES, harts: 1, devices, rtc_base_ns: 0, ..Config::default() };
        let boot = Boot::Kernel { image: GUEST_ELF, initrd: None, command_line: "" };
        let mut machine = RiscvMachine::new(&config, boot).expect("create the machine for the embedded guest");
        let mut disk = vec![0; BLOCK_BYTES];
        disk.extend((1..DISK_BLOCKS).flat_map(|_| block_pattern(0)));
        let mut console = String::new();
        while !console.ends_with("net=ok\r\n") {
            assert!(machine.icount().0 < MAX_BOOT_STEPS, "the embedded guest did not boot: {console}");
            match machine.run(Icount(MAX_BOOT_STEPS)) {
                StopReason::Output => {}
                StopReason::Idle { wake: Some(time) } => {
                    machine.apply(&Input::Clock { time, rate: ClockRate::default() });
                }
                stop => panic!("the embedded guest did not boot: {stop:?}: {console}"),
            }
            while let Some(output) = machine.take_output() {
                match output {
                    Output::Console { console: ConsoleId::Uart, bytes } => {
                        console.push_str(&String::from_utf8_lossy(&bytes));
                    }
                    Output::Disk(request) => machine.apply(&serve_disk_request(&mut disk, request)),
                    Output::EntropyWanted { slot, request, len } => {
                        machine.apply(&Input::Entropy { slot, request, bytes: vec![7; len as usize] });
                    }
                    _ => {}
                }
            }
        }
        Self { snapshot: machine.snapshot().into(), disk: disk.into() }
    }

    /// Restores a new machine from the snapshot.
    pub(crate) fn restore_machine(&self) -> RiscvMachine {
        RiscvMachine::restore(&self.snapshot).expect("restore the boot snapshot")
    }
}

fn serve_disk_request(disk: &mut [u8], DiskRequest { request, op, .. }: DiskRequest) -> Input {
    let mut read_data = Vec::new();
    match op {
        DiskOp::Read { offset, len } | DiskOp::ReadChecked { offset, len, .. } => {
            read_data = disk[offset as usize..][..len as usize].to_vec()
        }
        DiskOp::Write { offset, data } => disk[offset as usize..][..data.len()].copy_from_slice(&data),
        DiskOp::Zero { offset, len, .. } => disk[offset as usize..][..len as usize].fill(0),
        DiskOp::Flush => {}
    }
    Input::DiskDone { slot: DISK_SLOT, request, status: DiskStatus::Ok, data: read_data }
}

const _: () = assert!(NET_SLOT == 1 && DISK_SLOT == 0, "slots must match the device order in `boot`");
