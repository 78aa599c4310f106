//! A timeline against a machine that is stepped through one by one: what is met, where, in which order, forwards and
//! backwards, and that an instant looks the same however one has come to it.

use pollux_jit::Jit;
use pollux_machine::{Inspect, Machine};
use pollux_replay::{Engines, Halt, Met, Records, Timeline};
use pollux_riscv::engine::Engine;
use pollux_riscv::{Boot, Computer, Config, Stopped};
use pollux_types::{ClockRate, GuestAddr, Icount, Input, Lsn, Record, RecordBody, VirtTime};
use std::convert::Infallible;

const BASE: u64 = 0x8000_0000;
/// Sweeps over memory again and again, and stores a number to each page of a mebibyte that counts the sweeps.
const SWEEPER: [u32; 9] = [
    0x0001_0297, // auipc t0, 0x10: where it begins
    0x000f_0317, // auipc t1, 0xf0: where it ends
    0x0000_1e37, // lui t3, 1: a page
    0x0072_b023, // sd t2, 0(t0)
    0x01c2_82b3, // add t0, t0, t3
    0xfe62_ece3, // bltu t0, t1, -8
    0x0013_8393, // addi t2, t2, 1
    0x0000_0013, // nop
    0xfe1f_f06f, // j -32: again
];
/// Where a sweep has ended.
const SWEPT: u64 = BASE + 4 * 6;
/// Where the recording ends.
const END: u64 = 60_000;

fn machine() -> Computer {
    let image: Vec<u8> = SWEEPER.iter().flat_map(|word| word.to_le_bytes()).collect();
    let config = Config { ram_bytes: 4 << 20, ..Config::default() };
    let boot = Boot::Firmware { image: &image, kernel: None, initrd: None, command_line: "" };
    Computer::new(&config, boot).expect("a machine")
}

/// Records in memory.
struct Log {
    records: Vec<Record>,
    next: usize,
}

impl Log {
    /// The clock is set now and then.
    fn new() -> Self {
        let clock = |at| Input::Clock { time: VirtTime(at * 20), rate: ClockRate::default() };
        let set = (1..6).map(|i| (i * 10_000, RecordBody::Input(clock(i * 10_000))));
        let all = set.chain([(END, RecordBody::Progress)]);
        let record = |(lsn, (icount, body))| Record { lsn: Lsn(lsn), icount: Icount(icount), body };
        Self { records: (1..).zip(all).map(record).collect(), next: 0 }
    }
}

impl Records for Log {
    type Place = usize;
    type Error = Infallible;

    fn place(&self) -> usize {
        self.next
    }

    fn go_to(&mut self, place: &usize) -> Result<(), Infallible> {
        self.next = *place;
        Ok(())
    }

    fn next(&mut self) -> Result<Option<Record>, Infallible> {
        self.next += 1;
        Ok(self.records.get(self.next - 1).cloned())
    }
}

fn timelines() -> Vec<Timeline<Log>> {
    let jit = || Jit::eager(4 << 20).ok().map(|jit| Box::new(jit) as Box<dyn Engine>);
    let engines: [Engines; 2] = [Box::new(|| None), Box::new(jit)];
    engines.map(|engines| Timeline::new(machine(), Log::new(), engines, 64 << 20).expect("a timeline")).into()
}

fn pc(machine: &mut Computer) -> u64 {
    use pollux_machine::Freeze;
    machine.freeze();
    let pc = machine.inspect_harts()[0].iter().find(|(name, _)| name == "pc").map(|(_, pc)| *pc);
    machine.thaw();
    pc.expect("every hart has one")
}

