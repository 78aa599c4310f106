//! Serves the dashboard's static files. They contain no data: the page gets all of it from the API, with a token.

use super::App;
use axum::Router;
use axum::http::header;
use axum::routing::get;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, the media type and the content of each file.
const FILES: [(&str, &str, &str); 6] = [
    ("/", "text/html; charset=utf-8", include_str!("../../dashboard/index.html")),
    ("/style.css", "text/css; charset=utf-8", include_str!("../../dashboard/style.css")),
    ("/icon.svg", "image/svg+xml", include_str!("../../dashboard/icon.svg")),
    ("/api.js", SCRIPT, include_str!("../../dashboard/api.js")),
    ("/views.js", SCRIPT, include_str!("../../dashboard/views.js")),
    ("/app.js", SCRIPT, include_str!("../../dashboard/app.js")),
];

pub(super) fn is_static_file(path: &str) -> bool {
    FILES.iter().any(|file| file.0 == path)
}

pub(super) fn routes() -> Router<App> {
    FILES.into_iter().fold(Router::new(), |router, (path, kind, content)| {
        router.route(path, get(move || async move { ([(header::CONTENT_TYPE, kind)], content) }))
    })
}
