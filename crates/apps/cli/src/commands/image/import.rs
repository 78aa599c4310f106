//! `pollux image import` and `resize`: third-party container images and disk images.

use crate::container::{image_error, import_stream, open_store};
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::ByteSize;
use pollux_demo::ProgressDisplay;
use pollux_image::{Image, Progress};
use std::io::IsTerminal;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

#[derive(Args, Debug)]
pub struct ImportArgs {
    /// The output of `docker save` or `skopeo copy`, a root file system as a tar archive, or a raw or qcow2 disk image with a kernel inside; it is not changed. With -, a container image is read from standard input
    file: PathBuf,
    /// The name of a container image [default: the one in the archive, or else the file's]
    #[arg(short, long, value_name = "NAME[:TAG]", conflicts_with_all = ["into", "size"])]
    tag: Option<String>,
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

impl ImportArgs {
    pub fn is_container(&self) -> bool {
        self.tag.is_some() || self.is_stream() || pollux_image::oci::is_container_image(&self.file)
    }

    fn is_standard_input(&self) -> bool {
        self.file == Path::new("-")
    }

    /// Whether the file can be read only once.
    fn is_stream(&self) -> bool {
        self.is_standard_input() || self.file.metadata().is_ok_and(|metadata| metadata.file_type().is_fifo())
    }
}

pub fn import_container(args: &ImportArgs, global: &GlobalArgs) -> Result<()> {
    let error = invalid_argument(
        "--into and --size are for disk images, and this is an archive",
        "unpack it, or leave them out",
    );
    ensure!(args.into.is_none() && args.size.is_none(), error);
    let store = open_store()?;
    let title = if args.is_standard_input() { "standard input".into() } else { args.file.display().to_string() };
    let to_error = |error| image_error("import", &title, &error);
    let name = args.tag.as_deref().map(str::parse).transpose().map_err(to_error)?;
    let image = if args.is_standard_input() {
        let error =
            invalid_argument("standard input is a terminal", "write `docker save IMAGE | pollux image import -`");
        ensure!(!std::io::stdin().is_terminal(), error);
        import_stream(&store, &mut std::io::stdin().lock(), name, &title)?
    } else if args.is_stream() {
        let mut pipe = std::fs::File::open(&args.file).with_context(|| format!("cannot open {title}"))?;
        import_stream(&store, &mut pipe, name, &title)?
    } else {
        let mut progress = ProgressDisplay::default();
        let result = store.import(&args.file, name, &mut progress);
        progress.finish();
        result.map_err(to_error)?
    };
    super::cache::print_container(&store, &image, global)
}

pub fn import_disk(args: ImportArgs) -> Result<Image> {
    let into = args.into.unwrap_or_else(|| args.file.with_extension(""));
    let into = std::path::absolute(&into).with_context(|| format!("cannot find {}", into.display()))?;
    let mut reader = crate::program::command();
    reader.args(["image", "print-boot-files", "--"]).env_remove("POLLUX_HOST").env_remove("POLLUX_CONTEXT");
    let image = pollux_image::import(&args.file, &into, reader, &mut ProgressDisplay::default())?;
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
