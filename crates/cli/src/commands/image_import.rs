//! `pollux image import` and `resize`: disk images that others have made.

use crate::global::Global;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::ByteSize;
use pollux_demo::Bar;
use pollux_image::Image;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// A raw or qcow2 disk image with a kernel inside; it is copied, not changed
    file: PathBuf,
    /// The new directory with kernel, initial RAM disk and disk [default: FILE without its ending]
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
    /// Size of the new disk, if it is to be larger
    #[arg(long)]
    size: Option<ByteSize>,
}

#[derive(Args, Debug)]
pub struct ResizeArgs {
    /// A raw disk image that no VM uses
    disk: PathBuf,
    /// Its new size, e.g. 8G
    size: ByteSize,
}

pub fn import(args: ImportArgs) -> Result<Image> {
    let into = args.into.unwrap_or_else(|| args.file.with_extension(""));
    let into = std::path::absolute(&into).with_context(|| format!("cannot find {}", into.display()))?;
    let image = pollux_image::import(&args.file, &into, &mut Bar::default())?;
    if let Some(ByteSize(bytes)) = args.size {
        pollux_image::resize(&image.disk, bytes)?;
    }
    Ok(image)
}

pub fn resize(args: &ResizeArgs, global: &Global) -> Result<()> {
    let bytes = args.size.0;
    if !pollux_image::resize(&args.disk, bytes)? {
        eprintln!(
            "the disk is larger; its partition and file system are the guest's to enlarge (growpart, resize2fs; cloud-init does both)"
        );
    }
    global.done(format_args!("{} has {bytes} bytes", args.disk.display()))
}
