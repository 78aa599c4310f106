//! Challenge-response authentication between a primary and a backup. The shared secret is in the primary's claim (its
//! election record in the store), so only hosts with access to the same store can read it.
//!
//! Invariant: a proof is valid for one connection (it covers a nonce from each side), one direction (it covers the
//! proving side), and one workload, generation, store and primary (it covers the entire first handshake message). The
//! secret is never sent. Over TLS a proof is also bound to the session ([`bind_secret`]), so it cannot be relayed.
//!
//! `pollux_trust` provides encryption and host authorization. On a plain-text link, this module does not protect
//! against an on-path attacker.

use pollux_arbiter::Secret;
use pollux_codec::message::{Greet, WireMessage};
use ring::hmac;

/// Domain separation prefix for proofs.
const PROOF_DOMAIN: &[u8] = b"pollux pairing 1";

/// Domain separation prefix for binding a secret to a session.
const BINDING_DOMAIN: &[u8] = b"pollux pairing session 1";

/// The side that produces a proof.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Side {
    /// The side that listens.
    Backup = 0,
    /// The side that connects.
    Primary = 1,
}

/// Derives a per-session secret from the channel binding. Returns `secret` unchanged for a plain-text
/// connection, whose binding is all zeros.
#[must_use]
pub(crate) fn bind_secret(secret: &Secret, binding: &[u8; 32]) -> Secret {
    if *binding == [0; 32] {
        return *secret;
    }
    Secret(sign(secret, &[BINDING_DOMAIN, binding].concat()))
}

/// Computes the proof that `side` knows `secret`.
#[must_use]
pub(crate) fn prove(secret: &Secret, side: Side, greet: &Greet, nonce: &[u8; 32]) -> [u8; 32] {
    sign(secret, &proven_message(side, greet, nonce))
}

/// Verifies `proof` in constant time.
#[must_use]
pub(crate) fn verify_proof(secret: &Secret, side: Side, greet: &Greet, nonce: &[u8; 32], proof: &[u8; 32]) -> bool {
    hmac::verify(&key(secret), &proven_message(side, greet, nonce), proof).is_ok()
}

fn proven_message(side: Side, greet: &Greet, nonce: &[u8; 32]) -> Vec<u8> {
    [PROOF_DOMAIN, &[side as u8], &WireMessage::Greet(greet.clone()).encode(), nonce].concat()
}

fn sign(secret: &Secret, message: &[u8]) -> [u8; 32] {
    hmac::sign(&key(secret), message).as_ref().try_into().expect("a tag of HMAC-SHA256 has 32 bytes")
}

fn key(secret: &Secret) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, &secret.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::Generation;

    #[test]
    fn proof_is_bound_to_secret_side_claim_and_nonce() {
        let greet =
            Greet { vm: "vm".into(), generation: Generation(2), arbiter: [3; 16], holder: "a".into(), nonce: [4; 32] };
        let secret = Secret([5; 32]);
        let nonce = [6; 32];
        let proof = prove(&secret, Side::Primary, &greet, &nonce);
        assert!(verify_proof(&secret, Side::Primary, &greet, &nonce, &proof));
        assert!(!verify_proof(&Secret([0; 32]), Side::Primary, &greet, &nonce, &proof));
        assert!(!verify_proof(&secret, Side::Backup, &greet, &nonce, &proof), "a reflected proof must be rejected");
        assert!(!verify_proof(&secret, Side::Primary, &greet, &[7; 32], &proof), "a replayed proof must be rejected");
        for other in [
            Greet { vm: "other".into(), ..greet.clone() },
            Greet { generation: Generation(3), ..greet.clone() },
            Greet { arbiter: [0; 16], ..greet.clone() },
            Greet { holder: "b".into(), ..greet.clone() },
            Greet { nonce: [0; 32], ..greet.clone() },
        ] {
            assert!(!verify_proof(&secret, Side::Primary, &other, &nonce, &proof), "{other:?}");
        }
    }

    #[test]
    fn bound_secret_differs_per_session() {
        let secret = Secret([5; 32]);
        assert_eq!(bind_secret(&secret, &[0; 32]), secret, "a plain-text link must use the secret unchanged");
        let [first, second] = [[1; 32], [2; 32]].map(|binding| bind_secret(&secret, &binding));
        assert_eq!(first.0[..4], [0x4d, 0x98, 0xbf, 0x40], "Python's `hmac` computes this");
        assert!(first != second && first != secret && second != secret);
        assert_ne!(first, bind_secret(&Secret([6; 32]), &[1; 32]));
    }
}
