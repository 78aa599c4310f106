//! Serves `/ready` to kubelet, `/metrics` to Prometheus, and `/runners` and `/staying` to the other pods. None of them
//! needs a token.

use crate::observation::{Observation, revision_of};
use crate::{Pod, lock, runner};
use anyhow::{Context, Result};
use axum::extract::{Path, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use pollux_api::Role;
use pollux_kubernetes::pod::HTTP_PORT;
use pollux_vmm::error_line;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const METRICS_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";
/// Bounds the work that clients without a token can cause.
const MAX_THREADS: usize = 4;

/// Returns a client for the other pods. `timeout` covers a whole request.
pub(crate) fn client(timeout: Duration) -> ureq::Agent {
    // The container's proxy is meant for the guest.
    ureq::Agent::config_builder().proxy(None).timeout_global(Some(timeout)).build().new_agent()
}

pub(crate) fn serve(pod: &Arc<Pod>) -> Result<()> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().max_blocking_threads(MAX_THREADS).build()?;
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind((pod.ip, HTTP_PORT)))
        .with_context(|| format!("cannot listen on port {HTTP_PORT}"))?;
    let router = axum::Router::new()
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .route("/runners/{digest}", get(runners))
        .route("/staying", get(staying))
        .with_state(pod.clone());
    pod.spawn("http", move |_| {
        if let Err(error) = runtime.block_on(axum::serve(listener, router).into_future()) {
            tracing::warn!(%error, "cannot serve HTTP");
        }
    })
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
    match tokio::task::spawn_blocking(move || runner::read(&digest)).await {
        Ok(Some(bytes)) => bytes.into_response(),
        Ok(None) => StatusCode::NOT_FOUND.into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}

async fn ready(State(pod): State<Arc<Pod>>) -> Response {
    match tokio::task::spawn_blocking(move || check_ready(&pod)).await {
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
    match tokio::task::spawn_blocking(move || pod.daemon.metrics()).await {
        Ok(Ok(text)) => ([(header::CONTENT_TYPE, METRICS_TYPE)], text).into_response(),
        Ok(Err(error)) => (StatusCode::SERVICE_UNAVAILABLE, error.message).into_response(),
        Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
    }
}
