//! Compares the interface between a replica and a runner with `tests/golden/vVERSION/`.
//!
//! Runners outlive the build that made them. After a release, a line of these files may change only with a new
//! [`INTERFACE_VERSION`]. `POLLUX_BLESS=1` writes the files.

use crate::ControlEvent;
use crate::runner::INTERFACE_VERSION;
use crate::snapshot::SnapshotMetadata;
use pollux_runner_interface::ipc::{GuestRequest, GuestResponse, RunnerStop};
use pollux_runner_interface::mailbox::{self, OriginalState, StopCause, WideWord, Word, WorkerState};
use pollux_runner_interface::memory_file as file;
use pollux_runner_interface::memory_usage::MemoryEvent;
use pollux_runner_interface::preemption::{PageHashes, PreemptionEvent};
use pollux_runner_interface::write_log::{self, WriteKind};
use pollux_types::{ConsoleId, DiskOp, DiskStatus, Input, Output};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;
use std::path::Path;

fn check(name: &str, lines: &[String]) {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/golden/v{INTERFACE_VERSION}"));
    if std::env::var_os("POLLUX_BLESS").is_some() {
        std::fs::create_dir_all(&directory).expect("create the directory");
        std::fs::write(directory.join(name), lines.join("\n") + "\n").expect("write the golden file");
    }
    let golden = std::fs::read_to_string(directory.join(name)).expect("read the golden file");
    let hint = "older runners cannot follow this change; see docs/internals/native.md, \"The runner\"";
    for (golden, line) in golden.lines().zip(lines) {
        assert_eq!(golden, line, "{hint}");
    }
    assert_eq!(golden.lines().count(), lines.len(), "{hint}");
}

/// Returns the encoding and the meaning of each value that starts with one of `tags` and continues with ones. In such a
/// value every option is present and every list has an element, so it shows all fields, and new variants need no code here.
fn samples<T: Serialize + DeserializeOwned + Debug>(tags: std::ops::Range<u8>) -> Vec<String> {
    let sample = |tag| {
        let bytes = [&[tag][..], &[1; 1024]].concat();
        let (value, rest) = postcard::take_from_bytes::<T>(&bytes).ok()?;
        let encoded = &bytes[..bytes.len() - rest.len()];
        assert_eq!(postcard::to_allocvec(&value).expect("encode the value"), encoded);
        let name = std::any::type_name::<T>().rsplit(':').next()?;
        Some(format!("{name} {} {value:?}", String::from_iter(encoded.iter().map(|byte| format!("{byte:02x}")))))
    };
    tags.filter_map(sample).collect()
}

#[test]
fn messages_match_their_reference_file() {
    let lines = [
        samples::<GuestRequest>(0..128),
        samples::<GuestResponse>(0..128),
        samples::<RunnerStop>(0..128),
        samples::<ControlEvent>(0..128),
        samples::<PreemptionEvent>(0..128),
        samples::<MemoryEvent>(0..128),
        samples::<crate::CpuModel>(0..128),
        samples::<Input>(0..128),
        samples::<Output>(0..128),
        samples::<ConsoleId>(0..128),
        samples::<DiskOp>(0..128),
        samples::<DiskStatus>(0..128),
        samples::<crate::changes::Header>(1..2),
        samples::<PageHashes>(1..2),
        samples::<SnapshotMetadata>(1..2),
    ];
    check("messages.txt", &lines.concat());
}

#[test]
fn layout_matches_its_reference_file() {
    macro_rules! numbers {
        ($($name:expr),*) => { vec![$(format!("{} {:#x}", stringify!($name), $name as u64)),*] };
    }
    let lines = [
        numbers![file::RUNNER_ADDRESS, file::HEAP_ADDRESS, file::ROOT_ADDRESS],
        numbers![file::OBJECTS, file::HEAP, file::HEAP_BYTES, file::MAILBOX, file::END],
        numbers![file::WRITE_LOG, write_log::FIRST_ENTRY, write_log::MAX_ENTRIES],
        numbers![write_log::FIRST_HOT, write_log::MAX_HOT_EXTENTS],
        numbers![WriteKind::Opened, WriteKind::Written, WriteKind::Cleared],
        numbers![file::PRESERVED, file::PRESERVED_FLAGS, file::CHUNK],
        numbers![mailbox::MAX_WORKERS, mailbox::MAX_MESSAGE_BYTES, mailbox::MESSAGE_OFFSET, mailbox::WORKER_STATES],
        numbers![mailbox::STATE_OFFSET, mailbox::QUEUES_OFFSET, mailbox::QUEUE_BYTES],
        numbers![Word::InputsEnd, Word::Close, Word::ReportsEnd, Word::PolledNs],
        numbers![
            Word::Requests,
            Word::Responses,
            Word::Length,
            Word::HostWaits,
            Word::Stop,
            Word::Holder,
            Word::Workers,
            Word::Snapshot
        ],
        numbers![Word::Attention, Word::Interrupts, Word::LockOwner, WideWord::ClockOrigin, WorkerState::Interrupted],
        numbers![StopCause::Input, StopCause::Timeout, WorkerState::HoldsToken, WorkerState::Arrived],
        numbers![Word::Original, WideWord::WantedStart, OriginalState::Wanted, OriginalState::CopiedAll],
        vec![format!("consoles {:?}", [pollux_libos::exec_agent::AGENT_CONSOLE, pollux_libos::ORBIT_CONSOLE])],
    ];
    check("layout.txt", &lines.concat());
}
