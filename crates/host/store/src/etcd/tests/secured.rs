//! Tests against an etcd with TLS and user authentication.

use super::*;
use crate::test_cluster::{Certificates, create_certificate};
use std::path::Path;

const PASSWORD: &str = "not a secret";

/// Runs a program in `directory` and returns its output. Panics if it fails.
fn run(directory: &Path, program: &str, args: &[&str]) -> String {
    let output = Command::new(program).args(args).current_dir(directory).env("ETCDCTL_API", "3").output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let combined = [&output.stdout[..], &output.stderr].concat();
    assert!(output.status.success(), "{program} {args:?}: {}", String::from_utf8_lossy(&combined));
    String::from_utf8_lossy(&combined).into_owned()
}

#[test]
#[ignore = "needs etcd, etcdctl and openssl"]
fn secured_etcd_conforms_and_rejects_bad_credentials() {
    pollux_testing::require!("etcd", "etcdctl", "openssl");
    let temp = tempfile::tempdir().expect("create a temporary directory");
    let directory = temp.path();
    let [[ca, _], [other_ca, _]] = ["ca", "other"]
        .map(|name| create_certificate(directory, name, &format!("/CN={name}"), None).expect("run openssl"));
    let create_signed = |name, subject| create_certificate(directory, name, subject, Some("ca")).expect("run openssl");
    let member = create_signed("member", "/CN=member");
    let client = create_signed("own", "/O=Pollux");
    let [common_name_cert, common_name_key] = create_signed("named", "/CN=pollux");
    let certificates = Certificates { ca: ca.clone(), member };
    let etcd = EtcdCluster::start_with(directory, vec![MemberHost::local()], Some(certificates)).expect("start etcd");
    let endpoint = etcd.endpoint(0);
    let etcdctl = |args: &[&str]| {
        let credentials = ["--endpoints", &endpoint, "--cacert", "ca.pem", "--cert", "own.pem", "--key", "own.key"];
        run(directory, "etcdctl", &[&credentials[..], args].concat())
    };
    etcdctl(&["user", "add", &format!("root:{PASSWORD}")]);
    etcdctl(&["user", "add", &format!("pollux:{PASSWORD}")]);
    etcdctl(&["role", "add", "vms"]);
    etcdctl(&["role", "grant-permission", "vms", "readwrite", "--prefix", "pollux/"]);
    etcdctl(&["user", "grant-role", "pollux", "vms"]);
    etcdctl(&["user", "grant-role", "root", "root"]);
    etcdctl(&["auth", "enable"]);
    let [password, wrong_password] = [PASSWORD, "wrong"].map(|text| {
        let file = directory.join(text.replace(' ', "-"));
        std::fs::write(&file, text).expect("write the test file");
        file
    });
    let [certificate, key] = client;
    let url = |prefix: &str| EtcdUrl {
        ca: Some(ca.clone()),
        cert: Some((certificate.clone(), key.clone())),
        user: Some(("pollux".into(), password.clone())),
        ..etcd.url(prefix)
    };
    let count = AtomicU32::new(0);
    let new_fixture = || {
        let relay = Relay::start(endpoint.clone());
        let mut url = url(&format!("pollux/lab{}", count.fetch_add(1, Ordering::Relaxed)));
        url.endpoints = vec![relay.address()];
        EtcdStore::init(&url).expect("initialize the store");
        Fixture { url, relay, loss: DropMode::Responses }
    };
    conformance::check(new_fixture);
    kv::conformance::check(new_fixture);
    let valid_url = url("pollux/lab0");
    let invalid_clients = [
        ("UnknownIssuer", EtcdUrl { ca: Some(other_ca), ..valid_url.clone() }),
        ("Certificate", EtcdUrl { cert: None, ..valid_url.clone() }),
        // etcd treats the common name as a user name, and rejects such certificates on the gateway.
        ("CommonName", EtcdUrl { cert: Some((common_name_cert, common_name_key)), ..valid_url.clone() }),
        ("user name is empty", EtcdUrl { user: None, ..valid_url.clone() }),
        ("invalid user ID or password", EtcdUrl { user: Some(("pollux".into(), wrong_password)), ..valid_url.clone() }),
        ("permission denied", url("others")),
        ("disconnected", etcd.url("pollux/lab0")),
    ];
    for (expected, url) in invalid_clients {
        let error = EtcdStore::open(&url).map(drop).expect_err(expected).to_string();
        assert!(error.contains(expected), "{expected}: {error}");
    }
    EtcdStore::open(&valid_url).expect("open the store");
}
