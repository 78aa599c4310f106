//! The routes that list, create and change workloads. The doc comments of the handlers are their descriptions in the
//! OpenAPI document.

use super::audit::Detail;
use super::caller::Caller;
use super::routing::routes;
use super::{Accepted, ApiError, App, Reply};
use crate::requests::handler::IfRunning;
use crate::requests::handler::find_record_of_any_version;
use crate::requests::info;
use crate::requests::jobs::Goal;
use crate::requests::upload::Upload;
use axum::body::{BodyDataStream, Bytes};
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::{Extension, Json};
use futures_util::StreamExt;
use pollux_api::{
    Applied, CopyInfo, Error, ErrorCode, HostName, Interval, ProtectionRequest, RecoveryRequest, Side, Task,
    WorkloadInfo,
};
use pollux_api::{Job, Spec};
use serde::Deserialize;
use std::io::{self, Read};
use tokio::runtime::Handle;

routes! {
    get "/v1/workloads" => list_workloads,
    get "/v1/workloads/{name}" => get_workload,
    post "/v1/workloads" => create_workload,
    put "/v1/workloads/{name}" => apply_workload,
    post "/v1/workloads/{name}/rollback" => roll_back_workload,
    delete "/v1/workloads/{name}" => remove_workload,
    post "/v1/workloads/{name}/start" => start_workload,
    post "/v1/workloads/{name}/stop" => stop_workload,
    post "/v1/workloads/{name}/restart" => restart_workload,
    put "/v1/workloads/{name}/protection" => set_protection,
    post "/v1/workloads/{name}/switchover" => switch_over,
    post "/v1/workloads/{name}/migrate" => migrate,
    post "/v1/workloads/{name}/test-failover" => test_failover,
    get "/v1/workloads/{name}/copies" => list_copies,
    post "/v1/workloads/{name}/recover" => recover_workload,
    get "/v1/images" => list_images,
}

/// A tar archive with `spec.json` and the files that it names: `rootfs[N].tar`, `overlay[N].tar`, `bindN.tar`,
/// `filesN.tar`, `snapshot`, `kernel`, `initrd`, `bios`, `secretN`, `diskN.img` or `volumeN.img`. A symbolic link to `sha256:DIGEST` stands for an image that
/// the host has.
#[derive(utoipa::ToSchema)]
#[schema(value_type = String, format = Binary)]
struct WorkloadArchive(#[expect(dead_code, reason = "only the schema is used")] Vec<u8>);

/// Reads a request's body on a thread that may block.
struct BodyReader {
    chunks: BodyDataStream,
    rest: Bytes,
    runtime: Handle,
}

impl Read for BodyReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.rest.is_empty() {
            let Some(chunk) = self.runtime.block_on(self.chunks.next()) else { return Ok(0) };
            self.rest = chunk.map_err(io::Error::other)?;
        }
        (&self.rest.split_to(buffer.len().min(self.rest.len()))[..]).read(buffer)
    }
}

async fn receive(app: &App, request: Request) -> Result<Upload, ApiError> {
    let kind = request.headers().get(header::CONTENT_TYPE).and_then(|kind| kind.to_str().ok()?.split(';').next());
    let read = match kind.map(str::trim) {
        Some("application/json") => Upload::from_json,
        Some("application/x-tar") => Upload::from_archive,
        _ => {
            let error =
                Error::new(ErrorCode::InvalidRequest, "cannot read the request: its media type is not supported");
            return Err(error.hint("set Content-Type to application/json or application/x-tar").into());
        }
    };
    let body =
        BodyReader { chunks: request.into_body().into_data_stream(), rest: Bytes::new(), runtime: Handle::current() };
    app.run(move |handler| read(&handler.dir, body)).await
}

fn visible_to(caller: &Caller, info: WorkloadInfo) -> WorkloadInfo {
    if caller.is_admin() { info } else { info.redacted() }
}

/// List the workloads.
///
/// If the store does not work, this takes 4 s, and returns the last known state with `is_stale` set. The role `read` does
/// not see the values that may be secret, such as environment variables and command lines.
#[utoipa::path(get, path = "/v1/workloads", tag = "workloads", responses((status = 200, description = "Sorted by name.", body = Vec<WorkloadInfo>)))]
async fn list_workloads(State(app): State<App>, Extension(caller): Extension<Caller>) -> Reply<Vec<WorkloadInfo>> {
    let list = app.run(move |handler| {
        let (view, snapshot) = handler.current_view()?;
        Ok(snapshot
            .records
            .workloads
            .values()
            .map(|(_, record)| visible_to(&caller, info::stored_workload_info(&view, record)))
            .collect())
    });
    list.await.map(Json)
}

