//! Fuzzes decoding the messages on the sockets of daemons, replicas and switches, and between daemons.
//!
//! Invariants for any bytes: no panic; an accepted message and its payload round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_api::{Request, Response, StreamRequest, wire};
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::fmt::Debug;

/// Reads messages until the first error.
fn messages<T: Serialize + DeserializeOwned + PartialEq + Debug>(mut bytes: &[u8]) -> Vec<T> {
    let messages = std::iter::from_fn(|| wire::receive::<T>(&mut bytes).ok());
    let round_trip = |message: (T, Vec<u8>)| {
        let sent = wire::encode(&message.0, &message.1).expect("encode a message that was decoded from JSON");
        assert_eq!(wire::receive(&mut &sent[..]).expect("decode the re-encoded message"), message);
        message.0
    };
    messages.map(round_trip).collect()
}

fuzz_target!(|bytes: &[u8]| {
    for request in messages::<Request>(bytes) {
        if let Request::Create { spec } = request {
            let _ = spec.validate_managed();
        }
    }
    messages::<Response>(bytes);
    messages::<StreamRequest>(bytes);
});
