//! Fuzzes parsing text that a user pastes or edits: tokens, public keys and the file of known peers.
//!
//! Invariants for any text: no panic; accepted values round-trip; each name and each key identifies one peer. A token
//! is also tried with a repaired checksum, to reach the parser behind it.
#![no_main]

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use libfuzzer_sys::fuzz_target;
use pollux_trust::{KnownPeers, PublicKey, Token};
use sha2::{Digest, Sha256};

fn token(text: &str) {
    let _ = Token::looks_like_token(text);
    if let Ok(token) = text.parse::<Token>() {
        assert_eq!(token.to_string().parse(), Ok(token));
    }
}

fn is_known_peers(seed: &[u8]) -> bool {
    String::from_utf8_lossy(seed).parse::<KnownPeers>().is_ok()
}

fuzz_target!(init: pollux_fuzz::check_seeds("trust", is_known_peers), |bytes: &[u8]| {
    let sum = Sha256::digest(bytes);
    token(&format!("pollux1-{}", URL_SAFE_NO_PAD.encode([bytes, &sum[..4]].concat())));
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    token(text);
    if let Ok(key) = text.parse::<PublicKey>() {
        assert_eq!(key.to_string(), text);
    }
    let Ok(known) = text.parse::<KnownPeers>() else { return };
    assert_eq!(known.to_string().parse().as_ref(), Ok(&known));
    for peer in known.peers() {
        assert_eq!(known.by_key(&peer.key).map(|found| &found.name), Some(&peer.name));
        assert_eq!(known.by_name(&peer.name).map(|found| found.key), Some(peer.key));
        assert_eq!(known.unique_name(&peer.name, &peer.key), peer.name);
        assert!(known.by_name(&known.unique_name(&peer.name, &PublicKey([0; 32]))).is_none_or(|p| p.key.0 == [0; 32]));
    }
});