/// Show a workload.
#[utoipa::path(get, path = "/v1/workloads/{name}", tag = "workloads", responses((status = 200, description = "Its state.", body = WorkloadInfo)))]
async fn get_workload(
    State(app): State<App>,
    Extension(caller): Extension<Caller>,
    Path(name): Path<String>,
) -> Reply<WorkloadInfo> {
    let info = app.run(move |handler| {
        let (view, snapshot) = handler.current_view()?;
        let record =
            find_record_of_any_version(&snapshot, &name).map_err(|error| snapshot.error.clone().unwrap_or(error))?;
        Ok(visible_to(&caller, info::stored_workload_info(&view, record)))
    });
    info.await.map(Json)
}

/// Create a stopped workload.
///
/// The daemon pulls no image: the archive must have all files except shared disks. The daemon creates the volumes that
/// do not exist.
#[utoipa::path(
    post, path = "/v1/workloads", tag = "workloads",
    request_body(content((WorkloadArchive = "application/x-tar"))),
    responses((status = 201, description = "The store has the workload."))
)]
async fn create_workload(State(app): State<App>, request: Request) -> Result<impl IntoResponse, ApiError> {
    let upload = receive(&app, request).await?;
    let subject = Detail::Subject(upload.spec.name.chars().take(64).collect());
    Ok((Extension(subject), app.run(|handler| handler.create(upload)).await.map(|()| StatusCode::CREATED)))
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct ApplyQuery {
    /// Only return the changes.
    #[serde(default)]
    dry_run: bool,
}

/// Replace a workload's specification.
///
/// The workload restarts only if a change requires that, and keeps its disks. A file that the request lacks must be one
/// that the workload has. If the workload fails with the change, the cluster reverts it, and the job fails.
#[utoipa::path(
    put, path = "/v1/workloads/{name}", tag = "workloads", params(ApplyQuery),
    request_body(content((Spec = "application/json"), (WorkloadArchive = "application/x-tar"))),
    responses((status = 200, description = "The store has the change.", body = Applied))
)]
async fn apply_workload(
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<ApplyQuery>,
    request: Request,
) -> Reply<Applied> {
    let upload = receive(&app, request).await?;
    app.run(move |handler| handler.apply(&name, upload, query.dry_run)).await.map(Json)
}

