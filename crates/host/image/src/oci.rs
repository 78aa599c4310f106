//! Converts container images to root file systems. An image is an OCI layout or a Docker archive, as written by `skopeo
//! copy` and `docker save`, or the blobs that were pulled from a registry.
//!
//! ```text
//!   archive ─► manifest ─► configuration ─► command, environment, user, workdir ─┐
//!                     └──► layers ─► decompressed, verified, merged ─────────────┴─► one tar archive
//! ```
//!
//! Invariants: each decompressed layer matches its SHA-256 digest in the configuration. All reads are
//! bounded. Only the output and anonymous scratch files are written.
//!
//! Source: OCI image specification 1.1 (image layout, manifest, configuration); Docker image specification
//! 1.2.

use crate::config::{self, ImageConfig, ImageHealthCheck};
use crate::tree::{LayerTree, MAX_ENTRIES, MAX_NAME_BYTES, TreeError};
use flate2::read::MultiGzDecoder;
use pollux_fs::HeaderLimit;
use pollux_types::Hint;
use rustix::fs::{Mode, OFlags};
use ruzstd::decoding::StreamingDecoder;
use ruzstd::decoding::errors::{FrameDecoderError, ReadFrameHeaderError};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Component, Path, PathBuf};
use tar::{Archive, EntryType};

/// Maximum size of a manifest or configuration.
pub const MAX_JSON_BYTES: u64 = 8 << 20;
/// Maximum decompressed size of all layers, which is that of the largest guest memory.
const MAX_TOTAL_LAYER_BYTES: u64 = 64 << 30;
/// Docker's limit.
const MAX_LAYERS: usize = 127;
/// Maximum nesting of image indexes.
pub const MAX_INDEX_DEPTH: usize = 4;
/// The architecture of native workloads (sandboxed processes).
const ARCHITECTURE: &str = "amd64";
/// Offsets and bytes that identify a file format.
const GZIP_MAGIC: (u64, &[u8]) = (0, b"\x1f\x8b");
const TAR_MAGIC: (u64, &[u8]) = (257, b"ustar");

/// An error from importing a container image.
#[derive(Debug, thiserror::Error)]
pub enum OciError {
    /// Reading the image or writing the output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input is not a container image.
    #[error("neither manifest.json nor index.json found")]
    NotAnImage,
    /// A referenced file is missing.
    #[error("{0} is missing")]
    Missing(String),
    /// A manifest or configuration is invalid.
    #[error("invalid {name}: {reason}")]
    InvalidMetadata {
        /// The invalid file.
        name: String,
        /// The cause.
        reason: String,
    },
    /// The archive does not contain exactly one image.
    #[error("found {0} images")]
    MultipleImages(usize),
    /// The image is for another platform.
    #[error("the image is for {0}, but native workloads require linux/amd64")]
    Architecture(String),
    /// The image has too many layers.
    #[error("the image has more than {MAX_LAYERS} layers")]
    TooManyLayers,
    /// The image exceeds this many bytes.
    #[error(
        "the image is larger than {} MiB",
        .0 >> 20
    )]
    TooLarge(u64),
    /// A layer does not match its digest.
    #[error("digest mismatch in layer {0}")]
    DigestMismatch(usize),
    /// A layer is invalid.
    #[error("invalid layer {number}: {reason}")]
    Layer {
        /// The layer number, starting at 1.
        number: usize,
        /// The cause.
        reason: TreeError,
    },
}

impl Hint for OciError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::NotAnImage => Some("create the image with `docker save` or `skopeo copy`".into()),
            Self::Missing(..) => Some("save the image again".into()),
            Self::MultipleImages(..) => Some("save only the image to run".into()),
            Self::Architecture(..) => Some("choose an image for linux/amd64".into()),
            Self::TooLarge(..) => {
                Some("an image may have 64 GiB, or a third of the free disk space if that is less".into())
            }
            Self::Io(error) => error.get_ref()?.downcast_ref::<Self>()?.hint(),
            _ => None,
        }
    }
}

/// An image archive, or a directory with the same layout.
enum ImageSource<R> {
    /// An archive, with the offset and length of each file.
    Archive(R, BTreeMap<String, (u64, u64)>),
    Directory(PathBuf),
}

