//! `pollux image import` and `resize`: third-party disk images.

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::ByteSize;
use pollux_demo::ProgressDisplay;
use pollux_image::Image;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// A raw or qcow2 disk image with a kernel inside; it is copied, not changed
    file: PathBuf,
    /// The directory to create for the kernel, initial RAM disk and disk [default: FILE without its extension]
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
    /// Enlarge the new disk to this size
    #[arg(long)]
    size: Option<ByteSize>,
}

#[derive(Args, Debug)]
pub struct ResizeArgs {
    /// A raw disk image that no VM uses
    disk: PathBuf,
    /// The new size, such as 8G
    size: ByteSize,
}

pub fn import(args: ImportArgs) -> Result<Image> {
    let into = args.into.unwrap_or_else(|| args.file.with_extension(""));
    let into = std::path::absolute(&into).with_context(|| format!("cannot find {}", into.display()))?;
    let image = pollux_image::import(&args.file, &into, &mut ProgressDisplay::default())?;
    if let Some(ByteSize(bytes)) = args.size {
        pollux_image::resize(&image.disk, bytes)?;
    }
    Ok(image)
}

pub fn resize(args: &ResizeArgs, global: &GlobalArgs) -> Result<()> {
    let bytes = args.size.0;
    if !pollux_image::resize(&args.disk, bytes)? {
        eprintln!("note: enlarge the partition and file system in the guest, with growpart and resize2fs");
    }
    global.print_message(format_args!("{} has {bytes} bytes", args.disk.display()))
}
