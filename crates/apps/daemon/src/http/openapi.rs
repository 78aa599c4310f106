//! Derives the OpenAPI document from the handlers and their types. A daemon serves the committed copy, so only the check of
//! that copy needs this code.

use super::{cluster, replicas, settings, volumes, workloads};
use pollux_api::Error;
use utoipa::OpenApi;
use utoipa::openapi::security::{Http, HttpAuthScheme, SecurityScheme};
use utoipa::openapi::{Content, Ref, RefOr, ResponseBuilder, Schema};

#[derive(OpenApi)]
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

/// A variant with data is an object whose only key is the variant's name. `utoipa` would allow further keys, which `serde`
/// refuses.
fn limit_variants_to_one_key(schema: &mut RefOr<Schema>) {
    let RefOr::T(Schema::OneOf(variants)) = schema else { return };
    for variant in &mut variants.items {
        if let RefOr::T(Schema::Object(object)) = variant
            && object.properties.len() == 1
        {
            object.max_properties = Some(1);
        }
    }
}

/// Returns the OpenAPI 3.1 document of the HTTP API, as JSON.
#[must_use]
pub fn openapi_document() -> String {
    let mut document = Document::openapi();
    document.merge(workloads::Document::openapi());
    document.merge(replicas::Document::openapi());
    document.merge(volumes::Document::openapi());
    document.merge(cluster::Document::openapi());
    document.merge(settings::Document::openapi());
    let scheme = SecurityScheme::Http(Http::new(HttpAuthScheme::Bearer));
    let components = document.components.get_or_insert_default();
    components.add_security_scheme("token", scheme);
    for schema in components.schemas.values_mut() {
        limit_variants_to_one_key(schema);
    }
    for item in document.paths.paths.values_mut() {
        for operation in [&mut item.get, &mut item.put, &mut item.post, &mut item.delete].into_iter().flatten() {
            for (class, description) in [("4XX", "The request was refused."), ("5XX", "The request has failed.")] {
                let content = Content::new(Some(Ref::from_schema_name("Error")));
                let response = ResponseBuilder::new().description(description).content("application/json", content);
                operation.responses.responses.insert(class.into(), response.build().into());
            }
        }
    }
    document.to_pretty_json().expect("the document is JSON") + "\n"
}

#[cfg(test)]
mod tests {
    const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/openapi.json");
    const BLESS: &str = "POLLUX_BLESS=1 cargo test reference";

    #[test]
    fn reference_document_is_up_to_date() {
        let document = super::openapi_document();
        if std::env::var_os("POLLUX_BLESS").is_some() {
            std::fs::write(FILE, &document).unwrap();
        }
        assert!(std::fs::read_to_string(FILE).unwrap() == document, "openapi.json is out of date; run `{BLESS}`");
    }

    #[test]
    fn variant_has_no_second_key_in_the_document_or_in_a_request() {
        let request = r#"{"list": {"path": ""}, "resize": null}"#;
        serde_json::from_str::<pollux_api::VolumeRequest>(request).expect_err("a request has one variant");
        let document: serde_json::Value = serde_json::from_str(&super::openapi_document()).expect("parse it");
        for (name, schema) in document["components"]["schemas"].as_object().expect("find the schemas") {
            for variant in schema["oneOf"].as_array().into_iter().flatten() {
                assert!(variant["type"] != "object" || variant["maxProperties"] == 1, "{name}: {variant}");
            }
        }
    }
}
