//! Fuzzes the TCP listener of a running daemon, whose cluster has one host and no workload.
//!
//! The input is what a client sends on one TLS connection. `$TOKEN` stands for a token with the role `read`.
//! Invariants: no panic; no request passes as an administrator's; without the token, no response names the host.
//!
//! Start it with SIGPIPE ignored, as `.ci/fuzz` does.
#![no_main]

use pollux_api::{DaemonClient, ListenerSettings, TokenInfo, TokenRole};
use pollux_cluster::HostName;
use pollux_daemon::{Authenticated, Config, HostDir};
use pollux_store::{AnyStore, DirectoryStore};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

const HOST_NAME: &str = "confidential-host";
const TOKEN_PLACEHOLDER: &[u8] = b"$TOKEN";
/// Ends the input's last request, and follows it with an invalid one, which makes the daemon close the connection.
const TRAILER: &[u8] = b"\r\n\r\n\0\r\n\r\n";
/// Ends a response that is a stream.
const STREAM_TIMEOUT: Duration = Duration::from_millis(100);
const SEED_TIMEOUT: Duration = Duration::from_secs(10);

static DAEMON: LazyLock<Daemon> = LazyLock::new(Daemon::start);

struct Daemon {
    port: u16,
    token: String,
    tls: Arc<ClientConfig>,
    audit_log: PathBuf,
}

/// Creates a cluster as `pollux cluster init` does, but without a gateway, and runs its daemon on a thread.
fn spawn_daemon() -> HostDir {
    let directory = pollux_fuzz::temp_dir("http");
    let host = HostDir(directory.join("host"));
    host.create().unwrap();
    host.trust().set_name(HOST_NAME).unwrap();
    let store_path = directory.join("store");
    DirectoryStore::init(&store_path).unwrap();
    let store = AnyStore::Directory(DirectoryStore::open(&store_path).unwrap());
    let peers = TcpListener::bind("127.0.0.1:0").unwrap();
    let config = Config {
        name: HostName(HOST_NAME.into()),
        address: peers.local_addr().unwrap().to_string(),
        store: store_path.display().to_string(),
        rack: None,
        memory_bytes: None,
        disk_probe_interval_ms: None,
        network: Default::default(),
        mounts: Vec::new(),
    };
    pollux_daemon::create_record_key(&host, &config.name, store.clone()).unwrap();
    let records = Authenticated::new(store.clone(), host.record_key().unwrap());
    pollux_daemon::register_host(&config, &host.trust().key().unwrap().to_string(), records).unwrap();
    host.set_config(Some(&config)).unwrap();
    let store = host.store(&config).unwrap();
    let daemon_host = host.clone();
    std::thread::spawn(move || pollux_daemon::run(config, daemon_host, store, peers).unwrap());
    host
}

impl Daemon {
    fn start() -> Self {
        let host = spawn_daemon();
        let client = DaemonClient::local(host.path());
        while !client.is_listening() {
            std::thread::sleep(Duration::from_millis(10));
        }
        let settings = ListenerSettings { address: ([127, 0, 0, 1], 0).into(), names: Vec::new(), certificate: None };
        let listener = client.listen(&settings).unwrap();
        let port = listener.url.unwrap().rsplit(':').next().unwrap().parse().unwrap();
        let reader = TokenInfo { name: "reader".into(), role: TokenRole::Read, expires_s: None };
        let token = client.create_token(&reader).unwrap().token;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(listener.ca.as_bytes()).unwrap()).unwrap();
        #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let builder = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = builder.with_root_certificates(roots).with_no_client_auth();
        Self { port, token, tls: Arc::new(tls), audit_log: host.path().join("audit.log") }
    }

    /// Returns what the daemon sends until it closes the connection, or is silent for `timeout`.
    fn exchange(&self, input: &[u8], timeout: Duration) -> String {
        let request = pollux_fuzz::split(input, TOKEN_PLACEHOLDER).join(self.token.as_bytes());
        let mut socket = TcpStream::connect(("127.0.0.1", self.port)).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut tls = ClientConnection::new(self.tls.clone(), "localhost".try_into().unwrap()).unwrap();
        tls.complete_io(&mut socket).unwrap();
        socket.set_read_timeout(Some(timeout)).unwrap();
        let mut stream = StreamOwned::new(tls, socket);
        // The daemon may close the connection at any point.
        let _ = stream.write_all(&[&request, TRAILER].concat());
        let mut response = Vec::new();
        let _ = stream.read_to_end(&mut response);
        String::from_utf8_lossy(&response).into()
    }
}

fn is_served(seed: &[u8]) -> bool {
    let response = DAEMON.exchange(seed, SEED_TIMEOUT);
    ["200", "403"].iter().any(|status| response.starts_with(&format!("HTTP/1.1 {status}")))
}

libfuzzer_sys::fuzz_target!(init: pollux_fuzz::check_seeds("http", is_served), |bytes: &[u8]| {
    let audit_log = std::fs::read(&DAEMON.audit_log).unwrap();
    let response = DAEMON.exchange(bytes, STREAM_TIMEOUT);
    assert_eq!(std::fs::read(&DAEMON.audit_log).unwrap(), audit_log, "a request has passed as an administrator's");
    let has_token = pollux_fuzz::split(bytes, TOKEN_PLACEHOLDER).len() > 1;
    assert!(has_token || !response.contains(HOST_NAME), "{response}");
});
