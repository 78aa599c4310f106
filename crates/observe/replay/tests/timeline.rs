//! Compares a timeline's hits and states with those of a single-stepped machine.

use pollux_jit::Jit;
use pollux_machine::{Inspect, Machine};
use pollux_replay::{EngineFactory, Hit, RecordSource, StopReason, Timeline};
use pollux_riscv::engine::Engine;
use pollux_riscv::{Boot, Config, RiscvMachine, TriggerHit};
use pollux_types::{ClockRate, GuestAddr, Icount, Input, Lsn, Record, RecordBody, VirtTime};
use std::convert::Infallible;

const BASE: u64 = 0x8000_0000;
/// A program that repeatedly passes over about 1 MiB and stores the pass count in each page.
const PAGE_WRITER: [u32; 9] = [
    0x0001_0297, // auipc t0, 0x10: start address
    0x000f_0317, // auipc t1, 0xf0: end address
    0x0000_1e37, // lui t3, 1: a page
    0x0072_b023, // sd t2, 0(t0)
    0x01c2_82b3, // add t0, t0, t3
    0xfe62_ece3, // bltu t0, t1, -8
    0x0013_8393, // addi t2, t2, 1
    0x0000_0013, // nop
    0xfe1f_f06f, // j -32: again
];
/// The address of the instruction after each pass.
const PASS_END: u64 = BASE + 4 * 6;
/// The last icount of the recording.
const END: u64 = 60_000;