/// Every instant at which a sweep has ended, and every step that changes a word, one by one.
fn reference(word: GuestAddr) -> (Vec<u64>, Vec<u64>) {
    let (mut machine, mut log) = (machine(), Log::new());
    let (mut ends, mut changes) = (Vec::new(), Vec::new());
    let mut next = log.next().expect("it is there");
    while machine.icount() < Icount(END) {
        while let Some(record) = next.take_if(|record| record.icount == machine.icount()) {
            if let RecordBody::Input(input) = &record.body {
                machine.apply(input);
            }
            next = log.next().expect("it is there");
        }
        let now = machine.icount();
        if pc(&mut machine) == SWEPT {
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
fn what_is_met_on_the_way_is_what_steps_one_by_one_come_by() {
    // At the end of what is swept, once a sweep.
    let word = GuestAddr(BASE + 0xf_0000);
    let (ends, changes) = reference(word);
    assert!(ends.len() > 20 && changes.len() > 20, "{ends:?} {changes:?}");
    for mut timeline in timelines() {
        let met = |back: bool, timeline: &mut Timeline<Log>| {
            let mut all = Vec::new();
            loop {
                let halt = match back {
                    false => timeline.go_on(Icount(u64::MAX), &mut || true),
                    true => timeline.go_back(&mut || true),
                };
                match halt.expect("it goes on") {
                    // Forwards the change is seen behind its step.
                    Halt::Met(Met { what: Stopped::Changed(_), .. }) if !back => {
                        all.push(timeline.icount().0 - 1)
                    }
                    Halt::Met(_) => all.push(timeline.icount().0),
                    halt => {
                        assert_eq!(halt, Halt::Edge);
                        return all;
                    }
                }
            }
        };
        timeline.stops().watched.insert((word, 8));
        assert_eq!(met(false, &mut timeline), changes);
        let backwards: Vec<u64> = changes.iter().rev().copied().collect();
        assert_eq!(met(true, &mut timeline), backwards);
        timeline.stops().watched.clear();
        timeline.stops().breakpoints.insert(SWEPT);
        assert_eq!(met(false, &mut timeline), ends);
        let backwards: Vec<u64> = ends.iter().rev().copied().collect();
        assert_eq!(met(true, &mut timeline), backwards);
    }
}

#[test]
fn an_instant_looks_the_same_however_one_has_come_to_it() {
    let digests = |timeline: &mut Timeline<Log>, instants: &[u64]| -> Vec<(u64, u64)> {
        let look = |at: &u64| {
            timeline.go_to(Icount(*at)).expect("it is there");
            let machine = timeline.machine();
            let mut page = [0; 4096];
            assert!(machine.inspect_memory(GuestAddr(BASE + 0x8_0000), &mut page));
            let sum = page.iter().fold(0, |sum: u64, byte| sum.rotate_left(9) ^ u64::from(*byte));
            let harts = format!("{:?}", machine.inspect_harts());
            (machine.time().0, harts.bytes().fold(sum, |sum, byte| sum.rotate_left(9) ^ u64::from(byte)))
        };
        instants.iter().map(look).collect()
    };
    let instants = [100, 9_999, 10_000, 10_001, 33_333, 59_999];
    let there = digests(&mut timelines().remove(0), &instants);
    for mut timeline in timelines() {
        // What is waited for does not show.
        timeline.stops().breakpoints.insert(SWEPT);
        timeline.stops().watched.insert((GuestAddr(BASE + 0x8_0000), 4));
        timeline.go_on(Icount(u64::MAX), &mut || true).expect("it goes on");
        let backwards: Vec<u64> = instants.iter().rev().copied().collect();
        let mut back = digests(&mut timeline, &backwards);
        back.reverse();
        assert_eq!(back, there);
    }
}

#[test]
fn what_is_met_all_the_time_is_met_last_where_one_has_come_from() {
    // The loop's own store: some twenty thousand times.
    let store = BASE + 4 * 3;
    for mut timeline in timelines() {
        timeline.go_to(Icount(END)).expect("it goes on");
        timeline.stops().breakpoints.insert(store);
        let mut last = END;
        for _ in 0..3 {
            let halt = timeline.go_back(&mut || true).expect("it goes back");
            assert_eq!(halt, Halt::Met(Met { what: Stopped::Breakpoint(store), hart: Some(0) }));
            // Three steps a page; a few more between two sweeps.
            let at = timeline.icount().0;
            assert!((1..=8).contains(&(last - at)), "{at} before {last}");
            last = at;
        }
    }
}

#[test]
fn the_edges_of_a_recording_are_told_and_a_way_can_be_broken_off() {
    for mut timeline in timelines() {
        assert_eq!(timeline.go_to(Icount(END + 5)).expect("it goes on"), Halt::Edge);
        assert_eq!(timeline.icount(), Icount(END));
        assert_eq!(timeline.go_back(&mut || true).expect("it goes back"), Halt::Edge);
        assert_eq!(timeline.icount(), timeline.begin());
        assert_eq!(timeline.go_on(Icount(500), &mut || true).expect("it goes on"), Halt::Reached);
        assert_eq!(timeline.icount(), Icount(500));
    }
}
