//! Fuzzes decoding what a guest's exec agent sends: its responses, and those of a file transfer inside them.
//!
//! Invariants: no panic; an accepted message round-trips; a log record's size does not exceed its estimate, by which
//! the replica acknowledges output.
#![no_main]

use pollux_fuzz::Choices;
use pollux_libos::exec_agent::{AgentResponse, MessageDecoder, encode_message};
use pollux_libos::file_transfer::FileResponse;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// Appends `bytes`, and returns the messages that are then complete.
fn decode<T: Serialize + DeserializeOwned + PartialEq + Debug>(decoder: &mut MessageDecoder, bytes: &[u8]) -> Vec<T> {
    decoder.push(bytes);
    let mut messages = Vec::new();
    while let Some(message) = decoder.next_message::<T>() {
        let mut second = MessageDecoder::default();
        second.push(&encode_message(message.0, &message.1));
        assert_eq!(second.next_message().as_ref(), Some(&message));
        messages.push(message.1);
    }
    messages
}

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut choices = Choices(bytes);
    let mut responses = MessageDecoder::default();
    let mut transfer = MessageDecoder::default();
    while !choices.is_empty() {
        // A random prefix would nearly always be too long.
        if !choices.one_in(4) {
            let length = u32::from(choices.0.first().copied().unwrap_or(0));
            responses.push(&length.to_le_bytes());
        }
        for response in decode(&mut responses, choices.bytes()) {
            match response {
                AgentResponse::Output { bytes, .. } => drop(decode::<FileResponse>(&mut transfer, &bytes)),
                AgentResponse::Log(records) => {
                    for record in records {
                        assert!(encode_message(0, &record).len() <= record.encoded_bytes());
                        assert!(record.end() >= record.header.offset);
                    }
                }
                _ => {}
            }
        }
    }
});