impl<R: Read + Seek> ImageSource<R> {
    /// Indexes the files in an archive.
    fn archive(mut file: R) -> Result<Self, OciError> {
        let len = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        let limit = HeaderLimit::without_sparse_files();
        let mut archive = Archive::new(limit.reader(&mut file));
        let mut files = BTreeMap::new();
        let mut links = Vec::new();
        let mut name_bytes = 0;
        for entry in limit.entries(archive.entries_with_seek()?) {
            let entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            let target = String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
            name_bytes += name.len() + target.len();
            if name_bytes > MAX_NAME_BYTES || files.len() + links.len() >= MAX_ENTRIES {
                let reason = "it has too many files, or their names are too long".into();
                return Err(OciError::InvalidMetadata { name: "archive".into(), reason });
            }
            let offset = entry.raw_file_position();
            let size = entry.size();
            match entry.header().entry_type() {
                EntryType::Regular if offset.checked_add(size).is_some_and(|end| end <= len) => {
                    files.insert(name, (offset, size));
                }
                // Docker saves a layer once, and links to it.
                EntryType::Symlink | EntryType::Link => {
                    links.push((name, target.trim_start_matches("../").to_owned()));
                }
                _ => {}
            }
        }
        for (name, target) in links {
            if let Some(extent) = files.get(&target).copied() {
                files.insert(name, extent);
            }
        }
        Ok(Self::Archive(file, files))
    }

    fn open(&mut self, name: &str) -> Result<Box<dyn Read + '_>, OciError> {
        match self {
            Self::Archive(file, files) => {
                let (offset, size) = *files.get(name).ok_or_else(|| OciError::Missing(name.to_owned()))?;
                file.seek(SeekFrom::Start(offset))?;
                Ok(Box::new(file.take(size)))
            }
            Self::Directory(dir) => Ok(Box::new(open_in_directory(dir, name)?)),
        }
    }

    fn read_bytes(&mut self, name: &str) -> Result<Vec<u8>, OciError> {
        let mut bytes = Vec::new();
        self.open(name)?.take(MAX_JSON_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn read_json<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, OciError> {
        parse_json(name, &self.read_bytes(name)?)
    }
}

/// Opens a regular file that a manifest names. Follows symlinks, because build tools link a layout's blobs to their cache.
fn open_in_directory(directory: &Path, name: &str) -> Result<File, OciError> {
    let invalid = |reason: &str| OciError::InvalidMetadata { name: format!("file {name:?}"), reason: reason.into() };
    if Path::new(name).components().any(|part| matches!(part, Component::RootDir | Component::ParentDir)) {
        return Err(invalid("it is outside the image"));
    }
    // Opening a FIFO would wait for a writer.
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match rustix::fs::open(directory.join(name), flags, Mode::empty()) {
        Ok(descriptor) => File::from(descriptor),
        Err(rustix::io::Errno::NOENT) => return Err(OciError::Missing(name.to_owned())),
        Err(error) => return Err(io::Error::from(error).into()),
    };
    if !file.metadata()?.is_file() {
        return Err(invalid("it is not a regular file"));
    }
    Ok(file)
}

fn parse_json<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, OciError> {
    serde_json::from_slice(bytes)
        .map_err(|error| OciError::InvalidMetadata { name: name.to_owned(), reason: error.to_string() })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Vec<String>,
    repo_tags: Option<Vec<String>>,
}

#[derive(Deserialize, Debug)]
struct Platform {
    architecture: String,
    os: String,
    variant: Option<String>,
}

/// A reference to a blob. Its fields come from an untrusted image.
#[derive(Deserialize, Debug)]
pub struct Descriptor {
    /// `sha256:` and 64 hexadecimal digits, if [`Descriptor::blob_path`] succeeds.
    pub digest: String,
    /// The blob's size in bytes.
    #[serde(default)]
    pub size: u64,
    platform: Option<Platform>,
}

impl Descriptor {
    /// Returns the path of the blob in an OCI layout. Fails unless the digest is a valid SHA-256 digest.
    pub fn blob_path(&self) -> Result<String, OciError> {
        let digits = self.digest.strip_prefix("sha256:").unwrap_or_default();
        if digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Ok(format!("blobs/sha256/{digits}"));
        }
        Err(OciError::InvalidMetadata {
            name: "manifest".into(),
            reason: format!("{:?} is not a SHA-256 digest", self.digest),
        })
    }
}

