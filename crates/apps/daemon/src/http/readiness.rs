//! Tells a load balancer whether to send clients to this host's published ports. It needs no token, and no store.

use super::App;
use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::get;

pub(super) const PATH: &str = "/readyz";

async fn get_readiness(State(app): State<App>) -> (StatusCode, &'static str) {
    let handler = app.handler();
    let state = handler.shared.lock();
    match state.snapshot.view.hosts.get(&handler.config.name) {
        _ if state.is_leaving => (StatusCode::SERVICE_UNAVAILABLE, "shutting down\n"),
        None => (StatusCode::SERVICE_UNAVAILABLE, "not a member yet\n"),
        Some(host) if host.draining => (StatusCode::SERVICE_UNAVAILABLE, "draining\n"),
        Some(_) if state.own_defect(&handler.config.name).is_some() => (StatusCode::SERVICE_UNAVAILABLE, "faulty\n"),
        Some(_) => (StatusCode::OK, "ready\n"),
    }
}

pub(super) fn routes() -> Router<App> {
    // HAProxy checks with `OPTIONS` by default.
    Router::new().route(PATH, get(get_readiness).options(get_readiness))
}
