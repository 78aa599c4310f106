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
mod replicas;
mod settings;
mod volumes;
mod workloads;

pub(crate) use listener::{restore_authority, serve};

use crate::requests::handler::Handler;
use crate::store::authenticated::Authenticated;
use axum::extract::DefaultBodyLimit;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use pollux_api::{Error, ErrorCode, Job, MAX_JSON_BYTES};
use pollux_store::AnyStore;
use std::sync::{Arc, Mutex, OnceLock};
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, OpenApi, Ref, ResponseBuilder};
use utoipa_axum::router::OpenApiRouter;

/// What the request handlers share.
#[derive(Clone)]
struct App(Arc<AppState>);

struct AppState {
    handler: Handler<Authenticated<AnyStore>>,
    /// Its holder takes no other lock.
    audit_log: Mutex<audit::AuditLog>,
    router: OnceLock<Router>,
    listener: tokio::sync::Mutex<Option<listener::TcpServer>>,
}

impl App {
    fn handler(&self) -> &Handler<Authenticated<AnyStore>> {
        &self.0.handler
    }

    /// Runs `work` on a thread that may block. The work is finished even if the client disconnects.
    async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Handler<Authenticated<AnyStore>>) -> Result<T, Error> + Send + 'static,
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
        work: impl FnOnce(&mut Handler<Authenticated<AnyStore>>) -> Result<Job, Error> + Send + 'static,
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
            InvalidArgument | InvalidRequest => StatusCode::BAD_REQUEST,
            Unauthenticated => StatusCode::UNAUTHORIZED,
            PermissionDenied => StatusCode::FORBIDDEN,
            NotFound => StatusCode::NOT_FOUND,
            AlreadyExists | NotInCluster | WrongState | Unsupported | HeldElsewhere | StateNotReached
            | AddressInUse => StatusCode::CONFLICT,
            InvalidSpec | InvalidFile | DiskError | ImageError | NetworkError | TrustError => {
                StatusCode::UNPROCESSABLE_ENTITY
            }
            Failed => StatusCode::INTERNAL_SERVER_ERROR,
            Unreachable | StoreUnavailable => StatusCode::SERVICE_UNAVAILABLE,
            NoSpace => StatusCode::INSUFFICIENT_STORAGE,
        };
        (status, Json(self.0)).into_response()
    }
}

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Pollux",
        description = "Manages a Pollux cluster. Every host serves the whole cluster. A GET request needs a token with \
            the role `read` or `admin`, and every other request needs `admin`. The Unix socket needs no token."
    ),
    security(("token" = [])),
    components(schemas(Error, pollux_api::Side, pollux_api::Interval))
)]
struct Document;

fn routes() -> (Router<App>, OpenApi) {
    let router = OpenApiRouter::with_openapi(<Document as utoipa::OpenApi>::openapi());
    let groups = [workloads::routes(), replicas::routes(), volumes::routes(), cluster::routes(), settings::routes()];
    let (router, mut document) = groups.into_iter().fold(router, OpenApiRouter::merge).split_for_parts();
    let scheme = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    document.components.get_or_insert_default().add_security_scheme("token", scheme);
    for item in document.paths.paths.values_mut() {
        for operation in [&mut item.get, &mut item.put, &mut item.post, &mut item.delete].into_iter().flatten() {
            for (class, description) in [("4XX", "The request was refused."), ("5XX", "The request has failed.")] {
                let content = Content::new(Some(Ref::from_schema_name("Error")));
                let response = ResponseBuilder::new().description(description).content("application/json", content);
                operation.responses.responses.insert(class.into(), response.build().into());
            }
        }
    }
    (router, document)
}

/// Returns the OpenAPI 3.1 document of the HTTP API, as JSON.
#[must_use]
pub fn openapi_document() -> String {
    routes().1.to_pretty_json().unwrap_or_default() + "\n"
}

fn router(app: &App) -> Router {
    let api = routes().0.layer(DefaultBodyLimit::max(MAX_JSON_BYTES));
    let guard = axum::middleware::from_fn_with_state(app.clone(), access::guard);
    // The guard is the outer service, so that it also sees the requests that match no route.
    Router::new().fallback_service(api.merge(dashboard::routes()).with_state(app.clone())).layer(guard)
}