/// An image index or an image manifest.
#[derive(Deserialize, Debug)]
pub struct Manifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    /// `None` in an index.
    pub config: Option<Descriptor>,
    /// The lowest layer is the first.
    #[serde(default)]
    pub layers: Vec<Descriptor>,
}

impl Manifest {
    /// Parses the JSON of a manifest or an index.
    ///
    /// Fails with `InvalidMetadata` if the JSON is invalid, and with `TooManyLayers` for more than 127 layers.
    pub fn parse(bytes: &[u8]) -> Result<Self, OciError> {
        let manifest: Self = parse_json("manifest", bytes)?;
        if manifest.layers.len() > MAX_LAYERS { Err(OciError::TooManyLayers) } else { Ok(manifest) }
    }

    /// Returns an index's entry for linux/amd64. Of several variants it takes the lowest, which every backup's CPU can
    /// run.
    ///
    /// If no entry is for linux/amd64, it returns the only entry without a platform. Fails with `MultipleImages` if
    /// there are several, with `Architecture` if all entries are for other platforms, and with `InvalidMetadata` if
    /// there is no entry.
    pub fn select(&self) -> Result<&Descriptor, OciError> {
        let platforms = self.manifests.iter().filter_map(|image| Some((image, image.platform.as_ref()?)));
        let matching =
            platforms.clone().filter(|(_, platform)| platform.os == "linux" && platform.architecture == ARCHITECTURE);
        if let Some((image, _)) = matching.min_by_key(|(_, platform)| platform.variant.as_deref().unwrap_or("v1")) {
            return Ok(image);
        }
        let others: Vec<_> = self.manifests.iter().filter(|image| image.platform.is_none()).collect();
        match (&others[..], platforms.into_iter().next()) {
            ([image], _) => Ok(image),
            ([], Some((_, Platform { os, architecture, .. }))) => {
                Err(OciError::Architecture(format!("{os}/{architecture}")))
            }
            ([], None) => {
                let reason = "it lists no configuration and no images; Docker's schema 1 is not supported".into();
                Err(OciError::InvalidMetadata { name: "manifest".into(), reason })
            }
            _ => Err(OciError::MultipleImages(others.len())),
        }
    }

