//! How hosts get to know each other, and what is said when they do not: expired, used, of another cluster, another key.

mod common;

use common::{PATIENCE, connected, host, invitation, join, listener, meet};
use pollux_trust::{
    AcceptError, Accepted, ConnectError, Invitation, JoinError, Refusal, Role, Service, Token,
};
use std::time::Duration;

#[test]
fn a_token_lets_one_host_in_once_and_from_then_on_an_address_is_enough() {
    let [a, b, c] = ["a", "b", "c"].map(host);
    let (listener, address) = listener();
    let token = b.trust.invite(&invitation(address)).expect("a token");
    let token: Token = token.to_string().parse().expect("as a person copies it");
    let try_it = |who: &common::Host| {
        let (accepted, joined) =
            meet(&b.trust, &listener, Service::Link, || who.trust.join(&token, &[], PATIENCE));
        (accepted.map(drop), joined)
    };
    let (_, peer) = try_it(&a);
    assert_eq!(peer.expect("let in").name, "b");
    assert_eq!(b.trust.known().expect("readable").peers()[0].name, "a");
    let (_, again) = try_it(&a);
    again.expect("the same host may show it again: its answer may have been lost");
    let (said, refused) = try_it(&c);
    assert!(matches!(refused, Err(JoinError::Refused { why: Refusal::Used, .. })), "{refused:?}");
    assert!(matches!(said, Err(AcceptError::Token(Refusal::Used))), "{said:?}");
    let [near, far] = connected(&a.trust, &b.trust, &listener).expect("known to each other");
    assert_eq!((near.peer().name.as_str(), far.peer().name.as_str()), ("b", "a"));
    assert_eq!(near.binding(), far.binding(), "one session");
    let [other, _] = connected(&a.trust, &b.trust, &listener).expect("known to each other");
    assert_ne!(near.binding(), other.binding(), "and no other");
}

#[test]
fn who_was_forgotten_does_not_come_back_with_the_token_that_has_let_it_in() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    for has_new_key in [false, true] {
        let token = b.trust.invite(&invitation(address)).expect("a token");
        let show = || meet(&b.trust, &listener, Service::Link, || a.trust.join(&token, &[], PATIENCE)).1;
        show().expect("let in");
        if has_new_key {
            a.trust.rotate().expect("a new key");
            connected(&a.trust, &b.trust, &listener).expect("b follows it");
        }
        b.trust.forget("a").expect("readable").expect("known");
        let again = show();
        let is_refused = matches!(again, Err(JoinError::Refused { why: Refusal::Expired { .. }, .. }));
        assert!(is_refused, "a new key: {has_new_key}: {again:?}");
        assert!(b.trust.known().expect("readable").peers().is_empty());
    }
}

#[test]
fn who_shows_a_token_that_it_has_made_up_does_not_hear_which_cluster_this_is() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    b.trust.set_cluster(Some("north")).expect("a name");
    a.trust.set_cluster(Some("south")).expect("a name");
    let mut token = b.trust.invite(&invitation(address)).expect("a token");
    token.cluster = None;
    let show = || meet(&b.trust, &listener, Service::Link, || a.trust.join(&token, &[], PATIENCE)).1;
    assert!(show().expect_err("another cluster's").to_string().contains("north"), "a good one");
    std::fs::remove_file(b.trust.folder().join("tokens")).expect("there");
    let error = show().expect_err("made up").to_string();
    assert!(error.contains("no such token") && !error.contains("north"), "{error}");
}

#[test]
fn a_token_that_lets_nobody_in_says_why() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    let refused = |token: &Token| {
        let (_, joined) = meet(&b.trust, &listener, Service::Link, || a.trust.join(token, &[], PATIENCE));
        joined.expect_err("refused").to_string()
    };
    let old = Invitation { valid: Duration::ZERO, ..invitation(address) };
    assert!(refused(&b.trust.invite(&old).expect("a token")).contains("expired"));
    let good = b.trust.invite(&invitation(address)).expect("a token");
    std::fs::remove_file(b.trust.folder().join("tokens")).expect("there");
    assert!(refused(&good).contains("no such token"));
    // Of a cluster that this host does not belong to: nobody has to be asked for that.
    b.trust.set_cluster(Some("north")).expect("a name");
    a.trust.set_cluster(Some("south")).expect("a name");
    let other = b.trust.invite(&invitation(address)).expect("a token");
    let error = a.trust.join(&other, &[], PATIENCE).expect_err("of another cluster").to_string();
    assert!(error.contains("north") && error.contains("south"), "{error}");
    a.trust.set_cluster(None).expect("left");
    let (_, joined) = meet(&b.trust, &listener, Service::Link, || a.trust.join(&other, &[], PATIENCE));
    joined.expect("it belongs to none");
    assert_eq!(a.trust.cluster().expect("readable").as_deref(), Some("north"), "now it does");
    drop(listener);
    let error = a.trust.join(&good, &[], PATIENCE).expect_err("nobody is there").to_string();
    assert!(error.contains(&address.to_string()), "each address that was tried is named: {error}");
}

