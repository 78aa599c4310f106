//! Peer names: self-chosen names may collide, but assigned names must be unique.

mod common;

use common::{TIMEOUT, accept_during, host, invitation, listener};
use pollux_trust::{Invitation, JoinError, Service, TokenRejection};
use pollux_types::Hint;

#[test]
fn chosen_names_get_suffix_and_assigned_names_conflict() {
    let [first, second, third] = ["debian", "debian", "debian"].map(host);
    let server = host("debian");
    let (listener, address) = listener();
    let join = |joining: &common::Host, name: Option<&str>| {
        let name = name.map(str::to_owned);
        let token = server.trust.invite(&Invitation { name, ..invitation(address) }).expect("issue a token");
        accept_during(&server.trust, &listener, Service::Replication, || joining.trust.join(&token, &[], TIMEOUT)).1
    };
    join(&first, None).expect("join the first host");
    join(&second, None).expect("join the second host");
    let names = || {
        let known = server.trust.known_peers().expect("read the peers");
        known.peers().iter().map(|peer| peer.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(), ["debian", "debian-2"]);
    let error = join(&third, Some("debian")).expect_err("the name is taken");
    let JoinError::Refused { reason: reason @ TokenRejection::NameTaken { .. }, .. } = error else { panic!("{error}") };
    assert!(reason.to_line().contains("pollux cluster trust forget debian"), "{reason}");
    join(&third, Some("third")).expect("join with an assigned name");
    assert_eq!(names(), ["debian", "debian-2", "third"]);
}
