//! Shows that the guest notices the loss of each part of the saved state, so that the other tests cover them all.

use super::harness::{Guest, TIMEOUT, copy};
use super::pitfalls::add_uptime;
use crate::KvmMachine;
use crate::board::{Board, BoardState};
use crate::hardware::{Chipset, Hardware, VcpuState};
use crate::state::State;
use std::mem::swap;
use std::time::{Duration, Instant};

/// Replaces a part of the first state by that of the second.
type Omit = Box<dyn Fn(&mut State, &mut State)>;

fn hardware(state: &mut State) -> &mut Hardware {
    state.hardware.as_mut().unwrap()
}

fn state_of(machine: &KvmMachine) -> State {
    State::decode(&mut &machine.encode_state().concat()[..], machine.config.vcpus).unwrap()
}

fn omissions(saved: &mut State, fresh: &mut State) -> Vec<(String, Omit)> {
    let mut all: Vec<(String, Omit)> = Vec::new();
    macro_rules! each_field {
        ($type:ident { $($field:ident),* }, $select:expr) => {
            let select: fn(&mut State) -> &mut $type = $select;
            // A new field fails to compile until it is listed.
            let $type { $($field: _),* } = select(saved);
            $(all.push((
                stringify!($field).into(),
                Box::new(move |a, b| swap(&mut select(a).$field, &mut select(b).$field)),
            ));)*
        };
    }
    each_field!(
        VcpuState { mp_state, regs, sregs, xsave, xcrs, debug_regs, lapic, events, msrs, tsc, tsc_deadline },
        |state| &mut hardware(state).vcpus[1]
    );
    each_field!(Chipset { irqchips, pit, kvmclock_ns }, |state| &mut hardware(state).chipset);
    each_field!(BoardState { registers, serial, has_serial_edge, slots }, |state| &mut state.board);
    for chip in 0..3 {
        let omit: Omit = Box::new(move |a, b| hardware(a).chipset.irqchips[chip] = hardware(b).chipset.irqchips[chip]);
        all.push((format!("irqchip {chip}"), omit));
    }
    for (index, &msr) in hardware(fresh).vcpus[1].msrs.iter().enumerate() {
        if hardware(saved).vcpus[1].msrs[index] != msr {
            all.push((format!("MSR {:#x}", msr.0), Box::new(move |a, _| hardware(a).vcpus[1].msrs[index] = msr)));
        }
    }
    all
}

pub(super) fn every_part_of_the_state_is_needed() {
    let mut guest = Guest::start("idle");
    add_uptime(&mut guest);
    guest.suspend_asleep();
    guest.send("~");
    // Otherwise the first vCPU's TSC would replace the second one's.
    guest.machine.hardware.as_mut().unwrap().vcpus[0].tsc = 0;
    let mut fresh = copy(&mut guest.machine);
    fresh.hardware = Some(fresh.create_vm().unwrap().suspend(&fresh.model).unwrap());
    *fresh.shared.board() = Board::new(&fresh.config, fresh.ram.clone());
    let omissions = omissions(&mut state_of(&guest.machine), &mut state_of(&fresh));
    let mut survives = |name: &str, omit: Omit, timeout| {
        let mut state = state_of(&guest.machine);
        let mut machine = copy(&mut guest.machine);
        omit(&mut state, &mut state_of(&fresh));
        machine.config.reboot = crate::Reboot::NEVER;
        machine.set_state(state).unwrap();
        let mut guest = Guest::new(machine, Vec::new());
        let has_advanced = guest.next_round();
        let survives = guest.try_run_until(timeout, |guest| has_advanced(guest) && guest.console == "~");
        println!("  without {name}: {:?}, {:?}, {:?}", guest.exit, guest.console, guest.machine.failure());
        survives
    };
    let start = Instant::now();
    assert!(survives("nothing", Box::new(|_, _| ()), TIMEOUT));
    // Some omissions only make the guest hang.
    let timeout = 3 * start.elapsed() + Duration::from_millis(200);
    for (name, omit) in omissions {
        assert!(!survives(&name, omit, timeout), "the guest runs without {name}");
    }
}
