//! `pollux image pull`, `ls` and `rm`: the image cache.

use crate::commands::list::repository;
use crate::commands::stats::decimal_size;
use crate::commands::workload::for_each_name;
use crate::container::{PullPolicy, find_or_pull, image_error, open_store};
use crate::global::GlobalArgs;
use crate::output::print_table;
use crate::template::Format;
use anyhow::Result;
use clap::Args;
use pollux_api::{Error, ErrorCode, Interval};
use pollux_demo::ProgressDisplay;
use pollux_image::Progress;
use pollux_image::cache::{self, PruneOptions};
use pollux_registry::{ImageName, ImageStore, RegistryError, StoredImage};
use std::path::PathBuf;
use std::time::Duration;

const SECONDS_PER_DAY: u64 = 24 * 3600;
const SHORT_DIGEST_CHARS: usize = 12;
const MIB: f64 = 1_048_576.0;

#[derive(Args, Debug)]
pub struct PullArgs {
    /// The image
    #[arg(value_name = "[REGISTRY/]NAME[:TAG][@DIGEST]")]
    name: String,
    /// Print only the image's name
    #[arg(short, long)]
    quiet: bool,
    /// The platform; a native workload has only this one
    #[arg(long, value_parser = ["linux/amd64"])]
    platform: Option<String>,
}

#[derive(Args, Debug)]
pub struct ListArgs {
    /// List only the container images of this repository, or with this tag
    #[arg(value_name = "NAME[:TAG]")]
    name: Option<String>,
    /// Print only the digests of the container images
    #[arg(short, long)]
    quiet: bool,
    /// Print the container images with a Go template, such as '{{.Repository}}:{{.Tag}}', or as `json`
    #[arg(long, value_name = "TEMPLATE", conflicts_with = "quiet")]
    format: Option<String>,
    /// The image cache [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
}

#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Container images to remove; workloads that have started keep their copies
    #[arg(value_name = "IMAGE", conflicts_with_all = ["older_than", "all"])]
    names: Vec<String>,
    /// The image cache [default: the user's cache directory]
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Remove images that have not been used for this long
    #[arg(long, value_name = "DURATION", default_value = "7days")]
    older_than: Interval,
    /// Remove all unused images, and the downloaded packages
    #[arg(long, conflicts_with = "older_than")]
    all: bool,
    /// Only print what would be removed
    #[arg(long)]
    dry_run: bool,
}

#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// The images; workloads that have started keep their copies
    #[arg(value_name = "IMAGE", required = true)]
    names: Vec<String>,
    /// Ignore images that do not exist
    #[arg(short, long)]
    force: bool,
}

fn cache_dir(cache: Option<PathBuf>) -> PathBuf {
    cache.unwrap_or_else(pollux_image::default_cache)
}

pub fn pull(args: &PullArgs, global: &GlobalArgs) -> Result<()> {
    let store = open_store()?;
    let image = find_or_pull(&store, &args.name, PullPolicy::Always)?;
    if args.quiet {
        return global.print(&container_json(&store, &image), &image.name);
    }
    print_container(&store, &image, global)
}

fn container_json(store: &ImageStore, image: &StoredImage) -> serde_json::Value {
    let StoredImage { name, pinned, id, .. } = image;
    let (bytes, unused) = store.usage(image);
    let path = store.archive(image).display().to_string();
    let unused_s = unused.as_secs();
    serde_json::json!({ "name": name, "pinned": pinned, "id": id, "path": path, "bytes": bytes, "unused_s": unused_s })
}

/// Prints an image that was pulled or imported.
pub fn print_container(store: &ImageStore, image: &StoredImage, global: &GlobalArgs) -> Result<()> {
    global.print(&container_json(store, image), format_args!("{} is {}", image.name, image.pinned))
}

fn short_digest(image: &StoredImage) -> &str {
    let digest = image.pinned.rsplit(':').next().unwrap_or_default();
    digest.get(..SHORT_DIGEST_CHARS).unwrap_or(digest)
}

/// Prints the fields of `docker images`.
fn print_formatted(store: &ImageStore, images: &[StoredImage], format: &str) -> Result<()> {
    let headers = serde_json::json!({
        "Repository": "REPOSITORY", "Tag": "TAG", "ID": "IMAGE ID", "Digest": "DIGEST", "Size": "SIZE",
    });
    let row = |image: &StoredImage| {
        let repository = repository(&image.name);
        serde_json::json!({
            "Repository": repository,
            "Tag": image.name[repository.len()..].strip_prefix(':').unwrap_or("<none>"),
            "ID": short_digest(image),
            "Digest": image.pinned.rsplit('@').next(),
            "Size": decimal_size(store.usage(image).0),
        })
    };
    let format = Format::parse_list(Some(format), "{{.Repository}}\t{{.Tag}}\t{{.ID}}\t{{.Size}}")?;
    format.print_list(&headers, &Vec::from_iter(images.iter().map(row)))
}

