//! Tests against a real API server, with the resource's definition from the Helm chart.

use super::*;
use crate::test_cluster::{EtcdCluster, MemberHost};
use crate::test_relay::{DropMode, Relay};
use pollux_arbiter::kv::{self, KvStore, WriteOutcome};
use pollux_arbiter::{Secret, conformance};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const DEFINITION: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../packaging/helm/pollux/crds/storerecords.yaml");

/// An API server with its etcd.
struct Server {
    process: Child,
    address: String,
    _etcd: EtcdCluster,
    directory: tempfile::TempDir,
}

fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out waiting until {description}");
        std::thread::sleep(Duration::from_millis(200));
    }
}

fn run(directory: &Path, command: &str) -> bool {
    Command::new("sh").args(["-c", command]).current_dir(directory).output().expect("run sh").status.success()
}

impl Server {
    fn start() -> Self {
        pollux_testing::require!("etcd", "kube-apiserver", "kubectl", "openssl");
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path();
        let etcd = EtcdCluster::start(path, vec![MemberHost::local()]).expect("start etcd");
        let credentials = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=test \
            -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE -keyout key.pem -out ca.crt && \
            openssl rand -hex 16 > token && echo $(cat token),test,test,system:masters > tokens.csv";
        assert!(run(path, credentials));
        let port = pollux_fs::ports::free_port().expect("find a free port");
        let flags = format!(
            "--etcd-servers=http://{} --bind-address=127.0.0.1 --advertise-address=192.0.2.1 --secure-port={port} \
             --endpoint-reconciler-type=none --tls-cert-file=ca.crt --tls-private-key-file=key.pem \
             --token-auth-file=tokens.csv --service-account-issuer=test --service-account-key-file=ca.crt \
             --service-account-signing-key-file=key.pem --service-cluster-ip-range=10.96.0.0/24",
            etcd.endpoint(0)
        );
        let mut command = Command::new("kube-apiserver");
        command.args(flags.split_whitespace()).current_dir(path).stdout(Stdio::null()).stderr(Stdio::null());
        let process = command.spawn().expect("start the API server");
        let server = Self { process, address: format!("127.0.0.1:{port}"), _etcd: etcd, directory };
        let apply = format!(
            "kubectl --server https://{} --certificate-authority ca.crt --token $(cat token) --cache-dir cache \
             apply --server-side -f '{DEFINITION}'",
            server.address
        );
        wait_until("the definition is accepted", || run(server.directory.path(), &apply));
        wait_until("the store works", || server.open("first", &server.address).probe("castor").is_ok());
        server
    }

    fn open(&self, name: &str, address: &str) -> KubernetesStore {
        let url = format!("{address}/default/{name}?credentials={}", self.directory.path().display());
        KubernetesStore::open(&url.parse().expect("parse the URL")).expect("open the store")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().expect("kill the API server");
        self.process.wait().expect("wait for the API server");
    }
}

/// A store behind a relay that can drop requests or responses.
struct Fixture<'a> {
    server: &'a Server,
    name: String,
    relay: Relay,
    loss: DropMode,
}

impl conformance::TestStore for Fixture<'_> {
    type Client = KubernetesStore;

    fn connect(&mut self) -> KubernetesStore {
        self.server.open(&self.name, &self.relay.address())
    }

    fn set_reachable(&mut self, reachable: bool) {
        self.relay.set_loss(if reachable { DropMode::Nothing } else { self.loss });
    }
}

fn claim(generation: u64, holder: &str, predecessor: Option<&str>) -> Claim {
    let predecessor = predecessor.map(Into::into);
    let secret = Secret([7; 32]);
    Claim { vm: "castor".into(), generation: Generation(generation), holder: holder.into(), predecessor, secret }
}

fn check_conformance(server: &Server) {
    let mut count = 0;
    for loss in [DropMode::Requests, DropMode::Responses] {
        let mut new_fixture = || {
            count += 1;
            Fixture { server, name: format!("store{count}"), relay: Relay::start(server.address.clone()), loss }
        };
        conformance::check(&mut new_fixture);
        kv::conformance::check(&mut new_fixture);
        if matches!(loss, DropMode::Requests) {
            let mut fixture = new_fixture();
            crate::any::tests::check_removal_of_old_claims(crate::AnyStore::Kubernetes(
                conformance::TestStore::connect(&mut fixture),
            ));
        }
    }
}

fn check_concurrent_claims_have_one_winner(server: &Server) {
    let mut predecessor = None;
    for generation in 1..=10 {
        let race = |holder: &'static str| {
            let decision = server.open("race", &server.address).claim(&claim(generation, holder, predecessor));
            (decision.expect("claim the generation") == Decision::Won).then_some(holder)
        };
        let winners: Vec<_> = std::thread::scope(|scope| {
            let threads = ["a", "b", "c"].map(|holder| scope.spawn(move || race(holder)));
            threads.into_iter().filter_map(|thread| thread.join().expect("join the thread")).collect()
        });
        assert_eq!(winners.len(), 1, "generation {generation}");
        predecessor = Some(winners[0]);
    }
}