    fn files(&self, config: &Descriptor) -> Result<ImageFiles, OciError> {
        let layers = self.layers.iter().map(Descriptor::blob_path).collect::<Result<_, _>>()?;
        Ok(ImageFiles { config: config.blob_path()?, layers, name: None })
    }
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct RuntimeConfig {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
    volumes: Option<BTreeMap<String, serde_json::Value>>,
    stop_signal: Option<String>,
    healthcheck: Option<ImageHealthCheck>,
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

#[derive(Deserialize)]
struct Configuration {
    architecture: String,
    os: Option<String>,
    config: Option<RuntimeConfig>,
    rootfs: RootFs,
}

impl From<RuntimeConfig> for ImageConfig {
    fn from(config: RuntimeConfig) -> Self {
        Self {
            entrypoint: config.entrypoint.unwrap_or_default(),
            command: config.cmd.unwrap_or_default(),
            env: config.env.unwrap_or_default(),
            user: config.user.unwrap_or_default(),
            workdir: config.working_dir.unwrap_or_default(),
            ports: config.exposed_ports.unwrap_or_default().into_keys().collect(),
            volumes: config.volumes.unwrap_or_default().into_keys().collect(),
            stop_signal: config.stop_signal.unwrap_or_default(),
            health_check: config.healthcheck.unwrap_or_default(),
        }
    }
}

/// Parses the blob with an image's configuration.
///
/// Fails with `InvalidMetadata` if the blob is not the JSON of a configuration.
pub fn parse_configuration(bytes: &[u8]) -> Result<ImageConfig, OciError> {
    Ok(parse_json::<Configuration>("configuration", bytes)?.config.unwrap_or_default().into())
}

/// The paths of an image's configuration and layers.
struct ImageFiles {
    config: String,
    layers: Vec<String>,
    /// The name under which `docker save` has saved the image.
    name: Option<String>,
}

/// Finds the single linux/amd64 image in `source`.
fn find_image<R: Read + Seek>(source: &mut ImageSource<R>) -> Result<ImageFiles, OciError> {
    match source.read_json::<Vec<DockerManifest>>("manifest.json") {
        Ok(mut manifests) if manifests.len() == 1 => {
            let DockerManifest { config, layers, repo_tags } = manifests.remove(0);
            return Ok(ImageFiles { config, layers, name: repo_tags.into_iter().flatten().next() });
        }
        Ok(manifests) => return Err(OciError::MultipleImages(manifests.len())),
        Err(OciError::Missing(_)) => {}
        Err(error) => return Err(error),
    }
    let mut name = "index.json".to_owned();
    for _ in 0..MAX_INDEX_DEPTH {
        let manifest: Manifest = match source.read_json(&name) {
            Err(OciError::Missing(_)) if name == "index.json" => return Err(OciError::NotAnImage),
            manifest => manifest?,
        };
        match &manifest.config {
            Some(config) => return manifest.files(config),
            None => name = manifest.select()?.blob_path()?,
        }
    }
    Err(OciError::InvalidMetadata { name, reason: "indexes are nested too deeply".into() })
}

/// Returns the SHA-256 digest of the content as `sha256:HEX`.
///
/// Fails if `content` cannot be read.
pub fn content_digest(content: impl Read) -> io::Result<String> {
    Ok(format!("sha256:{}", pollux_fs::copy_with_digest(content, io::sink())?))
}

/// Decompresses up to `max_bytes` of a gzip or zstd stream into `to`. Any other stream is copied.
fn decompress(from: impl Read, to: &mut impl Write, max_bytes: u64) -> io::Result<u64> {
    let mut from = BufReader::with_capacity(256 << 10, from);
    match from.fill_buf()? {
        [0x1f, 0x8b, ..] => return io::copy(&mut MultiGzDecoder::new(from).take(max_bytes), to),
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {}
        _ => return io::copy(&mut from.take(max_bytes), to),
    }
    // A `zstd:chunked` layer has a frame for each file, and its index in skippable frames (RFC 8878, 3.1.2).
    let mut written = 0;
    while written < max_bytes && !from.fill_buf()?.is_empty() {
        match StreamingDecoder::new(&mut from) {
            Ok(frame) => written += io::copy(&mut frame.take(max_bytes - written), to)?,
            Err(FrameDecoderError::ReadFrameHeaderError(ReadFrameHeaderError::SkipFrame { length, .. })) => {
                io::copy(&mut from.by_ref().take(length.into()), &mut io::sink())?;
            }
            Err(error) => return Err(io::Error::other(error)),
        }
    }
    Ok(written)
}

/// Temporary space for unpacked layers.
#[derive(Debug)]
pub struct Scratch {
    /// `None` keeps the files in memory.
    directory: Option<PathBuf>,
    max_bytes: u64,
}

impl Scratch {
    /// Uses anonymous files in `directory`. An image may take a third of the free space, because it is stored as blobs,
    /// as layers and as one archive, and a decompression bomb must not fill a disk that workloads use.
    ///
    /// Fails as `statvfs(3)` does for `directory`.
    pub fn new(directory: &Path) -> io::Result<Self> {
        let space = rustix::fs::statvfs(directory)?;
        let max_bytes = MAX_TOTAL_LAYER_BYTES.min(space.f_bavail.saturating_mul(space.f_frsize) / 3);
        Ok(Self { directory: Some(directory.into()), max_bytes })
    }

    /// Fails if an image of `bytes` bytes is too large.
    pub fn check_size(&self, bytes: u64) -> Result<(), OciError> {
        if bytes > self.max_bytes { Err(OciError::TooLarge(self.max_bytes)) } else { Ok(()) }
    }

    /// Decompresses `from` into a new file, and adds its size to `used`.
    fn unpack(&self, from: impl Read, used: &mut u64) -> Result<File, OciError> {
        let mut file = match &self.directory {
            Some(directory) => tempfile::tempfile_in(directory)?,
            None => rustix::fs::memfd_create("layer", rustix::fs::MemfdFlags::CLOEXEC).map_err(io::Error::from)?.into(),
        };
        let mut writer = io::BufWriter::with_capacity(256 << 10, &file);
        *used += decompress(from, &mut writer, self.max_bytes - *used + 1)?;
        writer.flush()?;
        drop(writer);
        self.check_size(*used)?;
        file.rewind()?;
        Ok(file)
    }
}

/// One linux/amd64 image.
pub struct ContainerImage<R = File> {
    source: ImageSource<R>,
    files: ImageFiles,
}

impl ContainerImage {
    /// Opens a directory or an optionally gzipped archive, which must contain one image. As with `docker import`, the
    /// archive of a root file system becomes an image with one layer and no settings.
    ///
    /// Fails with `NotAnImage`, `Missing` or `InvalidMetadata` if the manifests are absent or invalid, with
    /// `MultipleImages` or `Architecture` if they do not select one image, with `TooLarge` if `scratch` is too small,
    /// and with `Io` if a file cannot be read or unpacked.
    pub fn open(path: &Path, scratch: &Scratch) -> Result<Self, OciError> {
        if path.is_dir() {
            return Self::find(ImageSource::Directory(path.to_owned()));
        }
        let file = File::open(path)?;
        let is_compressed = has_magic(&file, GZIP_MAGIC);
        match ImageSource::archive(if is_compressed { scratch.unpack(file, &mut 0)? } else { file })? {
            ImageSource::Archive(mut root, files)
                if files.keys().any(|name| name.starts_with("usr/") || name.starts_with("bin/")) =>
            {
                root.rewind()?;
                Self::from_root(scratch.unpack(root, &mut 0)?)
            }
            source => Self::find(source),
        }
    }

    /// Appends a configuration to the temporary file `layer`.
    fn from_root(mut layer: File) -> Result<Self, OciError> {
        let rootfs = serde_json::json!({ "diff_ids": [content_digest(&layer)?] });
        let config = serde_json::json!({ "architecture": ARCHITECTURE, "rootfs": rootfs }).to_string();
        let length = layer.stream_position()?;
        layer.write_all(config.as_bytes())?;
        let extents = [("layer".into(), (0, length)), ("config".into(), (length, config.len() as u64))];
        let files = ImageFiles { config: "config".into(), layers: vec!["layer".into()], name: None };
        Ok(Self { source: ImageSource::Archive(layer, extents.into()), files })
    }

    /// Opens the image of `manifest`, whose blobs are in the OCI layout `directory`.
    ///
    /// Fails with `NotAnImage` if `manifest` has no configuration, or as [`Descriptor::blob_path`] does. It reads no
    /// blob.
    pub fn from_layout(directory: &Path, manifest: &Manifest) -> Result<Self, OciError> {
        let files = manifest.files(manifest.config.as_ref().ok_or(OciError::NotAnImage)?)?;
        Ok(Self { source: ImageSource::Directory(directory.into()), files })
    }
}

impl<R: Read + Seek> ContainerImage<R> {
    fn find(mut source: ImageSource<R>) -> Result<Self, OciError> {
        Ok(Self { files: find_image(&mut source)?, source })
    }

    /// The name that the archive gives the image.
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.files.name.as_deref()
    }

    /// Returns the digest of the configuration, which contains the digests of all layers. Docker calls it the image ID.
    ///
    /// Fails with `Missing`, `InvalidMetadata` or `Io` if the configuration is absent, is not a regular file of the
    /// image, or cannot be read.
    pub fn id(&mut self) -> Result<String, OciError> {
        Ok(content_digest(&self.source.read_bytes(&self.files.config)?[..])?)
    }

    /// Writes the merged layers as one tar archive, whose first entry is the [`ImageConfig`].
    ///
    /// Fails with `Architecture` unless the image is for linux/amd64, with `Missing`, `InvalidMetadata`,
    /// `TooManyLayers`, `Layer` or `DigestMismatch` if it is invalid, and with `TooLarge` if its layers exceed
    /// `scratch`. It fails with `Io` after an I/O error or if the output exceeds `scratch`; `to` may then have a part
    /// of the archive.
    pub fn flatten(&mut self, scratch: &Scratch, to: impl Write) -> Result<(), OciError> {
        let Self { source, files } = self;
        let configuration: Configuration = source.read_json(&files.config)?;
        let os = configuration.os.as_deref().unwrap_or("linux");
        if (os, &*configuration.architecture) != ("linux", ARCHITECTURE) {
            return Err(OciError::Architecture(format!("{os}/{}", configuration.architecture)));
        }
        let diff_ids = configuration.rootfs.diff_ids;
        if files.layers.len() > MAX_LAYERS {
            return Err(OciError::TooManyLayers);
        } else if files.layers.len() != diff_ids.len() {
            let reason = format!("it has {} layers, and the configuration {}", files.layers.len(), diff_ids.len());
            return Err(OciError::InvalidMetadata { name: "manifest".into(), reason });
        }
        let mut tree = LayerTree::default();
        let mut used = 0;
        for (number, (layer, diff_id)) in (1..).zip(files.layers.iter().zip(diff_ids)) {
            let unpacked = scratch.unpack(source.open(layer)?, &mut used).map_err(|error| match error {
                OciError::Io(error) => OciError::Layer { number, reason: error.into() },
                other => other,
            })?;
            if content_digest(&unpacked)? != diff_id {
                return Err(OciError::DigestMismatch(number));
            }
            tree.add_layer(unpacked).map_err(|reason| OciError::Layer { number, reason })?;
        }
        let image_config = ImageConfig::from(configuration.config.unwrap_or_default());
        let text = serde_json::to_vec(&image_config).map_err(io::Error::other)?;
        if text.len() as u64 > config::MAX_CONFIG_BYTES {
            return Err(OciError::InvalidMetadata { name: files.config.clone(), reason: "larger than 1 MiB".into() });
        }
        let mut output = LimitedOutput { to, scratch, written_bytes: 0 };
        Ok(tree.write((config::CONFIG_FILE_NAME, &text), &mut output)?)
    }
}

/// The merged archive can be much larger than its layers, since it spells out each path and each implied directory.
struct LimitedOutput<'a, W> {
    to: W,
    scratch: &'a Scratch,
    written_bytes: u64,
}

