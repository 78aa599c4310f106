//! The routes for a cluster's hosts, events, checks and metrics, and for this daemon's jobs.

use super::caller::Caller;
use super::routing::routes;
use super::{Accepted, ApiError, App, Reply};
use crate::requests::jobs::{Goal, Undo, job_not_found};
use crate::requests::metrics;
use crate::store::events;
use axum::body::Body;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use futures_util::StreamExt;
use pollux_api::{
    Check, Error, HostConnections, HostList, HostName, Job, JobState, LoggedEvent, StoreInfo, StoreMoveRequest,
    WebhookInfo, WebhookSettings,
};
use serde::Deserialize;
use std::time::{Duration, Instant};

/// How often a stream of events checks whether the daemon has read the store again.
const EVENTS_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often an idle stream shows that it is still open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const JOB_WAIT: Duration = Duration::from_secs(2);

routes! {
    get "/v1/hosts" => list_hosts,
    delete "/v1/hosts/{host}" => remove_host,
    put "/v1/hosts/{host}/drain" => drain_host,
    delete "/v1/hosts/{host}/drain" => undo_drain,
    get "/v1/hosts/{host}/connections" => list_connections,
    get "/v1/store" => get_store,
    post "/v1/store/move" => move_store,
    get "/v1/events" => list_events,
    get "/v1/webhook" => get_webhook,
    put "/v1/webhook" => set_webhook,
    delete "/v1/webhook" => remove_webhook,
    get "/v1/checks" => list_checks,
    get "/metrics" => get_metrics,
    get "/v1/jobs" => list_jobs,
    get "/v1/jobs/{id}" => get_job,
    post "/v1/jobs/{id}/cancel" => cancel_job,
}

/// List the hosts, and what would happen if each one failed now.
#[utoipa::path(get, path = "/v1/hosts", tag = "cluster", responses((status = 200, description = "Sorted by name.", body = HostList)))]
async fn list_hosts(State(app): State<App>) -> Reply<HostList> {
    app.run(|handler| Ok(handler.hosts())).await.map(Json)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct RemoveQuery {
    /// Remove a host that is down, and give up the data that only it has.
    #[serde(default)]
    force: bool,
}

/// Remove a host from the cluster.
#[utoipa::path(delete, path = "/v1/hosts/{host}", tag = "cluster", params(RemoveQuery), responses((status = 204, description = "Removed.")))]
async fn remove_host(
    State(app): State<App>,
    Path(host): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    app.run(move |handler| handler.remove_host(&HostName(host), query.force)).await.map(|()| StatusCode::NO_CONTENT)
}

/// Move all replicas off a host while the workloads run, and make it refuse new connections.
///
/// Cancelling the job allows replicas on the host again.
#[utoipa::path(put, path = "/v1/hosts/{host}/drain", tag = "cluster", responses((status = 202, description = "Accepted.", body = Job)))]
async fn drain_host(State(app): State<App>, Path(host): Path<String>) -> Accepted {
    app.accept(move |handler| {
        handler.set_draining(&HostName(host.clone()), true)?;
        Ok(handler.jobs.submit("drain", &host, Goal::Drained(Default::default()), Some(Undo::Drain)))
    })
    .await
}

/// List the connections that would end if a host went down.
#[utoipa::path(get, path = "/v1/hosts/{host}/connections", tag = "cluster", responses((status = 200, description = "Those of its gateway.", body = HostConnections)))]
async fn list_connections(State(app): State<App>, Path(host): Path<String>) -> Reply<HostConnections> {
    app.run(move |handler| handler.connections(&HostName(host))).await.map(Json)
}

/// Allow replicas and connections on a host again.
#[utoipa::path(delete, path = "/v1/hosts/{host}/drain", tag = "cluster", responses((status = 204, description = "The store has the change.")))]
async fn undo_drain(State(app): State<App>, Path(host): Path<String>) -> Result<StatusCode, ApiError> {
    app.run(move |handler| handler.set_draining(&HostName(host), false)).await.map(|()| StatusCode::NO_CONTENT)
}

/// Show where the store is, and which hosts do not respond.
#[utoipa::path(get, path = "/v1/store", tag = "cluster", responses((status = 200, description = "As this host sees it.", body = StoreInfo)))]
async fn get_store(State(app): State<App>) -> Reply<StoreInfo> {
    app.run(|handler| Ok(handler.store_mover.info())).await.map(Json)
}

/// Move the store while the workloads run. Only on the Unix socket, because the target may name files of this host.
#[utoipa::path(post, path = "/v1/store/move", tag = "cluster", request_body = StoreMoveRequest, responses((status = 200, description = "The store's URL.", content_type = "application/json", body = String)))]
async fn move_store(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Json(request): Json<StoreMoveRequest>,
) -> Reply<String> {
    caller.require_local()?;
    app.run(move |handler| handler.move_store(&request)).await.map(Json)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct EventsQuery {
    /// Return only events with higher numbers. The header `Last-Event-ID` overrides it.
    #[serde(default)]
    after: u64,
    /// Return server-sent events, and keep the connection open for new ones.
    #[serde(default)]
    follow: bool,
}

/// Waits for the events after `after`. Returns them as server-sent events (WHATWG HTML, 9.2), or a comment.
async fn next_events(app: &App, after: &mut u64, read_at: &mut Option<Instant>) -> String {
    let started = Instant::now();
    while started.elapsed() < KEEPALIVE_INTERVAL {
        // A new event changes the store, which makes the daemon read it.
        let snapshot_at = app.handler().shared.lock().snapshot.started_at;
        let last = *after;
        if snapshot_at != *read_at
            && let Ok(events) = app.run(move |handler| events::list(&mut handler.store, last)).await
        {
            *read_at = snapshot_at;
            *after = events.last().map_or(last, |event| event.number);
            let format = |event: &LoggedEvent| format!("id: {}\ndata: {}\n\n", event.number, serde_json::json!(event));
            if !events.is_empty() {
                return events.iter().map(format).collect();
            }
        }
        tokio::time::sleep(EVENTS_POLL_INTERVAL).await;
    }
    ":\n\n".into()
}

/// Read the cluster's events.
///
/// The cluster keeps at least the last 1,000. Their numbers have no gaps and are the same on every host, so a client can
/// resume on any host, and can tell whether it has missed some.
#[utoipa::path(get, path = "/v1/events", tag = "cluster", params(EventsQuery), responses((status = 200, description = "Oldest first.",
    content((Vec<LoggedEvent> = "application/json"), (String = "text/event-stream"))
)))]
async fn list_events(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Query(query): Query<EventsQuery>,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let after = headers.get("last-event-id").and_then(|id| id.to_str().ok()?.parse().ok()).unwrap_or(query.after);
    if !query.follow {
        return Ok(Json(app.run(move |handler| events::list(&mut handler.store, after)).await?).into_response());
    }
    let events = futures_util::stream::unfold((app.clone(), after, None), |(app, mut after, mut read_at)| async move {
        Some((Ok::<_, Error>(next_events(&app, &mut after, &mut read_at).await), (app, after, read_at)))
    });
    let body = Body::from_stream(events.take_until(caller.revoked(app)));
    Ok(([(header::CONTENT_TYPE, "text/event-stream")], body).into_response())
}

