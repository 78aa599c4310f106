//! Joining with tokens, and the errors for expired, used or foreign tokens and changed keys.

mod common;

use common::{TIMEOUT, accept_during, connect_pair, host, invitation, join, listener};
use pollux_trust::{AcceptError, Accepted, ConnectError, Invitation, JoinError, Role, Service, Token, TokenRejection};
use pollux_types::Hint;
use std::time::Duration;

#[test]
fn token_admits_one_host() {
    let [a, b, c] = ["a", "b", "c"].map(host);
    let (listener, address) = listener();
    let token = b.trust.invite(&invitation(address)).expect("issue a token");
    let token: Token = token.to_string().parse().expect("parse the token");
    let try_join = |joiner_host: &common::Host| {
        let (accepted, joined) =
            accept_during(&b.trust, &listener, Service::Replication, || joiner_host.trust.join(&token, &[], TIMEOUT));
        (accepted.map(drop), joined)
    };
    let (_, peer) = try_join(&a);
    assert_eq!(peer.expect("join with the token").name, "b");
    assert_eq!(b.trust.known_peers().expect("read the peers").peers()[0].name, "a");
    let (_, retry) = try_join(&a);
    retry.expect("the same host may retry");
    let (result, refused) = try_join(&c);
    assert!(matches!(refused, Err(JoinError::Refused { reason: TokenRejection::Used, .. })), "{refused:?}");
    assert!(matches!(result, Err(AcceptError::Token(TokenRejection::Used))), "{result:?}");
    let [client_end, server_end] = connect_pair(&a.trust, &b.trust, &listener).expect("connect the hosts");
    assert_eq!((client_end.peer().name.as_str(), server_end.peer().name.as_str()), ("b", "a"));
    assert_eq!(client_end.binding(), server_end.binding(), "both ends share the binding");
    let [other, _] = connect_pair(&a.trust, &b.trust, &listener).expect("open a second connection");
    assert_ne!(client_end.binding(), other.binding(), "each session has its own binding");
}

#[test]
fn removed_peer_cannot_reuse_token() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    for has_new_key in [false, true] {
        let token = b.trust.invite(&invitation(address)).expect("issue a token");
        let try_join =
            || accept_during(&b.trust, &listener, Service::Replication, || a.trust.join(&token, &[], TIMEOUT)).1;
        try_join().expect("join with the token");
        if has_new_key {
            a.trust.rotate().expect("rotate the key");
            connect_pair(&a.trust, &b.trust, &listener).expect("connect with the new key");
        }
        b.trust.forget("a").expect("remove the peer").expect("the peer was known");
        let retry = try_join();
        let is_refused = matches!(retry, Err(JoinError::Refused { reason: TokenRejection::Expired { .. }, .. }));
        assert!(is_refused, "rotated: {has_new_key}: {retry:?}");
        assert!(b.trust.known_peers().expect("read the peers").peers().is_empty());
    }
}

#[test]
fn unknown_token_does_not_reveal_cluster() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    b.trust.set_cluster(Some("north")).expect("set the cluster");
    a.trust.set_cluster(Some("south")).expect("set the cluster");
    let mut token = b.trust.invite(&invitation(address)).expect("issue a token");
    token.cluster = None;
    let try_join = || accept_during(&b.trust, &listener, Service::Replication, || a.trust.join(&token, &[], TIMEOUT)).1;
    assert!(
        try_join().expect_err("the clusters differ").to_string().contains("north"),
        "a valid token reveals the cluster"
    );
    std::fs::remove_file(b.trust.directory().join("tokens")).expect("remove the tokens file");
    let error = try_join().expect_err("the token is unknown").to_string();
    assert!(error.contains("unknown join token") && !error.contains("north"), "{error}");
}

#[test]
fn rejected_token_reports_reason() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    let join_error = |token: &Token| {
        let (_, joined) =
            accept_during(&b.trust, &listener, Service::Replication, || a.trust.join(token, &[], TIMEOUT));
        joined.expect_err("the token is rejected").to_string()
    };
    let expired_invitation = Invitation { validity: Duration::ZERO, ..invitation(address) };
    assert!(join_error(&b.trust.invite(&expired_invitation).expect("issue a token")).contains("expired"));
    let valid_token = b.trust.invite(&invitation(address)).expect("issue a token");
    std::fs::remove_file(b.trust.directory().join("tokens")).expect("remove the tokens file");
    assert!(join_error(&valid_token).contains("unknown join token"));
    // The client detects a cluster mismatch without connecting.
    b.trust.set_cluster(Some("north")).expect("set the cluster");
    a.trust.set_cluster(Some("south")).expect("set the cluster");
    let other = b.trust.invite(&invitation(address)).expect("issue a token");
    let error = a.trust.join(&other, &[], TIMEOUT).expect_err("the clusters differ").to_line();
    assert!(error.contains("north") && error.contains("south"), "{error}");
    a.trust.set_cluster(None).expect("leave the cluster");
    let (_, joined) = accept_during(&b.trust, &listener, Service::Replication, || a.trust.join(&other, &[], TIMEOUT));
    joined.expect("join without a cluster");
    assert_eq!(a.trust.cluster().expect("read the cluster").as_deref(), Some("north"), "joining sets the cluster");
    drop(listener);
    let error = a.trust.join(&valid_token, &[], TIMEOUT).expect_err("the listener is closed").to_string();
    assert!(error.contains(&address.to_string()), "the error must list the address: {error}");
}