impl<W: Write> Write for LimitedOutput<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.scratch.check_size(self.written_bytes + bytes.len() as u64).map_err(io::Error::other)?;
        let len = self.to.write(bytes)?;
        self.written_bytes += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

fn has_magic(file: &File, (offset, magic): (u64, &[u8])) -> bool {
    let mut found = vec![0; magic.len()];
    file.read_exact_at(&mut found, offset).is_ok() && found == magic
}

/// Returns whether `path` has one of the forms of a container image, and so is no disk image.
#[must_use]
pub fn is_container_image(path: &Path) -> bool {
    let is_archive = |file: File| has_magic(&file, GZIP_MAGIC) || has_magic(&file, TAR_MAGIC);
    path.is_dir() || (path.is_file() && File::open(path).is_ok_and(is_archive))
}

/// Fuzzing entry point. Returns whether `bytes` is a valid image.
#[doc(hidden)]
pub fn fuzz_image(bytes: &[u8]) -> bool {
    let Ok(mut image) = ImageSource::archive(Cursor::new(bytes)).and_then(ContainerImage::find) else { return false };
    let mut written = Vec::new();
    let is_valid = image.flatten(&Scratch { directory: None, max_bytes: 64 << 20 }, &mut written).is_ok();
    if is_valid {
        LayerTree::default().add_layer(Cursor::new(&written[..])).expect("the output is a valid layer");
    }
    is_valid
}

