//! Fuzzes the messages after the TLS handshake, from a peer that has authenticated with a known or an unknown key.
//!
//! Invariants for any bytes: no panic; an unknown key is admitted only with a token, in the token's role and under a
//! valid name; known peers remain known.
#![no_main]

use libfuzzer_sys::fuzz_target;
use pollux_trust::handshake::fuzz::fuzz_messages;
use pollux_trust::{Invitation, Peer, PublicKey, Role, Token, Trust};
use std::sync::{Mutex, PoisonError};

const KNOWN_KEY: PublicKey = PublicKey([1; 32]);
const UNKNOWN_KEY: PublicKey = PublicKey([2; 32]);

/// A trust directory and an unused token from it. Both are recreated after the token was used.
static HOST: Mutex<Option<(Trust, Token)>> = Mutex::new(None);

fn host() -> (Trust, Token) {
    let directory = pollux_fuzz::temp_dir("handshake");
    let _ = std::fs::remove_dir_all(&directory);
    let trust = Trust::at(directory);
    let known_peer =
        Peer { name: "friend".into(), roles: vec![Role::Host], key: KNOWN_KEY, addresses: vec!["127.0.0.1:1".into()] };
    trust.update_known(|known| known.add(known_peer)).unwrap();
    let issuer_role = Role::Host;
    let joiner = Role::Operator;
    let addresses = vec!["127.0.0.1:2".into()];
    let invitation = Invitation {
        name: None,
        joiner_role: joiner,
        issuer_role: issuer_role,
        addresses,
        validity: Invitation::DEFAULT_VALIDITY,
    };
    let token = trust.invite(&invitation).unwrap();
    (trust, token)
}

fuzz_target!(|bytes: &[u8]| {
    let mut state = HOST.lock().unwrap_or_else(PoisonError::into_inner);
    let (trust, token) = state.get_or_insert_with(host);
    assert_eq!(fuzz_messages(trust, UNKNOWN_KEY, None, bytes), []);
    for peer in fuzz_messages(trust, KNOWN_KEY, None, bytes) {
        assert_eq!((&*peer.name, peer.key), ("friend", KNOWN_KEY));
    }
    let joined = fuzz_messages(trust, UNKNOWN_KEY, Some(token), bytes);
    let known = trust.known_peers().expect("read the known peers");
    assert_eq!(known.by_name("friend").map(|known_peer| known_peer.key), Some(KNOWN_KEY));
    assert_eq!(known.peers().len(), if joined.is_empty() { 1 } else { 2 });
    for peer in &joined {
        assert_eq!((peer.key, &peer.roles[..]), (UNKNOWN_KEY, &[Role::Operator][..]));
    }
    if !joined.is_empty() {
        *state = None;
    }
});
