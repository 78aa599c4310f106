//! The entry point for fuzzing a broker's requests.

use super::{Server, Settings, StoreSettings};
use pollux_arbiter::Arbiter;
use pollux_fs::broker::files::AllowedPaths;
use pollux_fs::broker::{Channel, Service};
use pollux_store::{ClusterStore, StoreUrl};
use pollux_trust::{Policy, Scope, Trust};
use std::os::fd::OwnedFd;
use std::path::Path;

/// Sends `bytes` to each service of a broker of the workload `db`, whose files are created in the new `directory`.
///
/// # Panics
/// If the broker hands out a descriptor or the host's key, or writes a claim of the workload `web`.
pub fn check_request(directory: &Path, bytes: &[u8]) {
    // That request would send DNS queries.
    if serde_json::from_slice::<serde_json::Value>(bytes).is_ok_and(|request| request.get("Resolve").is_some()) {
        return;
    }
    let policy = Policy::default();
    let url = StoreUrl::Directory(directory.join("store"));
    std::fs::create_dir_all(directory).expect("create the directory");
    url.init(&policy).expect("create the store");
    let trust_dir = directory.join("trust");
    Trust::at(&trust_dir).key().expect("create the key");
    let server = Server::new(Settings {
        scope: Scope::Replica("db".into()),
        trust_dir,
        paths: AllowedPaths::default(),
        store: Some(StoreSettings { url: url.clone(), always_authenticates: false, host_dir: None }),
        devices: Vec::new(),
        history: None,
        temporary_dir: None,
        state_dir: None,
    });
    for service in [Service::Files, Service::Trust, Service::Store, Service::Device, Service::History] {
        let (replica, broker) = Channel::pair().expect("create a channel");
        let replica = OwnedFd::from(replica);
        if rustix::io::write(&replica, bytes).is_err() {
            return;
        }
        let replica = Channel::from(replica);
        replica.shut_down();
        // It ends with an error at the end of the input.
        let _ = server.serve(service, &broker);
        drop(broker);
        if let Ok((response, descriptors)) = replica.receive::<serde_json::Value>() {
            assert!(descriptors.is_empty() && !response.to_string().contains("PRIVATE KEY"));
        }
    }
    let mut store = ClusterStore::open(&url, &policy, None).expect("open the store");
    assert_eq!(store.latest_claim("web").expect("read the store"), None);
}
