//! Accepts the connections of the HTTP API: always on the daemon's Unix socket, and on TCP with TLS if `api.json` in the
//! state directory says so.

use super::audit::AuditLog;
use super::caller::{ConnectionPermit, ConnectionSlot, Peer};
use super::{App, AppState, certificates};
use crate::host::config::HostDir;
use crate::requests::handler::Handler;
use crate::store::authenticated::Authenticated;
use crate::store::record_key::RecordKey;
use crate::store::records::{self, Store};
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use pollux_api::{Certificate, Error, ListenerSettings, paths};
use pollux_replica::{ErrorExt, error_line};
use pollux_store::ClusterStore;
use pollux_trust::{ConnectionLimit, HandshakeLimit};
use serde::{Deserialize, Serialize};
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;

const SETTINGS_FILE: &str = "api.json";
/// Each listener has its own limit, so that no remote client can lock the local ones out. A session uses two threads.
const MAX_CONNECTIONS: usize = 200;
/// TCP connections that have not sent a valid token, from the addresses that have recently sent one.
const MAX_HANDSHAKES: usize = 256;
/// How long a client may take from connecting to its first valid token, and for the head of each request.
const HEAD_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an error such as `EMFILE`, and after a failure to listen.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The content of [`SETTINGS_FILE`]. It has a copy of the CA, because a daemon must start while the store is down.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SavedSettings {
    pub(super) settings: ListenerSettings,
    pub(super) authority: Certificate,
}