fn machine() -> RiscvMachine {
    let image: Vec<u8> = PAGE_WRITER.iter().flat_map(|word| word.to_le_bytes()).collect();
    let config = Config { ram_bytes: 4 << 20, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    RiscvMachine::new(&config, boot).expect("create the machine")
}

struct Log {
    records: Vec<Record>,
    next: usize,
}

impl Log {
    /// A log with a few clock adjustments.
    fn new() -> Self {
        let clock = |at| Input::Clock { time: VirtTime(at * 20), rate: ClockRate::default() };
        let clock_records = (1..6).map(|i| (i * 10_000, RecordBody::Input(clock(i * 10_000))));
        let all = clock_records.chain([(END, RecordBody::Progress)]);
        let record = |(lsn, (icount, body))| Record { lsn: Lsn(lsn), icount: Icount(icount), body };
        Self { records: (1..).zip(all).map(record).collect(), next: 0 }
    }
}

impl RecordSource for Log {
    type Position = usize;
    type Error = Infallible;

    fn position(&self) -> usize {
        self.next
    }

    fn seek(&mut self, position: &usize) -> Result<(), Infallible> {
        self.next = *position;
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Record>, Infallible> {
        self.next += 1;
        Ok(self.records.get(self.next - 1).cloned())
    }
}

fn timelines() -> Vec<Timeline<Log>> {
    let jit = || Jit::eager(4 << 20).ok().map(|jit| Box::new(jit) as Box<dyn Engine>);
    let engines: [EngineFactory; 2] = [Box::new(|| None), Box::new(jit)];
    engines.map(|engines| Timeline::new(machine(), Log::new(), engines, 64 << 20).expect("create the timeline")).into()
}

fn pc(machine: &mut RiscvMachine) -> u64 {
    use pollux_machine::CowSnapshot;
    machine.begin_snapshot();
    let pc = machine.inspect_harts()[0].iter().find(|(name, _)| name == "pc").map(|(_, pc)| *pc);
    machine.discard_snapshot();
    pc.expect("a hart has a pc")
}

/// Single-steps the machine. Returns the icounts at which a pass ends, and those at which `word` changes.
fn single_step_reference(word: GuestAddr) -> (Vec<u64>, Vec<u64>) {
    let mut machine = machine();
    let mut log = Log::new();
    let mut ends = Vec::new();
    let mut changes = Vec::new();
    let mut next = log.next().expect("read the next record");
    while machine.icount() < Icount(END) {
        while let Some(record) = next.take_if(|record| record.icount == machine.icount()) {
            if let RecordBody::Input(input) = &record.body {
                machine.apply(input);
            }
            next = log.next().expect("read the next record");
        }
        let now = machine.icount();
        if pc(&mut machine) == PASS_END {
            ends.push(now.0);
        }
        let old = machine.ram().read_u64(word);
        machine.run(now.after(1));
        if machine.ram().read_u64(word) != old {
            changes.push(now.0);
        }
    }
    (ends, changes)
}

#[test]
fn hits_match_single_stepping() {
    // The last page of a pass.
    let word = GuestAddr(BASE + 0xf_0000);
    let (ends, changes) = single_step_reference(word);
    assert!(ends.len() > 20 && changes.len() > 20, "{ends:?} {changes:?}");
    for mut timeline in timelines() {
        let collect_hits = |backwards_search: bool, timeline: &mut Timeline<Log>| {
            let mut icounts = Vec::new();
            loop {
                let reason = match backwards_search {
                    false => timeline.run_forward(Icount(u64::MAX), &mut || true),
                    true => timeline.run_backward(&mut || true),
                };
                match reason.expect("run to the next hit") {
                    // Running forwards stops after the write.
                    StopReason::Hit(Hit { cause: TriggerHit::Watchpoint(_), .. }) if !backwards_search => {
                        icounts.push(timeline.icount().0 - 1)
                    }
                    StopReason::Hit(_) => icounts.push(timeline.icount().0),
                    reason => {
                        assert_eq!(reason, StopReason::EndOfRecording);
                        return icounts;
                    }
                }
            }
        };
        timeline.stops().watchpoints.insert((word, 8));
        assert_eq!(collect_hits(false, &mut timeline), changes);
        let backwards: Vec<u64> = changes.iter().rev().copied().collect();
        assert_eq!(collect_hits(true, &mut timeline), backwards);
        timeline.stops().watchpoints.clear();
        timeline.stops().breakpoints.insert(PASS_END);
        assert_eq!(collect_hits(false, &mut timeline), ends);
        let backwards: Vec<u64> = ends.iter().rev().copied().collect();
        assert_eq!(collect_hits(true, &mut timeline), backwards);
    }
}

#[test]
fn state_is_independent_of_seek_direction() {
    let digests = |timeline: &mut Timeline<Log>, instants: &[u64]| -> Vec<(u64, u64)> {
        let digest_at = |at: &u64| {
            timeline.seek(Icount(*at)).expect("seek to the instant");
            let machine = timeline.machine();
            let mut page = [0; 4096];
            assert!(machine.inspect_memory(GuestAddr(BASE + 0x8_0000), &mut page));
            let sum = page.iter().fold(0, |sum: u64, byte| sum.rotate_left(9) ^ u64::from(*byte));
            let harts = format!("{:?}", machine.inspect_harts());
            (machine.time().0, harts.bytes().fold(sum, |sum, byte| sum.rotate_left(9) ^ u64::from(byte)))
        };
        instants.iter().map(digest_at).collect()
    };
    let instants = [100, 9_999, 10_000, 10_001, 33_333, 59_999];
    let expected = digests(&mut timelines().remove(0), &instants);
    for mut timeline in timelines() {
        // Breakpoints and watchpoints must not affect the state.
        timeline.stops().breakpoints.insert(PASS_END);
        timeline.stops().watchpoints.insert((GuestAddr(BASE + 0x8_0000), 4));
        timeline.run_forward(Icount(u64::MAX), &mut || true).expect("run forwards");
        let backwards: Vec<u64> = instants.iter().rev().copied().collect();
        let mut backward_digests = digests(&mut timeline, &backwards);
        backward_digests.reverse();
        assert_eq!(backward_digests, expected);
    }
}

#[test]
fn reverse_search_finds_the_last_of_many_hits() {
    // The store in the loop is hit about 20,000 times.
    let store = BASE + 4 * 3;
    for mut timeline in timelines() {
        timeline.seek(Icount(END)).expect("seek to the end");
        timeline.stops().breakpoints.insert(store);
        let mut last = END;
        for _ in 0..3 {
            let reason = timeline.run_backward(&mut || true).expect("run backwards");
            assert_eq!(reason, StopReason::Hit(Hit { cause: TriggerHit::Breakpoint(store), hart: Some(0) }));
            // The loop takes three instructions per page, and a few more between two passes.
            let at = timeline.icount().0;
            assert!((1..=8).contains(&(last - at)), "{at} before {last}");
            last = at;
        }
    }
}

#[test]
fn stops_at_both_ends_of_the_recording() {
    for mut timeline in timelines() {
        assert_eq!(timeline.seek(Icount(END + 5)).expect("seek beyond the end"), StopReason::EndOfRecording);
        assert_eq!(timeline.icount(), Icount(END));
        assert_eq!(timeline.run_backward(&mut || true).expect("run backwards"), StopReason::EndOfRecording);
        assert_eq!(timeline.icount(), timeline.start_icount());
        assert_eq!(timeline.run_forward(Icount(500), &mut || true).expect("run forwards"), StopReason::Reached);
        assert_eq!(timeline.icount(), Icount(500));
    }
}