pub fn list(args: ListArgs, global: &GlobalArgs) -> Result<()> {
    let directory = cache_dir(args.cache);
    let store = ImageStore::open(&directory)?;
    let mut entries = cache::list(&directory)?;
    let mut containers = store.list().map_err(|error| image_error("list", "the images", &error))?;
    if let Some(text) = &args.name {
        let name = text.parse::<ImageName>().map_err(|cause| image_error("list", text, &cause))?.to_string();
        let has_tag = repository(text) != text;
        containers
            .retain(|image| if has_tag { image.name == name } else { repository(&image.name) == repository(&name) });
        entries.clear();
    }
    if let Some(format) = args.format.as_deref().or(args.quiet.then_some("{{.ID}}")) {
        return print_formatted(&store, &containers, format);
    }
    if global.json {
        for image in containers.iter() {
            println!("{}", container_json(&store, image));
        }
        return entries.iter().try_for_each(|entry| global.print(entry, ""));
    }
    let row = |name: &str, digest: &str, bytes: u64, unused_s: u64, state: &str| {
        let mib = bytes as f64 / MIB;
        let days = unused_s as f64 / SECONDS_PER_DAY as f64;
        [name.into(), digest.into(), format!("{mib:.1} MiB"), format!("{days:.1} days"), state.into()]
    };
    let container_rows = containers.iter().map(|image| {
        let (bytes, unused) = store.usage(image);
        row(&image.name, short_digest(image), bytes, unused.as_secs(), "")
    });
    let built_rows = entries.iter().map(|entry| {
        let state = match (entry.complete, entry.in_use) {
            (false, _) => "incomplete",
            (true, true) => "in use",
            (true, false) => "",
        };
        row(&entry.name, "-", entry.bytes, entry.unused_s, state)
    });
    print_table(["IMAGE", "DIGEST", "SIZE", "UNUSED", "STATE"], container_rows.chain(built_rows));
    Ok(())
}

/// Removes the named container images, or without names those that were not used for `unused`.
fn remove_containers(store: &ImageStore, args: &PruneArgs, unused: Duration) -> Result<(Vec<String>, u64)> {
    let error = |name: &str, error| image_error("remove", name, &error);
    let stored = store.list().map_err(|cause| error("the images", cause))?;
    let has_name = |image: &StoredImage, name: &String| image.name == *name || image.pinned == *name;
    let find = |text: &String| {
        // `image ls` shows the start of the digest.
        let has_digest = |image: &&StoredImage| {
            text.len() >= SHORT_DIGEST_CHARS && image.pinned.contains(&format!("@sha256:{text}"))
        };
        if let Some(image) = stored.iter().find(has_digest) {
            return Ok(image.pinned.clone());
        }
        let name = text.parse::<ImageName>().map_err(|cause| error(text, cause))?.to_string();
        stored
            .iter()
            .any(|image| has_name(image, &name))
            .then_some(name)
            .ok_or_else(|| error(text, RegistryError::NotStored))
    };
    let names = args.names.iter().map(find).collect::<Result<Vec<_>, _>>()?;
    let selects = |image: &StoredImage| match names.is_empty() {
        true => store.usage(image).1 >= unused,
        false => names.iter().any(|name| has_name(image, name)),
    };
    let mut progress = ProgressDisplay::default();
    let result = store.remove(selects, args.dry_run, &mut progress);
    progress.finish();
    Ok(result.map_err(|cause| error("the images", cause))?)
}

pub fn prune(args: PruneArgs, global: &GlobalArgs) -> Result<()> {
    let directory = cache_dir(args.cache.clone());
    let unused = if args.all { Duration::ZERO } else { args.older_than.0 };
    let options = PruneOptions { unused, downloads: args.all, dry_run: args.dry_run };
    let built = if args.names.is_empty() { cache::prune(&directory, options)? } else { Default::default() };
    let (containers, container_bytes) = remove_containers(&ImageStore::open(&directory)?, &args, unused)?;
    let removed = [containers, built.removed].concat();
    let bytes = container_bytes + built.bytes;
    let verb = if args.dry_run { "would be removed" } else { "removed" };
    let names: String = removed.iter().map(|name| format!("{name} {verb}\n")).collect();
    let result = serde_json::json!({ "removed": removed, "bytes": bytes, "dry_run": args.dry_run });
    global.print(&result, format_args!("{names}{:.1} MiB {verb}", bytes as f64 / MIB))
}

pub fn remove(args: &RemoveArgs, global: &GlobalArgs) -> Result<u8> {
    let is_missing =
        |error: &anyhow::Error| error.downcast_ref::<Error>().is_some_and(|error| error.code == ErrorCode::NotFound);
    for_each_name(&args.names, "remove", global, |name| {
        let names = vec![name.into()];
        match prune(
            PruneArgs { names, cache: None, older_than: Interval::millis(0), all: false, dry_run: false },
            global,
        ) {
            Err(error) if args.force && is_missing(&error) => Ok(()),
            result => result,
        }
    })
}
