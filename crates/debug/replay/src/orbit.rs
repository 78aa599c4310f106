//! A task in a copy of the machine (Jing and Huang, *Orbit*, OSDI 2022): the copy is told that it is one, and runs until the
//! task has ended or has taken what it may.
//!
//! Invariant: nothing leaves the copy but what the task sends through the port, and that only if it returns.
//!
//! Not here: how the copy is made, and its time limit (`pollux-host`); the guest's half (`guests/orbit`).

use crate::trial::{Disks, Ended, STEP_NS, Trial};
use alloc::vec::Vec;
use pollux_codec::orbit::{COPY, Ending, Limits, Outcome, RESULT_BYTES_MAX, Reader, Said};
use pollux_machine::{Machine, TrackChanges};
use pollux_types::ConsoleId;

/// Steps between two looks at what the task has said and taken.
const SLICE_STEPS: u64 = 50_000;

/// Runs the task of a copy whose last step has made the call on `port`.
pub fn run<D: Disks>(trial: &mut Trial<D>, port: ConsoleId, limits: Limits) -> Outcome {
    // The caller looks once, right behind its call.
    if trial.machine().console_room(port) == 0 {
        return Ending::Refused.into();
    }
    trial.turn_to(port);
    trial.say(&[COPY]);
    trial.machine().note_changes();
    let restarts = trial.machine().restarts();
    let (mut reader, mut data, mut end) = (Reader::default(), Vec::new(), None);
    loop {
        let ended = trial.pass(SLICE_STEPS * STEP_NS, limits.steps.saturating_sub(trial.steps()));
        reader.push(&trial.take_said(), |said| match said {
            _ if end.is_some() => {}
            Said::Data(more) => data.extend(more),
            Said::Returned(value) => end = Some(Ok(value)),
            Said::Crashed(status) => end = Some(Err(status)),
            Said::Open | Said::Call { .. } | Said::Cancel(_) | Said::Fetch(_) => {}
        });
        let pages = trial.machine().ram().changed_pages() + trial.written_blocks();
        return match end {
            None if ended == Ended::Halted || trial.machine().restarts() != restarts => {
                Ending::Crashed.into()
            }
            _ if pages as u64 > limits.pages || data.len() > RESULT_BYTES_MAX => Ending::Pages.into(),
            Some(Ok(value)) => Outcome { ending: Ending::Returned, value, data },
            Some(Err(value)) => Outcome { value, ..Ending::Crashed.into() },
            None if ended == Ended::Spent => Ending::Steps.into(),
            None => continue,
        };
    }
}
