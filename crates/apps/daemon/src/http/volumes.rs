//! The routes for the volumes of the cluster.

use super::audit::Detail;
use super::caller::Peer;
use super::replicas::{require_upgrade, start_session, variant_name};
use super::routing::routes;
use super::{ApiError, App, Reply};
use crate::requests::forward::{ClientLink, Destination};
use crate::store::volumes;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use pollux_api::{VolumeInfo, VolumeRequest, VolumeSettings};
use serde::Deserialize;

routes! {
    get "/v1/volumes" => list_volumes,
    post "/v1/volumes" => create_volume,
    get "/v1/volumes/{name}" => get_volume,
    delete "/v1/volumes/{name}" => remove_volume,
    post "/v1/volumes/{name}/session" => open_volume,
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    /// Ask the hosts how full the volumes of workloads are. The default is true.
    usage: Option<bool>,
}

/// List the volumes.
#[utoipa::path(get, path = "/v1/volumes", tag = "volumes", params(ListQuery), responses((status = 200, description = "Sorted by name.", body = Vec<VolumeInfo>)))]
async fn list_volumes(State(app): State<App>, Query(query): Query<ListQuery>) -> Reply<Vec<VolumeInfo>> {
    app.run(move |handler| handler.list_volumes(None, query.usage.unwrap_or(true))).await.map(Json)
}

/// Create an empty volume.
///
/// It takes no space until a workload uses it.
#[utoipa::path(post, path = "/v1/volumes", tag = "volumes", request_body = VolumeSettings, responses((status = 201, description = "The store has the volume.")))]
async fn create_volume(State(app): State<App>, Json(settings): Json<VolumeSettings>) -> impl IntoResponse {
    let subject = Detail::Subject(settings.name.chars().take(64).collect());
    (Extension(subject), app.run(|handler| handler.create_volume(settings)).await.map(|()| StatusCode::CREATED))
}

/// Show a volume.
#[utoipa::path(get, path = "/v1/volumes/{name}", tag = "volumes", responses((status = 200, description = "Its settings and its use.", body = VolumeInfo)))]
async fn get_volume(State(app): State<App>, Path(name): Path<String>) -> Reply<VolumeInfo> {
    let info =
        app.run(move |handler| handler.list_volumes(Some(&name), true)?.pop().ok_or_else(|| volumes::not_found(&name)));
    info.await.map(Json)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct RemoveQuery {
    /// Also delete the volume of a stopped workload, which gets an empty one.
    #[serde(default)]
    abandon: bool,
}

/// Delete a volume that no workload uses, with all its copies.
#[utoipa::path(delete, path = "/v1/volumes/{name}", tag = "volumes", params(RemoveQuery), responses((status = 204, description = "The hosts delete their copies.")))]
async fn remove_volume(
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Result<StatusCode, ApiError> {
    app.run(move |handler| handler.remove_volume(&name, query.abandon)).await.map(|()| StatusCode::NO_CONTENT)
}

/// Read or change the files of a volume.
///
/// The daemon routes the request to the workload's primary, or to the host with the best copy. The connection becomes a session, as with a replica.
#[utoipa::path(post, path = "/v1/volumes/{name}/session", tag = "volumes", request_body = VolumeRequest, responses((status = 101, description = "The session has started.")))]
async fn open_volume(
    State(app): State<App>,
    Path(name): Path<String>,
    mut head: Parts,
    Json(request): Json<VolumeRequest>,
) -> Result<impl IntoResponse, ApiError> {
    let upgrade = require_upgrade(&mut head)?;
    let detail = match request {
        VolumeRequest::Usage(_) | VolumeRequest::List { .. } => Detail::Unchanged,
        _ => variant_name(&request),
    };
    let link = match head.extensions.get::<Peer>() {
        Some(Peer::Unix(_)) => ClientLink::Local,
        Some(Peer::Tcp(_)) | None => ClientLink::Network,
    };
    Ok((Extension(detail), start_session(app, (upgrade, head), name, Destination::Volume(request, link))))
}
