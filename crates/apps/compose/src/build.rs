//! Converts the key `build` to the options that `docker build`, `podman build` and `buildah build` have in common.
//!
//! Source: The Compose Specification, "Build support".

use crate::draft::Scope;
use crate::project::Build;
use crate::yaml::{Node, Parsed};
use std::path::Path;

/// The keys with a string or a list of strings, each with the option that takes one such string.
const PLAIN_OPTIONS: [(&str, &str); 8] = [
    ("target", "--target"),
    ("network", "--network"),
    ("shm_size", "--shm-size"),
    ("cache_from", "--cache-from"),
    ("cache_to", "--cache-to"),
    ("tags", "--tag"),
    ("ssh", "--ssh"),
    ("extra_hosts", "--add-host"),
];

/// Returns a directory as an absolute path, and a URL as it is.
fn location(node: &Node, text: &str) -> String {
    if text.contains("://") || text.starts_with("git@") {
        text.into()
    } else {
        node.resolve(text).display().to_string()
    }
}

pub(crate) fn read(scope: Scope<'_>, node: &Node) -> Parsed<Build> {
    let context = if node.is_map() { node.get("context") } else { Some(node) };
    let context = location(context.unwrap_or(node), &context.map_or(Ok(".".into()), Node::text)?);
    let mut build = Build { context, ..Build::default() };
    let keys = if node.is_map() { node.entries()? } else { &[] };
    for (key, value) in keys.iter().filter(|(key, value)| !value.is_null() && !key.starts_with("x-")) {
        let mut add = |option: &str, argument: String| build.options.push(format!("{option}={argument}"));
        if let Some((_, option)) = PLAIN_OPTIONS.iter().find(|(name, _)| name == key) {
            for argument in value.texts()? {
                add(option, argument);
            }
            continue;
        }
        match &**key {
            // The image is always built for the one platform that can run it.
            "context" | "platforms" => {}
            "dockerfile" if Path::new(&build.context).is_absolute() => {
                add("--file", Path::new(&build.context).join(value.text()?).display().to_string());
            }
            "dockerfile" => add("--file", value.text()?),
            "dockerfile_inline" => build.dockerfile_inline = Some(value.text()?),
            "no_cache" => add("--no-cache", value.flag()?.to_string()),
            "pull" if value.flag()? => add("--pull", "true".into()),
            "pull" => {}
            "args" | "labels" => {
                for (name, argument) in value.assignments()? {
                    if let Some(argument) = argument.or_else(|| value.origin.variables.get(&name).map(Into::into)) {
                        add(if key == "args" { "--build-arg" } else { "--label" }, format!("{name}={argument}"));
                    }
                }
            }
            "additional_contexts" => {
                for (name, path) in value.assignments()? {
                    add("--build-context", format!("{name}={}", location(value, &path.unwrap_or_default())));
                }
            }
            "secrets" => {
                for secret in value.items()? {
                    add("--secret", secret_argument(scope, secret)?);
                }
            }
            _ => return Err(value.unknown_key()),
        }
    }
    build.options.sort();
    Ok(build)
}

fn secret_argument(scope: Scope<'_>, node: &Node) -> Parsed<String> {
    let name = if node.is_map() { node.require("source")? } else { node }.text()?;
    let definition = scope.definition("secrets", &name, node)?;
    let id = node.parse_key("target")?.unwrap_or(name);
    match definition.get("environment") {
        Some(variable) => Ok(format!("id={id},env={}", variable.text()?)),
        None => Ok(format!("id={id},src={}", definition.require("file")?.host_path()?.display())),
    }
}
