//! The HTTP API and the dashboard. docs/reference/openapi.json is generated from the routes here.
//!
//! One thread runs all connections. Everything that may wait for the store, a disk or a replica runs on a pool of other
//! threads, so a slow request delays no other.

mod access;
mod audit;
mod caller;
mod certificates;
mod cluster;
mod dashboard;
mod listener;
mod openapi;
mod readiness;
mod replicas;
mod routing;
mod settings;
mod volumes;
mod workloads;

pub(crate) use listener::{restore_authority, serve};
pub use openapi::openapi_document;

use crate::requests::handler::Handler;
use crate::store::authenticated::Authenticated;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use pollux_api::{Error, ErrorCode, Job, MAX_JSON_BYTES};
use pollux_replica::ErrorExt;
use pollux_store::ClusterStore;
use std::sync::{Arc, Mutex, OnceLock};

/// What the request handlers share.
#[derive(Clone)]
struct App(Arc<AppState>);

struct AppState {
    handler: Handler<Authenticated<ClusterStore>>,
    /// Its holder takes no other lock.
    audit_log: Mutex<audit::AuditLog>,
    router: OnceLock<Router>,
    /// The listening Unix socket.
    local_socket: std::os::unix::net::UnixListener,
    listener: tokio::sync::Mutex<Option<listener::TcpServer>>,
}

impl App {
    fn handler(&self) -> &Handler<Authenticated<ClusterStore>> {
        &self.0.handler
    }

    /// Runs `work` on a thread that may block. The work is finished even if the client disconnects.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Handler<Authenticated<ClusterStore>>) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, ApiError> {
        let mut handler = self.handler().clone();
        let (sender, receiver) = tokio::sync::oneshot::channel();
        // Tokio compiles its task code once for each type of closure.
        let task: Box<dyn FnOnce() + Send> = Box::new(move || _ = sender.send(work(&mut handler)));
        tokio::task::spawn_blocking(task).await.map_err(|error| Error::from_chain(&error))?;
        Ok(receiver.await.map_err(|error| Error::from_chain(&error))??)
    }

    /// Like [`App::run`], for a request that starts a job.
    async fn accept(
        &self,
        work: impl FnOnce(&mut Handler<Authenticated<ClusterStore>>) -> Result<Job, Error> + Send + 'static,
    ) -> Accepted {
        Ok((StatusCode::ACCEPTED, Json(self.run(work).await?)))
    }
}

type Reply<T> = Result<Json<T>, ApiError>;
type Accepted = Result<(StatusCode, Json<Job>), ApiError>;

/// An error as a response: a status code for its class, and the error as JSON.
#[derive(Debug)]
struct ApiError(Error);

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        use ErrorCode::*;
        let status = match self.0.code {
            InvalidRequest => StatusCode::BAD_REQUEST,
            Unauthenticated => StatusCode::UNAUTHORIZED,
            PermissionDenied => StatusCode::FORBIDDEN,
            NotFound => StatusCode::NOT_FOUND,
            AlreadyExists | NotInCluster | WrongState | Unsupported | HeldElsewhere | StateNotReached
            | AddressInUse => StatusCode::CONFLICT,
            InvalidArgument | InvalidSpec | InvalidFile | DiskError | ImageError | NetworkError | TrustError => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Failed => StatusCode::INTERNAL_SERVER_ERROR,
            Unreachable | StoreUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            NoSpace => StatusCode::INSUFFICIENT_STORAGE,
        };
        (status, Json(self.0)).into_response()
    }
}

fn router(app: &App) -> Router {
    let groups = [workloads::router(), replicas::router(), volumes::router(), cluster::router(), settings::router()];
    let api = groups.into_iter().fold(Router::new(), Router::merge).layer(DefaultBodyLimit::max(MAX_JSON_BYTES));
    let guard = axum::middleware::from_fn_with_state(app.clone(), access::guard);
    // The guard is the outer service, so that it also sees the requests that match no route.
    let public = dashboard::routes().merge(readiness::routes());
    Router::new().fallback_service(api.merge(public).with_state(app.clone())).layer(guard)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    /// The tests of access control take their requests from the document.
    #[test]
    fn served_document_has_exactly_the_routes() {
        let document: serde_json::Value = serde_json::from_str(settings::DOCUMENT).unwrap();
        let mut documented = BTreeSet::new();
        for (path, operations) in document["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                documented.insert([method.as_str(), path.as_str(), operation["operationId"].as_str().unwrap()]);
            }
        }
        let routes = [workloads::ROUTES, replicas::ROUTES, volumes::ROUTES, cluster::ROUTES, settings::ROUTES].concat();
        assert_eq!(documented, BTreeSet::from_iter(routes));
    }
}