impl SavedSettings {
    /// Returns the settings of this host, unless it has no TCP listener.
    fn read(dir: &HostDir) -> io::Result<Option<Self>> {
        match std::fs::read(dir.path().join(SETTINGS_FILE)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// Writes back this host's copy of the CA, if the store has lost it. Clients then keep trusting the listeners.
pub(crate) fn restore_authority(store: &mut impl Store, key: &RecordKey, dir: &HostDir) -> Result<(), Error> {
    // The listener reports a file that cannot be read.
    if let Ok(Some(saved)) = SavedSettings::read(dir) {
        records::create_encrypted(store, key, certificates::KEY, &saved.authority)?;
    }
    Ok(())
}

/// The task that accepts TCP connections.
#[derive(Debug)]
pub(super) struct TcpServer {
    task: JoinHandle<()>,
    saved: SavedSettings,
}

/// Serves the API on a background thread until the process exits. Fails with `AddrInUse` if another daemon runs.
pub(crate) fn serve(handler: Handler<Authenticated<ClusterStore>>) -> io::Result<()> {
    let socket = pollux_fs::socket::bind(&paths::daemon_socket(handler.dir.path()))?;
    socket.set_nonblocking(true)?;
    let local_socket = socket.try_clone()?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().thread_name("request").build()?;
    let socket = runtime.block_on(async { UnixListener::from_std(socket) })?;
    let audit_log = AuditLog { directory: handler.dir.path().into() }.into();
    let app = App(Arc::new(AppState {
        handler,
        audit_log,
        local_socket,
        router: Default::default(),
        listener: Default::default(),
    }));
    runtime.spawn(app.clone().restore_listener());
    let accept = async move {
        let limit = Arc::new(Semaphore::new(MAX_CONNECTIONS));
        while let Ok(permit) = limit.clone().acquire_owned().await {
            match socket.accept().await.and_then(|(stream, _)| Ok((Peer::Unix(stream.peer_cred()?.uid()), stream))) {
                Ok((peer, stream)) => {
                    let permit = Arc::new(ConnectionSlot::Unix { _permit: permit });
                    tokio::spawn(app.clone().serve_connection(stream, peer, permit));
                }
                Err(_) => tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await,
            }
        }
    };
    std::thread::Builder::new().name("http".into()).spawn(move || runtime.block_on(accept)).map(drop)
}

impl App {
    async fn serve_connection(
        self,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        peer: Peer,
        permit: ConnectionPermit,
    ) {
        let router = TowerToHyperService::new(self.0.router.get_or_init(|| super::router(&self)).clone());
        let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
            request.extensions_mut().insert(peer);
            request.extensions_mut().insert(permit.clone());
            router.call(request)
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT);
        if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).with_upgrades().await {
            tracing::debug!(?peer, %error, "an API connection has failed");
        }
    }

    async fn accept_tls(self, socket: TcpListener, tls: TlsAcceptor, handshakes: HandshakeLimit) {
        let limit = ConnectionLimit::new(MAX_CONNECTIONS);
        loop {
            let accepted = socket.accept().await;
            let Ok((peer, stream)) =
                accepted.and_then(|(stream, address)| Ok((handshakes.admit(&stream, address)?, stream)))
            else {
                tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
                continue;
            };
            if stream.set_nodelay(true).is_err() || pollux_api::enable_keepalive(&stream).is_err() {
                continue;
            }
            let app = self.clone();
            let tls = tls.clone();
            let limit = limit.clone();
            tokio::spawn(async move {
                if stream.readable().await.is_ok() {
                    peer.mark_active();
                }
                if let Ok(stream) = tls.accept(stream).await {
                    let address = peer.address();
                    let permit = Arc::new(ConnectionSlot::Tcp { peer, limit, permit: OnceLock::new() });
                    app.serve_connection(stream, Peer::Tcp(address), permit).await;
                }
            });
            // The tasks of closed connections must exit as fast as new ones start.
            tokio::task::yield_now().await;
        }
    }

    /// Listens as `saved` says, and publishes the URL in this host's report.
    fn start_tcp_server(&self, mut saved: SavedSettings) -> Result<TcpServer, Error> {
        let Handler { config, shared, .. } = self.handler();
        let settings = &mut saved.settings;
        let listen_ip = Some(settings.address.ip()).filter(|ip| !ip.is_unspecified());
        let host_ip = config.address.parse::<SocketAddr>().ok().map(|address| address.ip());
        let ips = listen_ip.into_iter().chain(host_ip).map(|ip| ip.to_string());
        let names: Vec<_> = settings
            .names
            .iter()
            .cloned()
            .chain(ips)
            .chain([&config.name.0, "localhost", "127.0.0.1"].map(Into::into))
            .collect();
        let host = if names[0].contains(':') { format!("[{}]", names[0]) } else { names[0].clone() };
        let certificate = settings
            .certificate
            .clone()
            .map_or_else(|| certificates::issue(&saved.authority, &config.name.0, names), Ok);
        let tls = TlsAcceptor::from(certificates::server_config(&certificate?)?);
        let handshakes = HandshakeLimit::with_timeout(MAX_HANDSHAKES, None, HEAD_TIMEOUT)
            .map_err(|error| Error::from_chain(&error))?;
        let bind = |address| {
            let socket = std::net::TcpListener::bind(address)?;
            socket.set_nonblocking(true)?;
            pollux_trust::prepare_for_bursts(&socket)?;
            Ok((socket.local_addr()?, TcpListener::from_std(socket)?))
        };
        let (address, socket) = bind(settings.address).map_err(|error: io::Error| {
            let found = Error::from_chain(&error);
            let code = if error.kind() == io::ErrorKind::AddrNotAvailable {
                pollux_api::ErrorCode::NetworkError
            } else {
                found.code
            };
            Error::new(code, format!("cannot listen on {}: {}", settings.address, found.message))
        })?;
        settings.address = address;
        shared.update(|state| {
            state.api_url = Some(format!("https://{host}:{}", address.port()));
            state.wakeup.must_read_store = true;
        });
        Ok(TcpServer { task: tokio::spawn(self.clone().accept_tls(socket, tls, handshakes)), saved })
    }

    /// Applies the settings of an earlier daemon. Their address may not exist yet while the host boots.
    async fn restore_listener(self) {
        let path = self.handler().dir.path().join(SETTINGS_FILE);
        let mut last_error = None;
        loop {
            let mut server = self.0.listener.lock().await;
            let saved = match SavedSettings::read(&self.handler().dir) {
                _ if server.is_some() => return,
                Ok(None) => return,
                Ok(Some(saved)) => Ok(saved),
                Err(error) => Err(Error::from_chain(&error)),
            };
            match saved.and_then(|saved| self.start_tcp_server(saved)) {
                Ok(started) => return *server = Some(started),
                Err(error) if last_error.replace(error.clone()).as_ref() == Some(&error) => {}
                Err(error) => tracing::warn!("cannot serve the API as {} says: {}", path.display(), error_line(&error)),
            }
            drop(server);
            tokio::time::sleep(LISTEN_RETRY_INTERVAL).await;
        }
    }

    /// Replaces or closes the TCP listener. After a failure, the old one continues. Open connections stay open.
    pub(super) async fn set_listener(&self, new: Option<SavedSettings>) -> Result<(), Error> {
        let mut server = self.0.listener.lock().await;
        // The new address may overlap the old one.
        let old = self.stop_tcp_server(server.take()).await;
        let path = self.handler().dir.path().join(SETTINGS_FILE);
        let result = new.map(|new| self.start_tcp_server(new)).transpose().and_then(|started| {
            *server = started;
            let saved = match &*server {
                Some(new) => serde_json::to_vec_pretty(&new.saved)
                    .map_err(Into::into)
                    .and_then(|json| pollux_fs::replace(&path, 0o600, &json)),
                None if path.exists() => std::fs::remove_file(&path).and_then(|()| pollux_fs::sync_parent(&path)),
                None => Ok(()),
            };
            saved.map_err(|error| Error::from_chain(&error))
        });
        if result.is_err() {
            self.stop_tcp_server(server.take()).await;
            *server = old.and_then(|old| self.start_tcp_server(old).ok());
        }
        result
    }

    async fn stop_tcp_server(&self, server: Option<TcpServer>) -> Option<SavedSettings> {
        let TcpServer { task, saved } = server?;
        task.abort();
        let _ = task.await;
        self.handler().shared.update(|state| {
            state.api_url = None;
            state.wakeup.must_read_store = true;
        });
        Some(saved)
    }
}
