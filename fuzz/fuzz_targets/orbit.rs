//! What a guest says through the port for Orbit's tasks, and what a copy's process says of its task.
//!
//! Held true: no panic; the same is heard in any pieces; an outcome that is taken is what was sent, and what the guest is told
//! of it has neither of the two bytes that mean something by themselves.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_codec::orbit::{COPY, LOST, Outcome, Reader, part};

fuzz_target!(|bytes: &[u8]| {
    let [whole, pieces] = [usize::MAX, 3].map(|size| {
        let (mut reader, mut heard) = (Reader::default(), Vec::new());
        bytes.chunks(size).for_each(|piece| reader.push(piece, |said| heard.push(said)));
        heard
    });
    assert_eq!(whole, pieces);
    if let Some(outcome) = Outcome::decode(bytes) {
        assert_eq!(outcome.encode(), bytes);
        let told = [outcome.line(1), part(1, &outcome.data)].concat();
        assert!(!told.contains(&COPY) && !told.contains(&LOST));
    }
});
