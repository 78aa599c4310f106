//! Fuzzes decoding a guest's messages on the Orbit port (a virtio port for running guest functions in a forked VM), and
//! the task outcomes that the forked VM's process reports.
//!
//! Invariants: no panic; the messages do not depend on how the input is split; an outcome round-trips; the response to
//! the guest contains neither of the control bytes `COPY` and `LOST`.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::orbit::{COPY, LOST, LineReader, TaskOutcome, part_line};

fuzz_target!(|bytes: &[u8]| {
    let [unchunked, chunked] = [usize::MAX, 3].map(|size| {
        let mut reader = LineReader::default();
        let mut received = Vec::new();
        for chunk in bytes.chunks(size) {
            reader.push(chunk, |message| received.push(message));
        }
        received
    });
    assert_eq!(unchunked, chunked);
    if let Some(outcome) = TaskOutcome::decode(bytes) {
        assert_eq!(outcome.encode(), bytes);
        let response = [outcome.done_line(1), part_line(1, &outcome.data)].concat();
        assert!(!response.contains(&COPY) && !response.contains(&LOST));
    }
});