#[test]
fn changed_key_error_suggests_forget() {
    let [a, b, reinstalled] = ["a", "b", "b"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    let connect = || a.trust.connect(address, Service::Replication, TIMEOUT);
    let (_, error) = accept_during(&reinstalled.trust, &listener, Service::Replication, connect);
    let error = error.expect_err("the key has changed");
    let [old_key, new_key] = [&b, &reinstalled].map(|host| host.trust.key().expect("read the key").to_string());
    assert!(matches!(error, ConnectError::KeyChanged { .. }), "{error}");
    let text = error.to_line();
    assert!(
        [old_key, new_key, "pollux cluster trust forget b".into()].iter().all(|part| text.contains(part)),
        "{text}"
    );
    // The new host's token does not silently replace the old key, and stays valid until the conflict is
    // resolved.
    let token = reinstalled.trust.invite(&invitation(address)).expect("issue a token");
    let error = a.trust.join(&token, &[], TIMEOUT).expect_err("the name has another key");
    assert!(error.to_line().contains("pollux cluster trust forget b"), "{error}");
    a.trust.forget("b").expect("remove the peer").expect("the peer was known");
    let (_, joined) =
        accept_during(&reinstalled.trust, &listener, Service::Replication, || a.trust.join(&token, &[], TIMEOUT));
    joined.expect("join after the removal");
    connect_pair(&a.trust, &reinstalled.trust, &listener).expect("connect to the reinstalled host");
}

#[test]
fn streams_survive_rotation_and_removal() {
    let [a, b] = ["a", "b"].map(host);
    let (listener, address) = listener();
    join(&a.trust, &b.trust, &listener);
    let [client_end, server_end] = connect_pair(&a.trust, &b.trust, &listener).expect("connect the hosts");
    let assert_delivers = |text: &[u8]| {
        assert_eq!(client_end.try_write(text).expect("write to the stream"), text.len());
        let mut received = vec![0; text.len()];
        std::io::Read::read_exact(&mut &server_end, &mut received).expect("read from the stream");
        assert_eq!(received, text);
    };
    assert_delivers(b"before");
    for host in [&a, &b, &a] {
        host.trust.rotate().expect("rotate the key");
    }
    assert_delivers(b"after");
    let [reconnected, _] = connect_pair(&a.trust, &b.trust, &listener).expect("connect after the rotations");
    assert_eq!(reconnected.peer().key, b.trust.key().expect("read the key"));
    b.trust.forget("a").expect("remove the peer").expect("the peer was known");
    assert_delivers(b"what stands is not cut");
    let (result, error) = accept_during(&b.trust, &listener, Service::Replication, || {
        a.trust.connect(address, Service::Replication, TIMEOUT)
    });
    assert!(matches!(result, Err(AcceptError::Unknown(_))), "{result:?}");
    assert!(matches!(error, Err(ConnectError::Rejected { .. })), "{error:?}");
}

#[test]
fn roles_restrict_services() {
    let [workload_host, operator, witness] = ["host", "operator", "witness"].map(host);
    let (listener, address) = listener();
    let enroll = |(issuer_role, joiner_role), client: &common::Host, server: &common::Host| {
        let token =
            server.trust.invite(&common::invitation_as(issuer_role, joiner_role, address)).expect("issue a token");
        let join = || client.trust.join(&token, &[], TIMEOUT);
        accept_during(&server.trust, &listener, Service::Witness, join).1.expect("join with the token");
    };
    for (issuer_role, joiner_role, service, client, server) in [
        (Role::Witness, Role::Host, Service::Witness, &workload_host, &witness),
        (Role::Witness, Role::Operator, Service::Witness, &operator, &witness),
    ] {
        enroll((issuer_role, joiner_role), client, server);
        let connect = || client.trust.connect(address, service, TIMEOUT);
        let (accepted, _) = accept_during(&server.trust, &listener, service, connect);
        assert!(matches!(accepted, Ok(Accepted::Stream(_))), "{accepted:?}");
    }
    enroll((Role::Host, Role::Operator), &operator, &workload_host);
    // A witness cannot receive logs. An operator can neither send logs nor use the daemon API.
    let connect = || workload_host.trust.connect(address, Service::Replication, TIMEOUT);
    let (_, error) = accept_during(&witness.trust, &listener, Service::Replication, connect);
    assert!(matches!(error, Err(ConnectError::Role { .. })), "{error:?}");
    for service in [Service::Replication, Service::Daemon] {
        let connect = || operator.trust.connect(address, service, TIMEOUT);
        let (result, error) = accept_during(&workload_host.trust, &listener, service, connect);
        let result = result.expect_err("an operator lacks the host role").to_string();
        assert!(result.contains("operator is known as operator"), "{result}");
        assert!(matches!(error, Err(ConnectError::Rejected { .. })), "the client must not learn the reason: {error:?}");
    }
    let gateway = host("gateway");
    enroll((Role::Host, Role::Gateway), &gateway, &workload_host);
    for service in [Service::GatewayLink, Service::Replication, Service::Daemon] {
        let connect = || gateway.trust.connect(address, service, TIMEOUT);
        let (result, _) = accept_during(&workload_host.trust, &listener, service, connect);
        assert_eq!(result.is_ok(), service == Service::GatewayLink, "{result:?}");
    }
}
