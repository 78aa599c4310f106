//! Names are labels: two hosts may bring the same one along, and a name that an operator has given is one host's.

mod common;

use common::{PATIENCE, host, invitation, listener, meet};
use pollux_trust::{Invitation, JoinError, Refusal, Service};

#[test]
fn two_hosts_of_one_name_are_told_apart_and_a_given_name_is_not_given_twice() {
    let [first, second, third] = ["debian", "debian", "debian"].map(host);
    let switch = host("debian");
    let (listener, address) = listener();
    let join = |who: &common::Host, name: Option<&str>| {
        let name = name.map(str::to_owned);
        let token = switch.trust.invite(&Invitation { name, ..invitation(address) }).expect("a token");
        meet(&switch.trust, &listener, Service::Link, || who.trust.join(&token, &[], PATIENCE)).1
    };
    join(&first, None).expect("let in");
    join(&second, None).expect("let in");
    let names = || {
        let known = switch.trust.known().expect("readable");
        known.peers().iter().map(|peer| peer.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(names(), ["debian", "debian-2"]);
    let error = join(&third, Some("debian")).expect_err("it is the first one's");
    let JoinError::Refused { why: why @ Refusal::Name { .. }, .. } = error else { panic!("{error}") };
    assert!(why.to_string().contains("pollux cluster trust forget debian"), "{why}");
    join(&third, Some("third")).expect("let in");
    assert_eq!(names(), ["debian", "debian-2", "third"]);
}