/// Return a workload to its previous specification.
///
/// The cluster checks the change like any other. The specification that it replaces becomes the previous one.
#[utoipa::path(post, path = "/v1/workloads/{name}/rollback", tag = "workloads", responses((status = 200, description = "The store has the change.", body = Applied)))]
async fn roll_back_workload(State(app): State<App>, Path(name): Path<String>) -> Reply<Applied> {
    app.run(move |handler| handler.roll_back(&name)).await.map(Json)
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct RemoveQuery {
    /// Delete its anonymous volumes, or the disks of a VM. Named volumes stay in any case.
    #[serde(default)]
    delete_data: bool,
}

/// Remove a stopped workload from all hosts.
#[utoipa::path(delete, path = "/v1/workloads/{name}", tag = "workloads", params(RemoveQuery), responses((status = 202, description = "Accepted.", body = Job)))]
async fn remove_workload(
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<RemoveQuery>,
) -> Accepted {
    app.accept(move |handler| handler.remove(&name, query.delete_data)).await
}

/// Start a workload on the host that has its newest disks.
///
/// Cancelling the job stops the workload.
#[utoipa::path(post, path = "/v1/workloads/{name}/start", tag = "workloads", responses((status = 202, description = "Accepted.", body = Job)))]
async fn start_workload(State(app): State<App>, Path(name): Path<String>) -> Accepted {
    app.accept(move |handler| handler.start(&name, IfRunning::Keep)).await
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct StopQuery {
    /// How long the guest may take to shut down. The default is its `stop-timeout`.
    timeout: Option<Interval>,
}

/// Shut a workload down.
#[utoipa::path(post, path = "/v1/workloads/{name}/stop", tag = "workloads", params(StopQuery), responses((status = 202, description = "Accepted.", body = Job)))]
async fn stop_workload(State(app): State<App>, Path(name): Path<String>, Query(query): Query<StopQuery>) -> Accepted {
    app.accept(move |handler| handler.stop(&name, query.timeout)).await
}

/// Shut a workload down, and start it again.
#[utoipa::path(post, path = "/v1/workloads/{name}/restart", tag = "workloads", params(StopQuery), responses((status = 202, description = "Accepted.", body = Job)))]
async fn restart_workload(
    State(app): State<App>,
    Path(name): Path<String>,
    Query(query): Query<StopQuery>,
) -> Accepted {
    app.accept(move |handler| handler.start(&name, IfRunning::Restart { stop_timeout: query.timeout })).await
}

/// Enable or disable a workload's protection, or change its strategy.
///
/// Cancelling a job that enables the protection disables it again.
#[utoipa::path(put, path = "/v1/workloads/{name}/protection", tag = "protection", request_body = ProtectionRequest, responses((status = 202, description = "Accepted.", body = Job)))]
async fn set_protection(
    State(app): State<App>,
    Path(name): Path<String>,
    Json(request): Json<ProtectionRequest>,
) -> Accepted {
    app.accept(move |handler| handler.protect(&name, request.enabled, request.strategy)).await
}

/// Hand a workload over to its backup.
#[utoipa::path(post, path = "/v1/workloads/{name}/switchover", tag = "protection", responses((status = 202, description = "Accepted.", body = Job)))]
async fn switch_over(State(app): State<App>, Path(name): Path<String>) -> Accepted {
    app.accept(move |handler| handler.queue_task(&name, &Task::Switchover)).await
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct MigrateQuery {
    /// The destination.
    to: String,
    /// The replica to move. The default is the primary.
    #[serde(default)]
    side: Side,
}

/// Move a replica to another host while the workload runs.
///
/// Cancelling the job leaves the replicas where they are then.
#[utoipa::path(post, path = "/v1/workloads/{name}/migrate", tag = "protection", params(MigrateQuery), responses((status = 202, description = "Accepted.", body = Job)))]
async fn migrate(State(app): State<App>, Path(name): Path<String>, Query(query): Query<MigrateQuery>) -> Accepted {
    app.accept(move |handler| handler.queue_task(&name, &Task::Migrate { side: query.side, to: HostName(query.to) }))
        .await
}

#[derive(Deserialize, utoipa::IntoParams)]
#[serde(deny_unknown_fields)]
struct SideQuery {
    /// The replica to kill. The default is the primary.
    #[serde(default)]
    side: Side,
}

/// Kill a replica with SIGKILL.
#[utoipa::path(post, path = "/v1/workloads/{name}/test-failover", tag = "protection", params(SideQuery), responses((status = 202, description = "Accepted.", body = Job)))]
async fn test_failover(State(app): State<App>, Path(name): Path<String>, Query(query): Query<SideQuery>) -> Accepted {
    app.accept(move |handler| handler.queue_task(&name, &Task::Kill { side: query.side })).await
}

/// List the copies of a workload's disks, also after its removal.
#[utoipa::path(get, path = "/v1/workloads/{name}/copies", tag = "workloads", responses((status = 200, description = "Newest first.", body = Vec<CopyInfo>)))]
async fn list_copies(State(app): State<App>, Path(name): Path<String>) -> Reply<Vec<CopyInfo>> {
    app.run(move |handler| handler.copies(&name)).await.map(Json)
}

/// Start a workload from one copy of its disks.
#[utoipa::path(post, path = "/v1/workloads/{name}/recover", tag = "workloads", request_body = RecoveryRequest, responses((status = 202, description = "Accepted.", body = Job)))]
async fn recover_workload(
    State(app): State<App>,
    Path(name): Path<String>,
    Json(request): Json<RecoveryRequest>,
) -> Accepted {
    app.accept(move |handler| {
        handler.recover(&name, &request.from, &request.accepted_losses)?;
        Ok(handler.jobs.submit("recover", &name, Goal::Recovered, None))
    })
    .await
}

/// List the images that this host has.
#[utoipa::path(get, path = "/v1/images", tag = "workloads", responses((status = 200, description = "SHA-256 digests in hexadecimal.", body = Vec<String>)))]
async fn list_images(State(app): State<App>) -> Reply<Vec<String>> {
    app.run(|handler| Ok(handler.dir.list_images())).await.map(Json)
}
