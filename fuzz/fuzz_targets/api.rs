//! The messages on the sockets of daemons, replicas and switches, and between daemons.
//!
//! Invariants for any bytes: no panic; a message that is accepted, and its payload, survive being sent again.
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
        let sent = wire::encode(&message.0, &message.1).expect("JSON has only UTF-8 paths");
        assert_eq!(wire::receive(&mut &sent[..]).expect("it was accepted before"), message);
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
