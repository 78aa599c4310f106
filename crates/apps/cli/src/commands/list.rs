//! `pollux ls` and `pollux ps`. They select workloads in the same way; `ps` has the columns and fields of Docker.
//!
//! Source: Docker's reference, `docker container ls`.

use super::inspect::{Description, guest_port, with_protocol};
use super::workload;
use crate::container::open_store;
use crate::global::GlobalArgs;
use crate::output::{format_age, format_time, sanitize};
use crate::template::Format;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::{State, WorkloadInfo};
use pollux_registry::StoredImage;
use regex_lite::Regex;
use serde_json::{Value, json};
use std::mem::discriminant;
use std::str::FromStr;

const COLUMNS: &str = "{{.Names}}\t{{.Image}}\t{{.Command}}\t{{.RunningFor}}\t{{.Status}}\t{{.Protection}}\t{{.Ports}}";
const STATUSES: [&str; 7] = ["created", "restarting", "running", "removing", "paused", "exited", "dead"];
const HEALTH_STATES: [&str; 4] = ["starting", "healthy", "unhealthy", "none"];
const SHORT_COMMAND_CHARS: usize = 20;

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Print only the names
    #[arg(short, long)]
    quiet: bool,
    /// Select by name, label, status, state, health, host, ancestor, exited, volume or publish
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
    /// Print with a Go template, such as 'table {{.Names}}\t{{.Status}}', or as `json`
    #[arg(long, value_name = "TEMPLATE", conflicts_with = "quiet")]
    format: Option<String>,
}

#[derive(Args, Debug)]
pub struct PsArgs {
    /// Also list those that do not run
    #[arg(short, long)]
    all: bool,
    /// List only the workload that was created last, in any state
    #[arg(short, long, conflicts_with = "last")]
    latest: bool,
    /// List only this many of the workloads that were created last, in any state
    #[arg(short = 'n', long, value_name = "N")]
    last: Option<usize>,
    /// Shorten neither the command nor the image
    #[arg(long)]
    no_trunc: bool,
    #[command(flatten)]
    list: ListArgs,
}

#[derive(Clone, Debug)]
enum Filter {
    Name(Regex),
    /// With or without a value.
    Label(String),
    /// By Docker's name.
    Status(String),
    State(State),
    Health(String),
    /// The host of any replica.
    Host(String),
    /// A repository, or an image with its digest.
    Image(String),
    Exited(u8),
    /// A volume's name, or a mount point.
    Volume(String),
    Publish(String),
}

impl FromStr for Filter {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
        let state = serde_json::from_value(json!(value)).map(Self::State);
        Ok(match key {
            "name" | "id" => Self::Name(Regex::new(value).map_err(|error| error.to_string())?),
            "label" => Self::Label(value.into()),
            "status" if STATUSES.contains(&value) => Self::Status(value.into()),
            "status" => {
                state.map_err(|_| format!("expected one of {}, or a state of `pollux ls`", STATUSES.join(", ")))?
            }
            "state" if state.is_err() && STATUSES.contains(&value) => Self::Status(value.into()),
            "state" => state.map_err(|error| error.to_string())?,
            "health" if HEALTH_STATES.contains(&value) => Self::Health(value.into()),
            "health" => return Err(format!("expected one of {}", HEALTH_STATES.join(", "))),
            "host" => Self::Host(value.into()),
            "ancestor" => {
                Self::Image(find_image(value).map_err(|error| crate::errors::flatten(error.as_ref()).to_line())?)
            }
            "exited" => Self::Exited(value.parse().map_err(|_| "expected an exit status")?),
            "volume" => Self::Volume(value.into()),
            "publish" => Self::Publish(with_protocol(value)),
            _ => return Err("`--help` lists the keys".into()),
        })
    }
}

/// A workload has the digest of its image and no tag, so a tag is looked up in the user's store.
fn find_image(text: &str) -> Result<String> {
    let name = text.parse::<pollux_registry::ImageName>()?.to_string();
    match text {
        _ if repository(text) == text => Ok(repository(&name).into()),
        _ if text.contains('@') => Ok(name),
        _ => Ok(open_store()?.find(&name)?.context("this host has no such image; leave out the tag")?.pinned),
    }
}

