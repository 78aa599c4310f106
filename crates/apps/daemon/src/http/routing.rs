//! Declares the routes of a module.

/// Takes lines of the form `METHOD PATH => HANDLER`. Defines `router()`, and for the tests of the OpenAPI document `ROUTES`
/// and `Document`.
macro_rules! routes {
    ($($method:ident $path:literal => $handler:ident,)*) => {
        pub(super) fn router() -> axum::Router<App> {
            axum::Router::new()$(.route($path, axum::routing::$method($handler)))*
        }

        #[cfg(test)]
        pub(super) const ROUTES: &[[&str; 3]] = &[$([stringify!($method), $path, stringify!($handler)]),*];

        #[derive(utoipa::OpenApi)]
        #[openapi(paths($($handler),*))]
        pub(super) struct Document;
    };
}

pub(super) use routes;
