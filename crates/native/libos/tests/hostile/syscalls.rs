//! Turns bytes into the behavior of a guest with a terminal, a NIC and a volume: syscalls from [`grammar`], interleaved
//! with inputs, faults, preemptions and an observer's queries.
//!
//! It checks that nothing panics or hangs. The `libos` fuzz target and the `hostile` test share this harness.

#[path = "../volume/disk.rs"]
#[allow(dead_code)]
mod disk;
#[path = "grammar.rs"]
pub(crate) mod grammar;

use crate::drive::{self, FakeBackend, RAX, RSP};
use disk::Disk;
use grammar::{BuiltIns, Call, Corruption, GRAMMAR};
use pollux_libos::container::{MountConfig, MountSource};
use pollux_libos::{
    Access, AddressSpaceId, Backend, Fault, FaultKind, Libos, LibosConfig, NextAction, QueryHost, Regs, TaskId,
    VolumeConfig,
};
use pollux_types::{ConsoleId, Input, Output, VirtTime};
use pollux_view::Query;

/// The length of one operation in the input.
pub(crate) const OPERATION_BYTES: usize = 40;
const VOLUME_BYTES: u64 = 256 << 10;
/// The longest sleep that the harness waits for: ten years. The clock thus stays far from its end, as in reality.
const MAX_SLEEP_NS: u64 = 10 * 365 * 86_400 * 1_000_000_000;
/// How many disk requests and alarms a blocked guest may wait for before the next operation.
const MAX_WAITS: usize = 200;

impl QueryHost for FakeBackend {
    fn backend(&mut self) -> &mut dyn Backend {
        self
    }

    fn steps(&self) -> u64 {
        0
    }

    fn resident_bytes(&self, _: AddressSpaceId) -> u64 {
        4096
    }

    fn registers(&self, _: TaskId, saved: Regs) -> Regs {
        saved
    }
}

struct Guest {
    os: Libos,
    regs: Regs,
    backend: FakeBackend,
    next: NextAction,
    disk: Disk,
    built_ins: BuiltIns,
}

impl Guest {
    /// Starts a guest, and makes the grammar's preparatory calls.
    fn start() -> Self {
        let image = disk::new_image(VOLUME_BYTES);
        let volume =
            VolumeConfig { slot: 1, bytes: image.len() as u64, mount_path: b"/data".into(), ..Default::default() };
        let mut config = LibosConfig { volumes: vec![volume], ..drive::config_with_nic(drive::root_image()) };
        let source = MountSource::Volume { index: 0, subpath: Vec::new(), seeds: true };
        config.containers[0].mounts = vec![MountConfig { target: b"/data".into(), source, is_read_only: false }];
        let mut os = Libos::new(config).expect("load the root image");
        let mut regs = Regs::default();
        let mut backend = FakeBackend::default();
        let next = os.start(&mut regs, &mut backend).expect("start the program");
        let mut disk = Disk::new(image, 0);
        disk.max_bytes = 16 * VOLUME_BYTES;
        let mut guest = Self { os, regs, backend, next, disk, built_ins: BuiltIns::default() };
        guest.wait_until_runnable();
        // Signal frames accumulate on the stack above these.
        guest.built_ins.structures = guest.regs.general[RSP] - (2 << 20);
        guest.built_ins.buffer = guest.regs.general[RSP] - (1 << 20);
        for call in &GRAMMAR.setup {
            guest.call(call, &[], &[]);
            let result = guest.regs.general[RAX] as i64;
            assert!(result >= 0 && guest.is_running(), "the preparatory {call:?} has failed with {result}");
        }
        guest
    }

    fn is_running(&self) -> bool {
        matches!(self.next, NextAction::Return | NextAction::Switch)
    }

    fn tick(&mut self) {
        self.next = self.os.tick(&mut self.regs, &mut self.backend);
    }

    /// Returns whether a request was pending.
    fn complete_disk_request(&mut self) -> bool {
        while let Some(output) = self.os.take_output() {
            if let Output::Disk(request) = output {
                self.disk.pending.push(request);
            }
        }
        let Some(Input::DiskDone { slot, request, status, data }) = self.disk.complete_request() else { return false };
        self.os.complete_disk_request(slot, request, status, &data, &mut self.backend);
        true
    }