/// Fuzzing entry point. Splits `bytes` into two layers and merges them.
#[doc(hidden)]
pub fn fuzz_layer(bytes: &[u8]) {
    let (lower, upper) = bytes.split_at(bytes.len() / 1024 * 512);
    let mut tree = LayerTree::default();
    if tree.add_layer(Cursor::new(lower)).is_err() || tree.add_layer(Cursor::new(upper)).is_err() {
        return;
    }
    let mut written = Vec::new();
    if tree.write((config::CONFIG_FILE_NAME, b"{}"), &mut written).is_ok() {
        LayerTree::default().add_layer(Cursor::new(&written[..])).expect("the output is a valid layer");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tree::tests::layer;
    use ruzstd::encoding::{CompressionLevel, compress_to_vec};

    fn zstd(bytes: &[u8]) -> Vec<u8> {
        compress_to_vec(bytes, CompressionLevel::Fastest)
    }

    #[test]
    fn zstd_stream_may_have_several_frames_and_skippable_ones() {
        let skippable = b"\x50\x2a\x4d\x18\x03\0\0\0abc".to_vec();
        let stream = [skippable.clone(), zstd(b"one "), zstd(b"two"), skippable].concat();
        let mut output = Vec::new();
        assert_eq!(decompress(&stream[..], &mut output, 100).expect("decompress the stream"), 7);
        assert_eq!(output, b"one two");
    }

    #[test]
    fn decompression_stops_at_the_limit_of_all_layers() {
        let scratch = Scratch { directory: None, max_bytes: 1 << 20 };
        let zeros = vec![0; 600 << 10];
        let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        gzip.write_all(&zeros).expect("compress the layer");
        for layer in [zstd(&zeros), gzip.finish().expect("compress the layer"), zeros] {
            let mut used = 0;
            assert!(scratch.unpack(&layer[..], &mut used).is_ok());
            assert!(matches!(scratch.unpack(&layer[..], &mut used), Err(OciError::TooLarge(_))));
            assert_eq!(used, (1 << 20) + 1);
        }
    }

    #[test]
    fn merged_archive_stays_within_the_limit() {
        let scratch = Scratch { directory: None, max_bytes: 100 << 10 };
        let root = scratch.unpack(layer(&[&"a/".repeat(500)]), &mut 0).expect("the layer is small");
        let mut image = ContainerImage::from_root(root).expect("open the image");
        let mut output = Vec::new();
        let error = image.flatten(&scratch, &mut output).expect_err("a refusal");
        assert!(error.to_string().contains("is larger than"), "{error}");
        assert!(output.len() as u64 <= scratch.max_bytes);
    }

    #[test]
    fn index_of_an_archive_cannot_take_much_memory() {
        let error = |names: &[&str]| ImageSource::archive(layer(names)).err().expect("a refusal").to_string();
        assert!(error(&[&"a".repeat(2 << 20)]).contains("too long a name"));
        assert!(error(&["a".repeat(100 << 10).as_str(); 11]).contains("names are too long"));
    }

    #[test]
    fn directory_yields_only_regular_files_with_relative_names() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        rustix::fs::mkfifoat(rustix::fs::CWD, directory.path().join("fifo"), Mode::RWXU).expect("create the FIFO");
        let mut source = ImageSource::<File>::Directory(directory.path().into());
        for name in ["/etc/passwd", "../file", "fifo"] {
            assert!(matches!(source.open(name), Err(OciError::InvalidMetadata { .. })), "{name}");
        }
    }

    #[test]
    fn index_yields_the_lowest_amd64_variant() {
        let select = |platforms: &[&str]| {
            let entry = |name: &&str| {
                let [os, architecture, variant] = std::array::from_fn(|index| name.split('/').nth(index));
                let platform = serde_json::json!({ "os": os, "architecture": architecture, "variant": variant });
                serde_json::json!({ "digest": name, "platform": platform })
            };
            let index = serde_json::json!({ "manifests": Vec::from_iter(platforms.iter().map(entry)) }).to_string();
            Manifest::parse(index.as_bytes())?.select().map(|image| image.digest.clone())
        };
        let all = ["linux/arm64/v8", "windows/amd64", "linux/amd64/v3", "linux/amd64", "unknown/unknown"];
        assert_eq!(select(&all).expect("select an image"), "linux/amd64");
        assert_eq!(select(&all[..3]).expect("select an image"), "linux/amd64/v3");
        assert!(matches!(select(&all[..2]), Err(OciError::Architecture(name)) if name == "linux/arm64"));
    }
}