/// Returns the name of an image without its tag and its digest.
pub fn repository(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or(image);
    name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(name, |(repository, _)| repository)
}

/// Returns this user's images. A specification has only the digest of its image, and they supply the tag.
fn stored_images() -> Vec<StoredImage> {
    // Without the store, the digests are shown.
    open_store().ok().and_then(|store| store.list().ok()).unwrap_or_default()
}

/// Returns the tag of the image `pinned`, or else its repository and the start of its digest.
fn short_image_name(pinned: &str, images: &[StoredImage]) -> String {
    if let Some(image) = images.iter().find(|image| image.pinned == pinned && image.name != pinned) {
        return image.name.clone();
    }
    match pinned.split_once("@sha256:") {
        Some((repository, digest)) => format!("{repository}@{digest:.12}"),
        None => pinned.into(),
    }
}

impl Filter {
    fn matches(&self, workload: &Description) -> bool {
        let info = &workload.info;
        match self {
            // Docker's names start with a slash, and patterns such as `^/web$` rely on it.
            Self::Name(pattern) => pattern.is_match(&info.name) || pattern.is_match(&format!("/{}", info.name)),
            Self::Label(label) => match label.split_once('=') {
                Some((name, value)) => info.spec.labels.get(name).is_some_and(|label| label == value),
                None => info.spec.labels.contains_key(label),
            },
            Self::Status(status) => workload.status() == status,
            Self::State(state) => info.diagnosis.state == *state,
            Self::Health(health) => workload.health().unwrap_or("none") == health,
            Self::Host(host) => info.uses_host(&pollux_api::HostName(host.clone())),
            Self::Image(name) => {
                let mut images = workload.containers().into_iter().filter_map(|container| container.image);
                images.any(|image| repository(&image) == name || image == *name)
            }
            Self::Exited(status) => workload.status() == "exited" && workload.exit_code() == *status,
            Self::Volume(name) => {
                workload.mounts().iter().any(|mount| mount["Name"] == **name || mount["Destination"] == **name)
            }
            Self::Publish(wanted) => workload
                .ports()
                .iter()
                .any(|port| guest_port(&pollux_api::spec::Port { guest_port: port.host.port(), ..*port }) == *wanted),
        }
    }
}

/// As in Docker, a workload needs all labels, and one value of each other key.
fn is_selected(filters: &[Filter], workload: &Description) -> bool {
    filters.iter().all(|filter| match filter {
        Filter::Label(_) => filter.matches(workload),
        _ => filters.iter().any(|other| discriminant(other) == discriminant(filter) && other.matches(workload)),
    })
}

fn to_row(workload: &Description, images: &[StoredImage], shortens: bool) -> Value {
    let info = &workload.info;
    let container = workload.container();
    let mut command = sanitize(&[container.entrypoint, container.command].concat().join(" "));
    if shortens && command.chars().count() > SHORT_COMMAND_CHARS {
        command = command.chars().take(SHORT_COMMAND_CHARS - 1).chain(['…']).collect();
    }
    let image = container.image.unwrap_or_else(|| "-".into());
    let ports = workload.ports().into_iter().map(|port| format!("{}->{}", port.host, guest_port(&port)));
    let mounts = workload.mounts().into_iter().filter_map(|mount| {
        [&mount["Name"], &mount["Source"]]
            .into_iter()
            .filter_map(Value::as_str)
            .find(|text| !text.is_empty())
            .map(String::from)
    });
    json!({
        "ID": info.name,
        "Names": info.name,
        "Image": if shortens { short_image_name(&image, images) } else { image },
        "Command": format!("\"{command}\""),
        "CreatedAt": info.created_ms.map(format_time).unwrap_or_default(),
        "RunningFor": info.created_ms.map_or_else(|| "-".into(), |ms| format!("{} ago", format_age(ms))),
        "State": workload.status(),
        "Status": workload.status_text(),
        "Ports": Vec::from_iter(ports).join(", "),
        "Labels": Vec::from_iter(info.spec.labels.iter().map(|(name, value)| format!("{name}={value}"))).join(","),
        "LabelMap": info.spec.labels,
        "Mounts": Vec::from_iter(mounts).join(","),
        "Networks": if info.address.is_some() { "cluster" } else { "" },
        "Protection": info.diagnosis.state,
        "Host": info.primary.as_ref().map(ToString::to_string).unwrap_or_default(),
    })
}