/// Each client has a cache, which must follow its own writes and its conflicts.
fn check_concurrent_updates_are_not_lost(server: &Server) {
    let open = || server.open("counter", &server.address);
    open().create("count", &[0]).expect("create the entry");
    let increment = || {
        let mut store = open();
        store.wait("", Default::default(), Duration::ZERO).expect("start the cache");
        let mut outcomes = Vec::new();
        while outcomes.iter().filter(|outcome| matches!(outcome, Ok(WriteOutcome::Committed(_)))).count() < 10 {
            let entry = store.get("count").expect("read the entry").expect("the entry exists");
            outcomes.push(store.replace(&entry, &[entry.value[0] + 1]));
            let after = store.get("count").expect("read the entry").expect("the entry exists");
            assert!(after != entry || outcomes.last().is_some_and(Result::is_err), "the cache is behind");
        }
        outcomes.iter().filter(|outcome| outcome.is_err()).count()
    };
    let unknown: usize = std::thread::scope(|scope| {
        [(); 3].map(|()| scope.spawn(increment)).map(|thread| thread.join().expect("join the thread")).iter().sum()
    });
    let count = open().get("count").expect("read the entry").expect("the entry exists").value[0];
    assert!((30..=30 + unknown).contains(&count.into()), "{count}");
}

fn check_claim_is_immutable_and_probe_stores_nothing(server: &Server) {
    let mut store = server.open("immutable", &server.address);
    store.probe("castor").expect("probe the store");
    assert!(store.claim_records("castor").expect("list the claims").is_empty());
    assert_eq!(store.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
    let path = store.url.object_path(&record::object_name(&store.url, RecordKind::Claim, "castor/1"));
    for patch in [serde_json::json!({ "value": "" }), serde_json::json!({ "immutable": false })] {
        let response = store.client.request(Method::Patch, &path, Some(&patch)).expect("send the patch");
        assert!(matches!(response.check(), Err(ApiError::Refused { status: 422, .. })), "{patch}");
    }
    assert_eq!(store.remove_claims("castor", Generation(u64::MAX)).expect("forget the claims"), 1);
}

fn check_dead_server_delays_a_claim_briefly(server: &Server) {
    // The first connection leads to a server that never responds, and the later ones to one that does.
    let relay = Relay::start_after_silent_connection(server.address.clone());
    let mut store = server.open("hedged", &relay.address());
    assert_eq!(store.claim(&claim(1, "a", None)).expect("claim the generation"), Decision::Won);
}

fn win(store: &mut KubernetesStore, generation: u64) {
    let predecessor = (generation > 1).then_some("a");
    assert_eq!(store.claim(&claim(generation, "a", predecessor)).expect("claim the generation"), Decision::Won);
}

/// Returns the server's first sample of this metric that is about store records and contains `label`.
fn metric(client: &ApiClient, name: &str, label: &str) -> Option<u64> {
    let metrics = client.request(Method::Get, "/metrics", None).expect("read the metrics").body;
    let metrics = String::from_utf8(metrics).expect("the metrics are text");
    let line =
        metrics.lines().find(|line| line.starts_with(name) && line.contains("storerecords") && line.contains(label))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// With an etcd before 3.4.31, such as Debian 12's, the server reads the whole namespace for each current list.
fn check_claim_reads_no_other_records(server: &Server) {
    let mut store = server.open("cheap", &server.address);
    let client = store.client.clone();
    let fetched_objects =
        || metric(&client, "apiserver_storage_list_fetched_objects_total", "").expect("the server counts the objects");
    store.record_claim(&claim(1, "a", None)).expect("create the first claim");
    let selection = store.url.selection(RecordKind::Claim);
    let is_cached = || client.list_cached::<Record>(&selection).is_ok_and(|list| !list.items.is_empty());
    wait_until("the server's cache has the claim", is_cached);
    let before = fetched_objects();
    win(&mut store, 2);
    assert_eq!(fetched_objects(), before);
}

fn check_stale_cache_hides_no_claim(server: &Server) {
    let mut store = server.open("stale", &server.address);
    for generation in 1..=4 {
        win(&mut store, generation);
    }
    let first = store.read(RecordKind::Claim, "castor/1").expect("read the claim").expect("the claim exists");
    assert_eq!(store.follow_claims(&first).expect("read the claims"), Some(claim(4, "a", Some("a"))));
    store.remove_claims("castor", Generation(3)).expect("remove two claims");
    assert_eq!(store.follow_claims(&first).expect("read the claims"), None);
    assert_eq!(store.record_claim(&claim(1, "a", None)).expect("create the claim again"), Decision::Won);
    assert_eq!(store.follow_claims(&first).expect("read the claims"), None);
    assert_eq!(store.latest_claim("castor").expect("read the claims"), Some(claim(4, "a", Some("a"))));
}

fn check_slow_list_is_repeated_once(server: &Server) {
    let store = server.open("slow", &server.address);
    // The response to a watch does not end.
    let selection = format!("{}&watch=true", store.url.selection(RecordKind::Entry));
    store.client.scan::<Record>(&selection).expect_err("the list times out");
    let mut watches = 0;
    wait_until("the server has counted the requests", || {
        let is_active = metric(&store.client, "apiserver_longrunning_requests", "WATCH") > Some(0);
        watches = metric(&store.client, "apiserver_request_total", "WATCH").unwrap_or(0);
        !is_active && watches > 0
    });
    assert!(watches <= 2, "{watches}");
}

/// One test, because an API server takes seconds to start.
#[test]
#[ignore = "needs etcd and kube-apiserver"]
fn api_server_passes_conformance_suites() {
    let server = Server::start();
    // This comes first, so that no request of another check changes the metrics.
    check_claim_reads_no_other_records(&server);
    check_stale_cache_hides_no_claim(&server);
    check_slow_list_is_repeated_once(&server);
    check_conformance(&server);
    check_concurrent_claims_have_one_winner(&server);
    check_concurrent_updates_are_not_lost(&server);
    check_claim_is_immutable_and_probe_stores_nothing(&server);
    check_dead_server_delays_a_claim_briefly(&server);
}
