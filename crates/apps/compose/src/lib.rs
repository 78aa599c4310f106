//! Reads a Compose file, and converts each service to a workload's [`Spec`].
//!
//! Invariant: every key has an effect, or is refused with its name and line. Where the effect differs from Docker's,
//! the project has a note for the user.
//!
//! Source: The Compose Specification. docs/reference/compose.md lists the supported keys.
#![forbid(unsafe_code)]

mod mounts;
mod networks;
mod service;
mod settings;
mod variables;
mod yaml;

pub use variables::{Variables, parse_env_file};

use pollux_api::{ByteSize, Error, ErrorCode, Spec};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::{Path, PathBuf};
use yaml::{Invalid, Node, Parsed};

/// The labels that say which project and which service a workload belongs to.
pub const PROJECT_LABEL: &str = "pollux.compose.project";
pub const SERVICE_LABEL: &str = "pollux.compose.service";
/// The start of one label for each named volume. The rest is its name, and the value is its mount point.
pub const VOLUME_LABEL_PREFIX: &str = "pollux.compose.volume.";
/// The names of a Compose file, in the order of preference.
pub const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml"];
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The services of a Compose file.
#[derive(Clone, PartialEq, Debug)]
pub struct Project {
    pub name: String,
    /// Each service comes after those that it depends on.
    pub services: Vec<Service>,
    /// What the user should know: differences from Docker, and variables that are not set.
    pub notes: Vec<String>,
}

/// One service.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Service {
    #[serde(rename = "service")]
    pub name: String,
    /// The services that must be in a condition before this one starts.
    pub depends_on: BTreeMap<String, Condition>,
    /// Host files and directories, each with the absolute path that it replaces in the root file system.
    pub copies: Vec<(PathBuf, PathBuf)>,
    /// The size for the volumes that the image declares.
    pub volume_size: Option<ByteSize>,
    /// The image is not pulled yet. A health check without a command takes the image's.
    pub spec: Spec,
}

/// What a service waits for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Condition {
    Started,
    Healthy,
    CompletedSuccessfully,
}

/// Where a Compose file is, and what it may refer to.
#[derive(Clone, Debug)]
pub struct Context<'a> {
    /// An absolute path. Relative paths in the file start at its directory.
    pub file: &'a Path,
    /// The project's name. The default is `COMPOSE_PROJECT_NAME`, the file's key `name`, or the directory's name.
    pub name: Option<&'a str>,
    pub variables: &'a Variables,
}

/// What the services of one file share while they are converted.
struct Scope<'a> {
    context: &'a Context<'a>,
    project: String,
    top: &'a Node,
    /// The service that uses each named volume and each writable host directory.
    volume_users: BTreeMap<String, String>,
    notes: Vec<String>,
}

/// Reads a regular UTF-8 file of at most 1 MiB.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    if !path.metadata()?.is_file() {
        return Err(std::io::Error::other("not a regular file"));
    }
    let mut text = String::new();
    match std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)? as u64 {
        ..=MAX_FILE_BYTES => Ok(text),
        _ => Err(std::io::Error::other("larger than 1 MiB")),
    }
}

impl Project {
    /// Parses the text of a Compose file. Reads the files that `env_file` names, and checks the sources of bind mounts.
    /// Fails with `InvalidSpec`, and the file, the line and the key.
    pub fn parse(text: &str, context: &Context<'_>) -> Result<Self, Error> {
        Self::convert(text, context).map_err(|Invalid { line, path, cause, hint }| {
            let parts = [format!("{}:{line}", context.file.display()), path, cause];
            let parts: Vec<_> = parts.into_iter().filter(|part| !part.is_empty()).collect();
            Error::new(ErrorCode::InvalidSpec, format!("cannot use {}", parts.join(": "))).hint(hint)
        })
    }

