//! `pollux image pull`, `ls` and `rm`: the image cache.

use crate::container::{PullPolicy, find_or_pull, image_error, open_store};
use crate::global::GlobalArgs;
use crate::output::print_table;
use anyhow::Result;
use clap::Args;
use pollux_api::Interval;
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
}

#[derive(Args, Debug)]
pub struct ListArgs {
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

fn cache_dir(cache: Option<PathBuf>) -> PathBuf {
    cache.unwrap_or_else(pollux_image::default_cache)
}

pub fn pull(args: &PullArgs, global: &GlobalArgs) -> Result<()> {
    let store = open_store()?;
    print_container(&store, &find_or_pull(&store, &args.name, PullPolicy::Always)?, global)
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

pub fn list(args: ListArgs, global: &GlobalArgs) -> Result<()> {
    let directory = cache_dir(args.cache);
    let store = ImageStore::open(&directory)?;
    let entries = cache::list(&directory)?;
    let containers = store.list().map_err(|error| image_error("list", "the images", &error))?;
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
        let digest = image.pinned.rsplit(':').next().unwrap_or_default();
        row(&image.name, digest.get(..SHORT_DIGEST_CHARS).unwrap_or(digest), bytes, unused.as_secs(), "")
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
