//! Restores a native workload from a snapshot, or at an instant of a recording.

use anyhow::{Context, Result, anyhow, ensure};
use pollux_machine::{HeapMemory, Machine, Restore, RestoreBuilder};
use pollux_native::NativeMachine;
use pollux_replica::Divergence;
use pollux_replica::replay::{Replay, ReplayProgress};
use pollux_types::Icount;
use pollux_vmm::recording::{self, RESTORE_CONTEXT, RecordingReader};
use std::io::Read;
use std::path::PathBuf;

/// Returns whether a snapshot or a recording holds a native workload. An unreadable file does not.
pub(crate) fn is_native(path: &PathBuf) -> bool {
    let mut prefix = Vec::new();
    let _ = std::fs::File::open(path)
        .and_then(|file| file.take(pollux_native::PROBE_BYTES as u64).read_to_end(&mut prefix));
    pollux_native::is_native(&recording::snapshot_prefix(path).unwrap_or(prefix))
}

fn diverged(Divergence { icount, difference }: Divergence) -> anyhow::Error {
    anyhow!("cannot replay the recording: it differs at icount {icount}: {difference}")
}

/// Returns the machine at the icount `at`, after the inputs of that instant, or at the end of the file.
pub(crate) fn machine_at(path: &PathBuf, at: Option<u64>) -> Result<NativeMachine> {
    if recording::is_snapshot(path)? {
        return recording::load_machine(path);
    }
    let mut builder = NativeMachine::builder(Box::new(HeapMemory));
    let mut log = RecordingReader::open(path, |chunk| builder.push(chunk).context(RESTORE_CONTEXT))?;
    let (mut replay, until) = (Replay::new(builder.finish().context(RESTORE_CONTEXT)?), Icount(at.unwrap_or(u64::MAX)));
    while let Some(record) = log.next_record()? {
        if record.icount > until {
            while !replay.run_towards(until, &record, &mut Vec::new()).map_err(diverged)? {}
            break;
        }
        while replay.step(&record, &mut Vec::new()).map_err(diverged)? == ReplayProgress::Running {}
    }
    let (icount, mut machine) = (replay.icount(), replay.into_machine());
    ensure!(at.is_none() || icount == until, "cannot go to icount {until}: the nearest in the recording is {icount}");
    // A run applies the queued inputs.
    machine.run(icount);
    Ok(machine)
}