/// Show the webhook that receives the cluster's events.
#[utoipa::path(get, path = "/v1/webhook", tag = "cluster", responses((status = 200, description = "`null` if the cluster has none.", body = Option<WebhookInfo>)))]
async fn get_webhook(State(app): State<App>) -> Reply<Option<WebhookInfo>> {
    app.run(|handler| handler.webhook()).await.map(Json)
}

/// Post each later event to a URL, in order and at least once.
///
/// The events that an earlier URL has not accepted go to the new one.
#[utoipa::path(put, path = "/v1/webhook", tag = "cluster", request_body = WebhookSettings, responses((status = 200, description = "The store has the change.", body = WebhookInfo)))]
async fn set_webhook(State(app): State<App>, Json(settings): Json<WebhookSettings>) -> Reply<WebhookInfo> {
    app.run(move |handler| handler.set_webhook(settings)).await.map(Json)
}

/// Remove the webhook, and drop its pending events.
#[utoipa::path(delete, path = "/v1/webhook", tag = "cluster", responses((status = 204, description = "Removed.")))]
async fn remove_webhook(State(app): State<App>) -> Result<StatusCode, ApiError> {
    app.run(|handler| handler.remove_webhook()).await.map(|()| StatusCode::NO_CONTENT)
}

/// Check the cluster, as `pollux doctor` does.
#[utoipa::path(get, path = "/v1/checks", tag = "cluster", responses((status = 200, description = "All checks.", body = Vec<Check>)))]
async fn list_checks(State(app): State<App>) -> Reply<Vec<Check>> {
    app.run(|handler| Ok(handler.check_cluster())).await.map(Json)
}

/// Read the metrics.
#[utoipa::path(get, path = "/metrics", tag = "cluster", responses((status = 200, description = "The text format of Prometheus, version 0.0.4.", content_type = "text/plain", body = String)))]
async fn get_metrics(State(app): State<App>) -> Result<impl IntoResponse, ApiError> {
    Ok(([(header::CONTENT_TYPE, metrics::CONTENT_TYPE)], app.run(|handler| Ok(handler.metrics())).await?))
}

/// List the running and the recent jobs of this daemon.
#[utoipa::path(get, path = "/v1/jobs", tag = "jobs", responses((status = 200, description = "Oldest first, without `workload`.", body = Vec<Job>)))]
async fn list_jobs(State(app): State<App>) -> Json<Vec<Job>> {
    Json(app.handler().jobs.table.borrow().values().map(|(job, _)| Job { workload: None, ..job.clone() }).collect())
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct JobQuery {
    /// Wait up to two seconds for the job to end.
    #[serde(default)]
    wait: bool,
}

/// Show a job.
#[utoipa::path(get, path = "/v1/jobs/{id}", tag = "jobs", params(JobQuery), responses((status = 200, description = "Its state.", body = Job)))]
async fn get_job(State(app): State<App>, Path(id): Path<u64>, Query(query): Query<JobQuery>) -> Reply<Job> {
    let mut table = app.handler().jobs.table.subscribe();
    if query.wait {
        let end = table.wait_for(|table| table.get(&id).is_none_or(|(job, _)| job.state != JobState::Running));
        let _ = tokio::time::timeout(JOB_WAIT, end).await;
    }
    let job = table.borrow().get(&id).map(|(job, _)| job.clone());
    Ok(Json(job.ok_or_else(|| job_not_found(id))?))
}

/// Withdraw the request of a job whose `is_cancellable` is true.
#[utoipa::path(post, path = "/v1/jobs/{id}/cancel", tag = "jobs", responses((status = 200, description = "The store has the change.", body = Job)))]
async fn cancel_job(State(app): State<App>, Path(id): Path<u64>) -> Reply<Job> {
    app.run(move |handler| handler.cancel_job(id)).await.map(Json)
}