    fn wait_until_runnable(&mut self) {
        for _ in 0..MAX_WAITS {
            if self.next != NextAction::Blocked {
                return;
            }
            if !self.os.has_pending_work() && !self.complete_disk_request() {
                let Some(VirtTime(wake)) = self.os.wake_time() else { return };
                if wake.saturating_sub(self.backend.now) > MAX_SLEEP_NS || wake > 20 * MAX_SLEEP_NS {
                    return;
                }
                self.backend.now = self.backend.now.max(wake);
            }
            self.tick();
        }
    }

    fn call(&mut self, call: &Call, choices: &[u8], corruptions: &[Corruption]) {
        let arguments = grammar::generate(call, choices, corruptions, self.built_ins);
        let task = self.os.current_task().expect("a task runs");
        let space = self.os.space_of_task(task).expect("a running task has an address space");
        // The backend's memory may be full.
        let _ = self.backend.write(space, self.built_ins.structures, &arguments.memory);
        self.syscall(call.number, &arguments.values);
        let mut result = self.regs.general[RAX];
        if call.name == "io_setup" {
            let mut context = [0; 8];
            let _ = self.backend.read(space, self.built_ins.structures, &mut context);
            result = u64::from_le_bytes(context);
        }
        if (1 << 20..drive::ADDRESSES_END).contains(&result) {
            self.built_ins.mapped = result;
        }
    }

    /// The first four of `bytes` describe two corruptions, and the others are choices.
    fn call_sequence(&mut self, calls: &[Call], bytes: &[u8]) {
        let corruptions = [0, 2].map(|at| Corruption { position: bytes[at] % 32, selector: bytes[at + 1] });
        for (index, call) in calls.iter().enumerate() {
            if !self.is_running() {
                return;
            }
            self.call(call, &bytes[4 + 4 * index..], &corruptions);
            if index == 0 {
                self.built_ins.first = self.regs.general[RAX];
            }
        }
    }

    fn syscall(&mut self, number: u64, args: &[u64]) {
        drive::set_syscall(&mut self.regs, number, args);
        self.next = self.os.syscall(&mut self.regs, &mut self.backend);
        self.wait_until_runnable();
    }

    fn query(&mut self, selector: u8, pid: u32) {
        let query = match selector % 6 {
            0 => Query::View,
            1 => Query::Mounts,
            2 => Query::Files { pid },
            3 => Query::Mappings { pid },
            4 => Query::Threads { pid, with_stacks: false },
            _ => Query::ReadFile { path: "/data/a".into(), offset: u64::from(pid) << 11, len: 9000 },
        };
        self.os.query(&pollux_view::encode(&query), 0, &mut self.backend);
    }

    /// Faults in one of the pages that the grammar maps, or anywhere.
    fn fault(&mut self, selector: u8, page: u8) {
        let kinds = [FaultKind::Page(Access::Load), FaultKind::Page(Access::Store), FaultKind::Illegal];
        let addr = if page < 64 { 0x2000_0000 + u64::from(page % 32) * 4096 } else { 1 << (page % 64) };
        let fault = Fault { kind: kinds[usize::from(selector) % kinds.len()], addr, code: [0; 2] };
        self.next = self.os.fault(fault, &mut self.regs, &mut self.backend);
    }

    fn execute(&mut self, operation: &[u8; OPERATION_BYTES]) {
        let [kind, first, second, rest @ ..] = operation;
        self.backend.now += u64::from(*kind) * 1000;
        match kind {
            0..4 => self.query(*first, u32::from(second % 6)),
            4..8 => {
                let bytes = rest[..usize::from(*first) % rest.len()].to_vec();
                self.os.apply(&Input::Console { console: ConsoleId::Uart, bytes }, VirtTime(self.backend.now));
                self.tick();
            }
            8..12 => while self.complete_disk_request() {},
            12..24 => {
                self.backend.now += 1 << (first % 34);
                self.tick();
            }
            _ if !self.is_running() => self.tick(),
            24 => self.fault(*first, *second),
            25 => {
                let args = Vec::from_iter(rest.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)));
                self.syscall(u64::from(*first) + u64::from(second % 2) * 256, &args);
            }
            _ => {
                let index = usize::from(u16::from_le_bytes([*first, *second])) % GRAMMAR.sequences.len();
                self.call_sequence(&GRAMMAR.sequences[index], rest);
            }
        }
        self.wait_until_runnable();
    }
}

/// Runs a guest until the end of `operations`, or until it exits.
pub(crate) fn check(operations: &[u8]) {
    let mut guest = Guest::start();
    for operation in operations.as_chunks().0 {
        if let NextAction::Exit { .. } = guest.next {
            return;
        }
        guest.execute(operation);
    }
}