    fn convert(text: &str, context: &Context<'_>) -> Parsed<Self> {
        let mut unset = BTreeSet::new();
        let top = &yaml::parse(text, &mut |value| context.variables.interpolate(value, &mut unset))?;
        // `version` has had no meaning since the specification replaced the versioned formats.
        let known = ["version", "name", "services", "volumes", "networks", "secrets"];
        top.check_keys(|key| known.contains(&key) || key.starts_with("x-"))?;
        let notes = unset.iter().map(|name| format!("the variable {name} is not set, and counts as empty")).collect();
        let mut scope =
            Scope { context, project: project_name(top, context)?, top, volume_users: BTreeMap::new(), notes };
        scope.check_definitions()?;
        let nodes = top.get("services").map(Node::entries).transpose()?.filter(|nodes| !nodes.is_empty());
        let nodes = nodes.ok_or_else(|| top.invalid("the file has no services", "add the key `services`"))?;
        let mut services = Vec::<(Service, &Node)>::new();
        for (name, node) in nodes {
            let service = scope.service(name, node)?;
            if let Some((other, _)) = services.iter().find(|(other, _)| other.spec.name == service.spec.name) {
                return Err(
                    node.invalid(format!("{} has the same name", other.name), "choose another `container_name`")
                );
            }
            services.push((service, node));
        }
        let services = sort(services)?;
        Ok(Self { name: scope.project, services, notes: scope.notes })
    }
}

fn project_name(top: &Node, context: &Context<'_>) -> Parsed<String> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
    let directory =
        context.file.parent().and_then(Path::file_name).unwrap_or_default().to_string_lossy().to_lowercase();
    let chosen = context.name.or(context.variables.get("COMPOSE_PROJECT_NAME")).filter(|name| !name.is_empty());
    let name = match (chosen, top.get("name")) {
        (Some(name), _) => name.into(),
        (None, Some(node)) => node.text()?,
        (None, None) => directory.replace(|c| !is_allowed(c), "").trim_start_matches(['-', '_']).into(),
    };
    if name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed) {
        return Ok(name);
    }
    let hint = "choose one with --project-name; use lower-case letters, digits, '-' and '_'";
    Err(top.get("name").unwrap_or(top).invalid(format!("{name:?} is no valid project name"), hint))
}

/// Puts each service after its dependencies, and otherwise sorts by name.
fn sort(mut pending: Vec<(Service, &Node)>) -> Parsed<Vec<Service>> {
    pending.sort_by(|a, b| a.0.name.cmp(&b.0.name));
    let mut sorted = Vec::<Service>::new();
    while let Some((_, node)) = pending.first() {
        let is_ready =
            |service: &Service| service.depends_on.keys().all(|name| sorted.iter().any(|own| own.name == *name));
        let cycle = || node.get("depends_on").unwrap_or(node).invalid("the dependencies form a cycle", "remove one");
        let index = pending.iter().position(|(service, _)| is_ready(service)).ok_or_else(cycle)?;
        sorted.push(pending.remove(index).0);
    }
    Ok(sorted)
}

impl Scope<'_> {
    /// Returns the absolute path for a path in the file.
    fn host_path(&self, path: &str) -> PathBuf {
        let in_home = path.strip_prefix("~/").or((path == "~").then_some("")).zip(self.context.variables.get("HOME"));
        let path = in_home.map_or_else(|| path.into(), |(rest, home)| Path::new(home).join(rest));
        self.context.file.with_file_name("").join(path).components().collect()
    }

    /// Returns the top-level definition of the volume, network or secret `name`, which `user` refers to.
    fn definition<'a>(top: &'a Node, kind: &str, name: &str, user: &Node) -> Parsed<&'a Node> {
        let missing =
            || user.invalid(format!("{name:?} is not defined"), format!("add it to the top-level key `{kind}`"));
        top.get(kind).and_then(|all| all.entry(name)).ok_or_else(missing)
    }

    /// Checks the keys of all top-level volumes, networks and secrets, also of the unused ones.
    fn check_definitions(&self) -> Parsed<()> {
        let kinds = [
            ("volumes", &["name", "driver", "x-pollux"][..], "local"),
            ("networks", &["name", "driver", "external"], "bridge"),
            ("secrets", &["name", "file"], ""),
        ];
        for (kind, keys, driver) in kinds {
            for (name, node) in self.top.get(kind).map(Node::entries).transpose()?.unwrap_or_default() {
                node.check_keys(|key| keys.contains(&key))?;
                node.require_default("driver", driver)?;
                if kind != "networks" {
                    node.require_default("name", &format!("{}_{name}", self.project))?;
                }
            }
        }
        Ok(())
    }
}