#[test]
fn another_key_at_a_known_address_is_named_with_the_command_that_forgets_the_old_one() {
    let [a, b, new] = ["a", "b", "b"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    let connect = || a.trust.connect(address, Service::Link, PATIENCE);
    let (_, error) = meet(&new.trust, &listener, Service::Link, connect);
    let error = error.expect_err("not b any more");
    let [old_key, new_key] = [&b, &new].map(|host| host.trust.key().expect("there").to_string());
    assert!(matches!(error, ConnectError::KeyChanged { .. }), "{error}");
    let text = error.to_string();
    assert!(
        [old_key, new_key, "pollux cluster trust forget b".into()].iter().all(|part| text.contains(part)),
        "{text}"
    );
    // A token of the new one does not silently take the old one's name, and stays good until that is cleared up.
    let token = new.trust.invite(&invitation(address)).expect("a token");
    let error = a.trust.join(&token, &[], PATIENCE).expect_err("the name is another key's");
    assert!(error.to_string().contains("pollux cluster trust forget b"), "{error}");
    a.trust.forget("b").expect("readable").expect("known");
    let (_, joined) = meet(&new.trust, &listener, Service::Link, || a.trust.join(&token, &[], PATIENCE));
    joined.expect("forgotten");
    connected(&a.trust, &new.trust, &listener).expect("known to each other");
}

#[test]
fn a_key_is_changed_and_a_host_removed_while_streams_stand() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    let [near, far] = connected(&a.trust, &b.trust, &listener).expect("known to each other");
    let says = |text: &[u8]| {
        assert_eq!(near.offer(text).expect("open"), text.len());
        let mut heard = vec![0; text.len()];
        std::io::Read::read_exact(&mut &far, &mut heard).expect("open");
        assert_eq!(heard, text);
    };
    says(b"before");
    for host in [&a, &b, &a] {
        host.trust.rotate().expect("a new key");
    }
    says(b"after");
    let [again, _] = connected(&a.trust, &b.trust, &listener).expect("each follows the other's keys");
    assert_eq!(again.peer().key, b.trust.key().expect("there"));
    b.trust.forget("a").expect("readable").expect("known");
    says(b"what stands is not cut");
    let (said, error) =
        meet(&b.trust, &listener, Service::Link, || a.trust.connect(address, Service::Link, PATIENCE));
    assert!(matches!(said, Err(AcceptError::Unknown(_))), "{said:?}");
    assert!(matches!(error, Err(ConnectError::NotLetIn { .. })), "{error:?}");
}

#[test]
fn what_a_key_may_do_is_decided_by_what_it_is() {
    let [switch, host_, operator, witness] = ["switch", "host", "operator", "witness"].map(host);
    let (listener, address) = listener();
    let let_in = |(own, joiner), caller: &common::Host, called: &common::Host| {
        let token = called.trust.invite(&common::invitation_as(own, joiner, address)).expect("a token");
        let join = || caller.trust.join(&token, &[], PATIENCE);
        meet(&called.trust, &listener, Service::Claims, join).1.expect("let in");
    };
    for (own, joiner, service, caller, called) in [
        (Role::Switch, Role::Host, Service::Port, &host_, &switch),
        (Role::Witness, Role::Operator, Service::Claims, &operator, &witness),
    ] {
        let_in((own, joiner), caller, called);
        let connect = || caller.trust.connect(address, service, PATIENCE);
        let (accepted, _) = meet(&called.trust, &listener, service, connect);
        assert!(matches!(accepted, Ok(Accepted::Stream(_))), "{accepted:?}");
    }
    let_in((Role::Host, Role::Operator), &operator, &host_);
    // A switch takes no logs, and an operator sends none, and asks no host's daemon for a VM's files.
    let connect = || host_.trust.connect(address, Service::Link, PATIENCE);
    let (_, error) = meet(&switch.trust, &listener, Service::Link, connect);
    assert!(matches!(error, Err(ConnectError::Role { .. })), "{error:?}");
    for service in [Service::Link, Service::Orders] {
        let connect = || operator.trust.connect(address, service, PATIENCE);
        let (said, error) = meet(&host_.trust, &listener, service, connect);
        let said = said.expect_err("no host").to_string();
        assert!(said.contains("operator is known as operator"), "{said}");
        assert!(matches!(error, Err(ConnectError::NotLetIn { .. })), "it hears nothing of that: {error:?}");
    }
}