fn print_rows(workloads: &[Description], format: Option<&str>, shortens: bool) -> Result<()> {
    let mut headers = json!({
        "ID": "ID", "Names": "NAMES", "Image": "IMAGE", "Command": "COMMAND", "CreatedAt": "CREATED AT",
        "RunningFor": "CREATED", "State": "STATE", "Status": "STATUS", "Ports": "PORTS", "Labels": "LABELS",
        "Mounts": "MOUNTS", "Networks": "NETWORKS", "Protection": "PROTECTION", "Host": "HOST",
    });
    let labels = workloads.iter().flat_map(|workload| workload.info.spec.labels.keys());
    headers["LabelMap"] = labels.map(|name| (name.clone(), name.to_uppercase())).collect();
    let images = stored_images();
    let rows = Vec::from_iter(workloads.iter().map(|workload| to_row(workload, &images, shortens)));
    Format::parse_list(format, COLUMNS)?.print_list(&headers, &rows)
}

/// Like [`workload::all`], with a warning if the daemon could not read the store.
fn all_workloads(global: &GlobalArgs) -> Result<Vec<WorkloadInfo>> {
    let workloads = workload::all(global)?;
    if let Some(stale) = workloads.iter().find(|info| info.is_stale) {
        let name = sanitize(&stale.name);
        tracing::warn!("this list may be out of date: the store does not work; `pollux status {name}` has the cause");
    }
    Ok(workloads)
}

impl ListArgs {
    fn select(&self, global: &GlobalArgs) -> Result<Vec<Description>> {
        let mut workloads = Description::of_all(all_workloads(global)?, global);
        workloads.retain(|workload| is_selected(&self.filter, workload));
        Ok(workloads)
    }
}

fn print_names<'a>(mut names: impl Iterator<Item = &'a String>, global: &GlobalArgs) -> Result<()> {
    names.try_for_each(|name| global.print(&json!({ "name": name }), name))
}

pub fn list(args: &ListArgs, global: &GlobalArgs) -> Result<()> {
    if let Some(format) = &args.format {
        return print_rows(&args.select(global)?, Some(format), true);
    }
    // The plain list asks no primary, so that it is quick while hosts are down.
    let workloads = match args.filter.is_empty() {
        true => all_workloads(global)?,
        false => args.select(global)?.into_iter().map(|workload| workload.info).collect(),
    };
    if args.quiet {
        return print_names(workloads.iter().map(|info| &info.name), global);
    }
    if workloads.is_empty() {
        global.warn_if_in_no_cluster();
    }
    workload::print_list(workloads, global)
}

pub fn ps(args: &PsArgs, global: &GlobalArgs) -> Result<()> {
    let mut workloads = args.list.select(global)?;
    let has_status = args.list.filter.iter().any(|filter| matches!(filter, Filter::Status(_) | Filter::State(_)));
    let limit = if args.latest { Some(1) } else { args.last };
    workloads.retain(|workload| args.all || has_status || limit.is_some() || workload.is_running());
    workloads.sort_by_key(|workload| std::cmp::Reverse(workload.info.created_ms));
    workloads.truncate(limit.unwrap_or(usize::MAX));
    if args.list.quiet {
        return print_names(workloads.iter().map(|workload| &workload.info.name), global);
    }
    if workloads.is_empty() && args.list.format.is_none() {
        global.warn_if_in_no_cluster();
    }
    print_rows(&workloads, args.list.format.as_deref().or(global.json.then_some("json")), !args.no_trunc)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_has_its_tag_until_the_tag_moves() {
        let pinned = format!("host:5000/db@sha256:{}", "ab".repeat(32));
        let image = |name: &str| StoredImage {
            name: name.into(),
            pinned: pinned.clone(),
            id: String::new(),
            blobs: Vec::new(),
            archive_digest: String::new(),
        };
        assert_eq!(short_image_name(&pinned, &[image("host:5000/db:7")]), "host:5000/db:7");
        assert_eq!(short_image_name(&pinned, &[image(&pinned)]), "host:5000/db@abababababab");
        assert_eq!([&pinned, "host:5000/db:7", "host:5000/db"].map(repository), ["host:5000/db"; 3]);
    }
}
