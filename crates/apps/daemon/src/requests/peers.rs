//! The requests that a daemon serves to other hosts: heartbeats, the cluster configuration for a new host, boot files and
//! logs, and requests for this host's replicas and stored files.
//!
//! Invariant: only a peer that authenticates as a host gets a response. A connection for a replica or the gateway is
//! passed to that process, which authenticates the peer itself.

use crate::host::{members, remote};
use crate::requests::forward;
use crate::requests::handler::Handler;
use crate::store::records::{self, Store};
use pollux_api::server::{self, HandlerResult};
use pollux_api::{Error, ErrorCode, Heartbeat, ReplicaRequest, Request, Response, shared_port, wire};
use pollux_replica::{ErrorExt, error_line};
use pollux_trust::{Accepted, ConnectionLimit, HANDSHAKE_TIMEOUT, HandshakeLimit, PendingPeer, Role, Service, Stream};
use std::fs::File;
use std::io::{self, BufReader, Write};
use std::net::{TcpListener, TcpStream};

/// Connections from the addresses of members that have neither authenticated nor been passed on.
const MAX_HANDSHAKES: usize = 1024;
/// Maximum number of authenticated connections, including streaming sessions.
const MAX_CONNECTIONS: usize = 128;
/// Readers of logs have a limit of their own, because a token with the role `read` can open any number.
const MAX_LOG_SESSIONS: usize = 128;

/// Serves `listener` on background threads.
pub(crate) fn serve(listener: TcpListener, mut handler: Handler<impl Store>) -> io::Result<()> {
    let limit = ConnectionLimit::new(MAX_CONNECTIONS);
    let log_limit = ConnectionLimit::new(MAX_LOG_SESSIONS);
    pollux_trust::prepare_for_bursts(&listener)?;
    let handshakes = HandshakeLimit::new(MAX_HANDSHAKES, Some(handler.dir.trust()))?;
    let handle = move |socket, peer: &PendingPeer| {
        if let Err(error) = respond(socket, peer, &limit, &log_limit, &mut handler)
            && peer.may_log()
        {
            tracing::info!(peer_address = %peer.address(), error = %error_line(&error), "cannot respond to a peer");
        }
    };
    let accept = move || handshakes.serve("peer", || listener.accept(), handle);
    std::thread::Builder::new().name("peers".into()).spawn(accept).map(drop)
}

fn respond(
    socket: TcpStream,
    pending: &PendingPeer,
    limit: &ConnectionLimit,
    log_limit: &ConnectionLimit,
    handler: &mut Handler<impl Store>,
) -> io::Result<()> {
    let socket = match shared_port::dispatch(socket, handler.dir.path(), HANDSHAKE_TIMEOUT) {
        Ok(Some(socket)) => socket,
        // Its peer tries again, and reports the failure if it lasts.
        Err(error) if error.kind() == io::ErrorKind::NotConnected => return Ok(()),
        result => return result.map(drop),
    };
    let stream =
        match handler.dir.trust().accept(socket, Service::Daemon, HANDSHAKE_TIMEOUT).map_err(io::Error::other)? {
            Accepted::Stream(stream) if stream.peer().has_any_role(&[Role::Host]) => stream,
            Accepted::Joined(peer) if peer.has_any_role(&[Role::Host]) => {
                tracing::info!(host = peer.name, key = %peer.key, "a host has joined with its token");
                return members::register_peer(&mut handler.store, peer);
            }
            Accepted::Stream(_) | Accepted::Joined(_) => return Ok(()),
        };
    pending.mark_authenticated()?;
    // The peer tries again.
    let Some(permit) = limit.try_acquire() else { return Ok(()) };
    remote::set_timeouts(&stream, Some(remote::TIMEOUT))?;
    let (request, _) = wire::receive(&mut BufReader::new(&stream))?;
    if let Request::Heartbeat(first) = request {
        // Each member keeps one such connection, which must not take the place of a request.
        drop(permit);
        serve_heartbeats(first, &stream, handler);
        return Ok(());
    }
    let _permit = if matches!(request, Request::Replica { request: ReplicaRequest::Logs { .. }, .. }) {
        drop(permit);
        let Some(log_permit) = log_limit.try_acquire() else {
            let message = format!("cannot read the log: its host serves {MAX_LOG_SESSIONS} readers already");
            return wire::send_error(&stream, Error::new(ErrorCode::Failed, message));
        };
        log_permit
    } else {
        permit
    };
    server::send_result(&stream, handle(&request, &stream, handler))
}

/// Responds to each heartbeat of a member, until the connection fails. The peer then opens another one.
fn serve_heartbeats(mut received: Heartbeat, stream: &Stream, handler: &Handler<impl Store>) {
    let mut reader = BufReader::new(stream);
    while handler.shared.handle_heartbeat(&received) {
        let own = handler.shared.lock().heartbeat(&handler.config.name, &received.suspects);
        match wire::send(stream, &own, &[]).and_then(|()| wire::receive(&mut reader)) {
            Ok((Request::Heartbeat(next), _)) => received = next,
            _ => return,
        }
    }
}

fn handle(request: &Request, stream: &Stream, handler: &mut Handler<impl Store>) -> HandlerResult {
    let Handler { dir, store, key, store_mover, .. } = handler;
    let to_api_error = |error: io::Error| Error::from_chain(&error);
    match request {
        Request::Membership(returns) => {
            let membership = members::membership_for(dir, store, &store_mover.location(), stream.peer());
            returns.respond(&membership.map_err(to_api_error)?).map(Some)
        }
        Request::Store(offered, returns) => {
            returns.respond(&store_mover.exchange_access(offered.as_ref()).map_err(to_api_error)?).map(Some)
        }
        Request::ProbeStore { url } => store_mover.probe_target(url).map(|()| Some(Response::done())),
        Request::File { name, file, returns } => {
            let record = records::get_known(store, key, name)?;
            // Disks change, so this request does not serve them.
            let replica = dir.replica(&record.state.name);
            if record.shared_files().iter().all(|(shared, _)| shared.as_os_str() != &**file)
                || !replica.belongs_to(record.id)
            {
                return Err(Error::new(ErrorCode::NotFound, format!("{name} has no shared file {file:?}")));
            }
            let mut file = File::open(replica.directory().join(file)).map_err(to_api_error)?;
            let bytes = file.metadata().map_err(to_api_error)?.len();
            // After a failure the receiver sees a short file.
            let _ = returns
                .respond(&bytes)?
                .send(stream)
                .and_then(|()| io::copy(&mut file, &mut &*stream))
                .and_then(|_| (&mut &*stream).flush());
            Ok(None)
        }
        Request::Storage { name, request } => handler.serve_storage(name, request, stream).map(|()| None),
        Request::Volume { name, request } => handler.serve_idle(name, request, stream).map(|()| None),
        Request::VolumeContent { name, version } => handler.serve_content(name, version, stream).map(|()| None),
        Request::GatewayConnections(returns) => returns.respond(&crate::network::gateway_connections(dir)?).map(Some),
        Request::Replica { name, .. } => forward::to_local(dir, &records::name(name)?, request, stream).map(|()| None),
        _ => Err(Error::new(ErrorCode::InvalidRequest, "this request is allowed only from the local host")),
    }
}
