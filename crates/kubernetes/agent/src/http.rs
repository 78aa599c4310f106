//! Serves `/ready` to kubelet, `/metrics` to Prometheus, and `/runners` and `/staying` to the other pods. None of them
//! needs a token, so each connection stays in the [`HandshakeLimit`], and carries one request.

use crate::observation::{Observation, revision_of};
use crate::{Pod, lock, runner};
use anyhow::{Context, Result};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use pollux_api::Role;
use pollux_kubernetes::pod::HTTP_PORT;
use pollux_replica::error_line;
use pollux_trust::HandshakeLimit;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinError;

const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
const MAX_CONNECTIONS: usize = 128;
/// As long as a pod waits for a runner.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after an error such as `EMFILE`.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Each route has its own threads, so that the requests for another do not delay kubelet's.
static READY_THREADS: Semaphore = Semaphore::const_new(2);
static METRICS_THREADS: Semaphore = Semaphore::const_new(1);
static RUNNER_THREADS: Semaphore = Semaphore::const_new(1);

/// Returns a client for the other pods. `timeout` covers a whole request.
pub(crate) fn client(timeout: Duration) -> ureq::Agent {
    // The container's proxy is meant for the guest.
    ureq::Agent::config_builder().proxy(None).timeout_global(Some(timeout)).build().new_agent()
}

pub(crate) fn serve(pod: &Arc<Pod>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let limit = HandshakeLimit::with_timeout(MAX_CONNECTIONS, None, CONNECTION_TIMEOUT)?;
    let listener = runtime
        .block_on(TcpListener::bind((pod.ip, HTTP_PORT)))
        .with_context(|| format!("cannot listen on port {HTTP_PORT}"))?;
    let router = axum::Router::new()
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/runners/{digest}", get(runners))
        .route("/staying", get(staying))
        .with_state(pod.clone());
    pod.spawn("http", move |_| runtime.block_on(accept_all(listener, router, limit)))
}

async fn accept_all(listener: TcpListener, router: axum::Router, limit: HandshakeLimit) {
    loop {
        let accepted = listener.accept().await;
        let Ok((peer, stream)) = accepted.and_then(|(stream, address)| Ok((limit.admit(&stream, address)?, stream)))
        else {
            tokio::time::sleep(ACCEPT_RETRY_INTERVAL).await;
            continue;
        };
        let service = TowerToHyperService::new(router.clone());
        tokio::spawn(async move {
            if stream.readable().await.is_ok() {
                peer.mark_active();
            }
            let connection = http1::Builder::new().keep_alive(false).serve_connection(TokioIo::new(stream), service);
            if let Err(error) = connection.await {
                tracing::debug!(peer = %peer.address(), %error, "an HTTP connection has failed");
            }
        });
        // The tasks of closed connections must exit as fast as new ones start.
        tokio::task::yield_now().await;
    }
}

/// Runs `work` on one of `threads`. A request whose connection ends before that leaves no work behind.
async fn run_on<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    let permit = threads.acquire().await;
    tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    })
    .await
}

/// Returns why a pod without a replica is no spare. `import` is the result of [`runner::import`].
pub(crate) fn unready_cause(pod: &Pod, observation: &Observation, import: Result<()>) -> Option<String> {
    if !observation.hosts_up().any(|host| host.name == pod.name) {
        return Some("the pod has not joined its set".into());
    }
    if let Err(error) = import {
        return Some(format!("cannot import the workload's runner: {}", error_line(error.as_ref())));
    }
    let info = observation.workload.as_ref()?;
    // A new template must be able to replace one that cannot be protected.
    let has_template = revision_of(&info.spec) == Some(&pod.config.revision)
        && observation.set.status.revision.as_ref() == Some(&pod.config.revision);
    let lacks_backup = info.diagnosis.state == pollux_api::State::Unprotected;
    (has_template && lacks_backup).then(|| format!("the workload has no backup: {}", info.diagnosis.cause))
}

/// A ready pod counts for the disruption budget, and lets a rolling update continue. Neither may therefore end a primary
/// without a backup. Readiness does not depend on the guest's health, so that a broken template can be replaced.
fn check_ready(pod: &Pod) -> Result<(), String> {
    if !pod.daemon.is_listening() {
        return Err("the daemon is not up".into());
    }
    let Ok(replica) = pod.replica().status() else { return lock(&pod.unready_cause).clone().map_or(Ok(()), Err) };
    if replica.role == Role::Joining {
        return Err("the backup in this pod cannot take over yet".into());
    }
    // The operator takes a primary whose pod is not ready for lost.
    if replica.store_fault.is_some() && !replica.role.is_primary() {
        return Err("the backup in this pod cannot write a claim to the API server".into());
    }
    Ok(())
}

async fn runners(Path(digest): Path<String>) -> Response {
    match run_on(&RUNNER_THREADS, move || runner::read(&digest)).await {
        Ok(Some(bytes)) => bytes.into_response(),
        Ok(None) => StatusCode::NOT_FOUND.into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn ready(State(pod): State<Arc<Pod>>) -> Response {
    match run_on(&READY_THREADS, move || check_ready(&pod)).await {
        Ok(Ok(())) => "ready".into_response(),
        Ok(Err(cause)) => (StatusCode::SERVICE_UNAVAILABLE, cause).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

/// Succeeds until the pod has been told to terminate.
async fn staying(State(pod): State<Arc<Pod>>) -> StatusCode {
    if pod.is_terminating.load(Ordering::Relaxed) { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }
}

async fn metrics(State(pod): State<Arc<Pod>>) -> Response {
    match run_on(&METRICS_THREADS, move || pod.daemon.metrics()).await {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, METRICS_TYPE)], text).into_response(),
        Ok(Err(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.message).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;
    use std::net::TcpStream;

    #[test]
    fn idle_connections_are_closed_and_keep_no_probe_out() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let address = listener.local_addr().unwrap();
        let router = axum::Router::new().route("/ready", get(async || "ready"));
        let limit = HandshakeLimit::with_timeout(4, None, Duration::from_secs(600)).unwrap();
        std::thread::spawn(move || runtime.block_on(accept_all(listener, router, limit)));
        let mut idle = Vec::from_iter((0..20).map(|_| TcpStream::connect(address).unwrap()));
        client(CONNECTION_TIMEOUT).get(format!("http://{address}/ready")).call().unwrap();
        idle[0].set_read_timeout(Some(CONNECTION_TIMEOUT)).unwrap();
        assert_eq!(idle[0].read(&mut [0]).unwrap(), 0);
    }
}
