//! Fuzzes decoding the messages on the sockets of replicas and switches and between daemons, and what a client of the
//! HTTP API reads: responses and context files. Also a replica's launch file and exit record.
//!
//! Invariants for any bytes: no panic; an accepted message and its payload round-trip.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_api::{
    ExecEvent, ExitRecord, FilePart, InspectSnapshotInfo, Launch, LogEvent, Remote, ReplicaStatus, Request, Spec,
    StreamRequest, wire,
};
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
    for spec in messages::<Spec>(bytes) {
        drop(spec.validate_managed());
    }
    messages::<Request>(bytes);
    messages::<ExecEvent>(bytes);
    messages::<LogEvent>(bytes);
    messages::<FilePart>(bytes);
    drop(wire::receive_response::<ReplicaStatus>(&mut &*bytes));
    drop(wire::receive_response::<InspectSnapshotInfo>(&mut &*bytes));
    messages::<StreamRequest>(bytes);
    for mut launch in messages::<Launch>(bytes) {
        launch.spec.resolve_paths("/workload".as_ref());
        drop(launch.spec.validate());
    }
    messages::<ExitRecord>(bytes);
    pollux_api::fuzz_response(bytes);
    assert!(pollux_api::shared_port::parse_header(bytes).is_none_or(|name| !name.contains(['/', '.'])));
    let _ = Remote::from_toml(&String::from_utf8_lossy(bytes)).map(|remote| remote.validate());
});
