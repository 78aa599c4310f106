//! What is made of a greeting's messages, whatever their bytes are. For fuzzing: without a handshake, which no fuzzer gets
//! past.

use super::{Answer, Call, Card, Service, Trust};
use crate::key::PublicKey;
use crate::known::Peer;
use crate::token::Token;
use std::net::SocketAddr;

/// Takes `bytes` for each message that somebody may say who has proven `key`: the caller's word, a token's among them (with
/// that of `token`, if there is one, in place of what it says), and those of who is called. Gives the peers that it was taken for.
#[doc(hidden)]
#[must_use]
pub fn hear(trust: &Trust, key: PublicKey, token: Option<&Token>, bytes: &[u8]) -> Vec<Peer> {
    let mut taken_for = Vec::new();
    if let Ok(Call { successions, join }) = postcard::from_bytes(bytes) {
        taken_for.extend(trust.recognise(key, &successions).ok().flatten());
        if let Some(mut join) = join {
            join.secret = token.map_or(join.secret, |token| token.secret);
            taken_for.extend(trust.let_in(key, join).ok().and_then(Result::ok));
        }
    }
    if let Ok(card) = postcard::from_bytes::<Card>(bytes) {
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        taken_for.extend(trust.check_called(address, Service::Link, key, &card));
    }
    if let Ok(Answer::Refused(why)) = postcard::from_bytes(bytes) {
        let _ = why.to_string();
    }
    taken_for
}
