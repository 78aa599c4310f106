//! Builds and drives the self-checking guest in `guest.c`.

use super::harness::{Guest, config};
use crate::Boot;
use crate::config::PAGE;
use std::process::Command;
use std::sync::LazyLock;

pub(super) const RAM_BYTES: u64 = 18 << 20;
const ROUNDS_PAGE: u32 = 2;

/// An emulated host reuses the file that its parent has built.
pub(super) static KERNEL: LazyLock<Vec<u8>> = LazyLock::new(|| {
    let path = std::env::current_exe().unwrap().with_extension("bzimage");
    if std::env::var_os("POLLUX_NESTED").is_none() {
        let flags = "-O1 -ffreestanding -nostdlib -static -fno-pie -no-pie -fno-stack-protector -fcf-protection=none \
                     -mno-red-zone -mgeneral-regs-only -Wl,--build-id=none -T guest.ld guest.S guest.c -o";
        let temporary = path.with_extension(std::process::id().to_string());
        let mut cc = Command::new("cc");
        cc.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/src/tests")).args(flags.split(' ')).arg(&temporary);
        assert!(cc.status().unwrap().success());
        std::fs::rename(temporary, &path).unwrap();
    }
    std::fs::read(path).unwrap()
});

pub(super) fn boot(mode: &str) -> Boot<'_> {
    Boot { kernel: &KERNEL, initrd: None, command_line: mode }
}

impl Guest {
    pub(super) fn start(mode: &str) -> Self {
        let mut guest = Self::boot(&config(RAM_BYTES), boot(mode));
        guest.advance();
        guest
    }

    /// Returns the completed rounds of each vCPU.
    pub(super) fn rounds(&self) -> [u64; 2] {
        let mut page = [0; PAGE];
        self.machine.ram.read_page(ROUNDS_PAGE, &mut page);
        [0, 1].map(|cpu| u64::from_le_bytes(page.as_chunks().0[cpu]))
    }

    /// Returns a condition that holds once each vCPU has passed a whole further round.
    pub(super) fn next_round(&self) -> impl Fn(&Self) -> bool + use<> {
        let before = self.rounds();
        move |guest| guest.rounds().into_iter().zip(before).all(|(now, before)| now >= before + 2)
    }

    #[track_caller]
    pub(super) fn advance(&mut self) {
        self.run_until(self.next_round());
    }

    /// Suspends the guest at a time when each vCPU waits for its timer.
    pub(super) fn suspend_asleep(&mut self) {
        for _ in 0..1000 {
            self.advance();
            self.suspend();
            if self
                .machine
                .hardware
                .as_ref()
                .unwrap()
                .vcpus
                .iter()
                .all(|vcpu| vcpu.is_halted() && vcpu.tsc_deadline != 0)
            {
                return;
            }
        }
        panic!("the vCPUs never sleep");
    }

    /// Continues on a new machine, from a snapshot and a checkpoint.
    pub(super) fn fail_over(&mut self) {
        let backup = self.protect();
        self.switch_over(backup);
    }
}
