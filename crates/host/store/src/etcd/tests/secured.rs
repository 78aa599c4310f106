//! An etcd that speaks TLS, and that has users.

use super::*;
use crate::trial::Certificates;
use std::path::{Path, PathBuf};

const PASSWORD: &str = "not a secret";

/// Runs a program in `folder`; its answer, if it ends well.
fn run(folder: &Path, program: &str, words: &[&str]) -> String {
    let output = Command::new(program).args(words).current_dir(folder).env("ETCDCTL_API", "3").output();
    let output = output.unwrap_or_else(|error| panic!("{program}: {error}"));
    let said = [&output.stdout[..], &output.stderr].concat();
    assert!(output.status.success(), "{program} {words:?}: {}", String::from_utf8_lossy(&said));
    String::from_utf8_lossy(&said).into_owned()
}

/// A certificate for this machine's loopback, with its key; signed by `ca`, or by itself. `subject`: whose it is.
fn certificate(folder: &Path, name: &str, subject: &str, ca: Option<&str>) -> [PathBuf; 2] {
    let [certificate, key] = ["pem", "key"].map(|kind| format!("{name}.{kind}"));
    let mut words = vec!["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"];
    words.extend(["-days", "2", "-subj", subject, "-out", &certificate, "-keyout", &key]);
    let signer = ca.map(|ca| [format!("{ca}.pem"), format!("{ca}.key")]);
    if let Some([pem, key]) = &signer {
        let own = "subjectAltName=IP:127.0.0.1";
        words.extend(["-CA", pem, "-CAkey", key, "-addext", own, "-addext", "basicConstraints=CA:FALSE"]);
    }
    run(folder, "openssl", &words);
    [certificate, key].map(|name| folder.join(name))
}

#[test]
#[ignore = "needs etcd, etcdctl and openssl"]
fn an_etcd_with_tls_and_users_is_like_every_other_and_lets_in_only_whom_it_knows() {
    pollux_testing::require!("etcd", "etcdctl", "openssl");
    let keep = tempfile::tempdir().expect("a folder");
    let folder = keep.path();
    let [[ca, _], [other, _]] =
        ["ca", "other"].map(|name| certificate(folder, name, &format!("/CN={name}"), None));
    let signed = |name, subject| certificate(folder, name, subject, Some("ca"));
    let (member, own) = (signed("member", "/CN=member"), signed("own", "/O=Pollux"));
    let [named, named_key] = signed("named", "/CN=pollux");
    let certificates = Certificates { ca: ca.clone(), member };
    let etcd = EtcdTrial::start_with(folder, vec![Site::local()], Some(certificates)).expect("an etcd");
    let endpoint = etcd.endpoint(0);
    let order = |words: &[&str]| {
        let who = ["--endpoints", &endpoint, "--cacert", "ca.pem", "--cert", "own.pem", "--key", "own.key"];
        run(folder, "etcdctl", &[&who[..], words].concat())
    };
    order(&["user", "add", &format!("root:{PASSWORD}")]);
    order(&["user", "add", &format!("pollux:{PASSWORD}")]);
    order(&["role", "add", "vms"]);
    order(&["role", "grant-permission", "vms", "readwrite", "--prefix", "pollux/"]);
    order(&["user", "grant-role", "pollux", "vms"]);
    order(&["user", "grant-role", "root", "root"]);
    order(&["auth", "enable"]);
    let [password, wrong] = [PASSWORD, "wrong"].map(|word| {
        let file = folder.join(word.replace(' ', "-"));
        std::fs::write(&file, word).expect("room");
        file
    });
    let [certificate, key] = own;
    let place = |prefix: &str| EtcdPlace {
        ca: Some(ca.clone()),
        cert: Some((certificate.clone(), key.clone())),
        user: Some(("pollux".into(), password.clone())),
        ..etcd.place(prefix)
    };
    let count = AtomicU32::new(0);
    let fresh = || {
        let relay = Relay::start(endpoint.clone());
        let mut place = place(&format!("pollux/lab{}", count.fetch_add(1, Ordering::Relaxed)));
        place.endpoints = vec![relay.address()];
        EtcdArbiter::init(&place).expect("reachable");
        Lab { place, relay, cut: Cut::Behind }
    };
    conformance::check(fresh);
    registry::conformance::check(fresh);
    let good = place("pollux/lab0");
    let strangers = [
        ("UnknownIssuer", EtcdPlace { ca: Some(other), ..good.clone() }),
        ("Certificate", EtcdPlace { cert: None, ..good.clone() }),
        // etcd takes a common name for a user, and wants to hear of none in this way.
        ("CommonName", EtcdPlace { cert: Some((named, named_key)), ..good.clone() }),
        ("user name is empty", EtcdPlace { user: None, ..good.clone() }),
        ("invalid user ID or password", EtcdPlace { user: Some(("pollux".into(), wrong)), ..good.clone() }),
        ("permission denied", place("others")),
        ("disconnected", etcd.place("pollux/lab0")),
    ];
    for (why, place) in strangers {
        let refused = EtcdArbiter::open(&place).map(drop).expect_err(why).to_string();
        assert!(refused.contains(why), "{why}: {refused}");
    }
    EtcdArbiter::open(&good).expect("as before");
}
