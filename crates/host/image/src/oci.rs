//! Imports container images from OCI layouts and Docker archives, as written by `skopeo copy` and `docker
//! save`.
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

use crate::config::{self, ImageConfig};
use crate::tree::{LayerTree, TreeError};
use flate2::read::MultiGzDecoder;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use tar::{Archive, EntryType};

/// Maximum size of a manifest or configuration.
const MAX_JSON_BYTES: u64 = 8 << 20;
/// Maximum decompressed size of all layers.
const MAX_TOTAL_LAYER_BYTES: u64 = 64 << 30;
/// Docker's limit.
const MAX_LAYERS: usize = 127;
/// Maximum nesting of image indexes.
const MAX_INDEX_DEPTH: usize = 4;
/// The architecture of native workloads (sandboxed processes).
const ARCHITECTURE: &str = "amd64";

/// An error from importing a container image.
#[derive(Debug, thiserror::Error)]
pub enum OciError {
    /// Reading the image or writing the output failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The input is not a container image.
    #[error(
        "neither manifest.json nor index.json found\n\
         hint: create the image with `docker save` or `skopeo copy`"
    )]
    NotAnImage,
    /// A referenced file is missing.
    #[error("{0} is missing\nhint: save the image again")]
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
    #[error("found {0} images\nhint: save only the image to run")]
    MultipleImages(usize),
    /// The image is for another platform.
    #[error(
        "the image is for {0}, but native workloads require amd64\n\
         hint: use `docker pull --platform linux/amd64`"
    )]
    Architecture(String),
    /// A layer uses zstd compression.
    #[error("zstd-compressed layers are not supported\nhint: use `skopeo copy --dest-compress-format gzip`")]
    Zstd,
    /// The image exceeds a limit.
    #[error("the image exceeds {MAX_TOTAL_LAYER_BYTES} bytes or {MAX_LAYERS} layers")]
    TooLarge,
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

/// An image archive, or a directory with the same layout.
pub(crate) enum ImageSource<R> {
    /// An archive, with the offset and length of each file.
    Archive(R, BTreeMap<String, (u64, u64)>),
    Directory(PathBuf),
}

impl<R: Read + Seek> ImageSource<R> {
    /// Indexes the files in an archive.
    pub(crate) fn archive(mut file: R) -> Result<Self, OciError> {
        let len = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        let mut archive = Archive::new(file);
        let (mut files, mut links) = (BTreeMap::new(), Vec::new());
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            let (offset, size) = (entry.raw_file_position(), entry.size());
            match entry.header().entry_type() {
                EntryType::Regular if offset.checked_add(size).is_some_and(|end| end <= len) => {
                    files.insert(name, (offset, size));
                }
                // Docker saves a layer once, and links to it.
                EntryType::Symlink | EntryType::Link => {
                    let target = entry.link_name_bytes().unwrap_or_default().into_owned();
                    links.push((name, String::from_utf8_lossy(&target).trim_start_matches("../").to_owned()));
                }
                _ => {}
            }
        }
        for (name, target) in links {
            if let Some(extent) = files.get(&target).copied() {
                files.insert(name, extent);
            }
        }
        Ok(Self::Archive(archive.into_inner(), files))
    }

    fn open(&mut self, name: &str) -> Result<Box<dyn Read + '_>, OciError> {
        let missing = || OciError::Missing(name.to_owned());
        match self {
            Self::Archive(file, files) => {
                let (offset, size) = *files.get(name).ok_or_else(missing)?;
                file.seek(SeekFrom::Start(offset))?;
                Ok(Box::new(file.take(size)))
            }
            Self::Directory(dir) => match File::open(dir.join(name)) {
                Ok(file) => Ok(Box::new(file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
                Err(error) => Err(error.into()),
            },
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

fn parse_json<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, OciError> {
    serde_json::from_slice(bytes)
        .map_err(|error| OciError::InvalidMetadata { name: name.to_owned(), reason: error.to_string() })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct DockerManifest {
    config: String,
    layers: Vec<String>,
}

#[derive(Deserialize)]
struct Platform {
    architecture: String,
    os: String,
}

#[derive(Deserialize)]
struct Descriptor {
    digest: String,
    platform: Option<Platform>,
}

impl Descriptor {
    /// Returns the path of the blob.
    fn blob_path(&self) -> Result<String, OciError> {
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
#[derive(Deserialize)]
struct Manifest {
    #[serde(default)]
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    #[serde(default)]
    layers: Vec<Descriptor>,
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
}

#[derive(Deserialize)]
struct RootFs {
    diff_ids: Vec<String>,
}

#[derive(Deserialize)]
struct Configuration {
    architecture: String,
    config: Option<RuntimeConfig>,
    rootfs: RootFs,
}

/// The paths of an image's configuration and layers.
struct ImageFiles {
    config: String,
    layers: Vec<String>,
}

/// Finds the single linux/amd64 image in `source`.
fn find_image<R: Read + Seek>(source: &mut ImageSource<R>) -> Result<ImageFiles, OciError> {
    match source.read_json::<Vec<DockerManifest>>("manifest.json") {
        Ok(mut manifests) if manifests.len() == 1 => {
            let DockerManifest { config, layers } = manifests.remove(0);
            return Ok(ImageFiles { config, layers });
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
        if let Some(config) = manifest.config {
            let layers = manifest.layers.iter().map(Descriptor::blob_path).collect::<Result<_, _>>()?;
            return Ok(ImageFiles { config: config.blob_path()?, layers });
        }
        let all = manifest.manifests;
        let matches_platform = |image: &&Descriptor| {
            image.platform.as_ref().is_none_or(|p| p.os == "linux" && p.architecture == ARCHITECTURE)
        };
        let matching: Vec<_> = all.iter().filter(matches_platform).collect();
        name = match (&matching[..], &all[..]) {
            ([image], _) => image.blob_path()?,
            ([], [other, ..]) => {
                let platform = other.platform.as_ref();
                let name = platform.map_or_else(String::new, |p| format!("{} {}", p.os, p.architecture));
                return Err(OciError::Architecture(name));
            }
            _ => return Err(OciError::MultipleImages(matching.len())),
        };
    }
    Err(OciError::InvalidMetadata { name, reason: "indexes are nested too deeply".into() })
}

/// Decompresses a layer into `scratch` and returns it with its digest. `remaining` is the byte budget for all
/// layers.
fn decompress_layer(
    mut layer: Box<dyn Read + '_>,
    scratch: File,
    remaining: &mut u64,
) -> Result<(File, String), OciError> {
    let mut magic = Vec::new();
    layer.by_ref().take(4).read_to_end(&mut magic)?;
    let kind = (magic.starts_with(&[0x1f, 0x8b]), magic == [0x28, 0xb5, 0x2f, 0xfd]);
    let stream = Cursor::new(magic).chain(layer);
    let mut reader: Box<dyn Read + '_> = match kind {
        (true, _) => Box::new(MultiGzDecoder::new(stream)),
        (_, true) => return Err(OciError::Zstd),
        _ => Box::new(stream),
    };
    let (mut hash, mut scratch, mut buffer) = (Sha256::new(), scratch, vec![0; 256 << 10]);
    loop {
        let read = reader.read(&mut buffer)?;
        if read == 0 {
            break;
        }
        *remaining = remaining.checked_sub(read as u64).ok_or(OciError::TooLarge)?;
        hash.update(&buffer[..read]);
        scratch.write_all(&buffer[..read])?;
    }
    let digits: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok((scratch, digits))
}

/// Flattens the image in `source` into one tar archive. `scratch` creates anonymous files.
pub(crate) fn convert<R: Read + Seek>(
    source: &mut ImageSource<R>,
    mut scratch: impl FnMut() -> io::Result<File>,
    to: impl Write,
) -> Result<ImageConfig, OciError> {
    let files = find_image(source)?;
    let configuration: Configuration = source.read_json(&files.config)?;
    if configuration.architecture != ARCHITECTURE {
        return Err(OciError::Architecture(configuration.architecture));
    }
    if files.layers.len() > MAX_LAYERS {
        return Err(OciError::TooLarge);
    }
    let diff_ids = configuration.rootfs.diff_ids;
    let (mut tree, mut remaining) = (LayerTree::default(), MAX_TOTAL_LAYER_BYTES);
    for (index, layer) in files.layers.iter().enumerate() {
        let number = index + 1;
        let (unpacked, digest) = decompress_layer(source.open(layer)?, scratch()?, &mut remaining)?;
        if diff_ids.get(index).and_then(|id| id.strip_prefix("sha256:")) != Some(digest.as_str()) {
            return Err(OciError::DigestMismatch(number));
        }
        tree.add_layer(unpacked).map_err(|reason| OciError::Layer { number, reason })?;
    }
    let runtime_config = configuration.config.unwrap_or_default();
    let image_config = ImageConfig {
        entrypoint: runtime_config.entrypoint.unwrap_or_default(),
        command: runtime_config.cmd.unwrap_or_default(),
        env: runtime_config.env.unwrap_or_default(),
        user: runtime_config.user.unwrap_or_default(),
        workdir: runtime_config.working_dir.unwrap_or_default(),
        ports: runtime_config.exposed_ports.unwrap_or_default().into_keys().collect(),
    };
    let text = serde_json::to_vec(&image_config).map_err(io::Error::other)?;
    tree.write((config::CONFIG_FILE_NAME, &text), to)?;
    Ok(image_config)
}

/// Returns an ID derived from the image's configuration, which contains the digests of all layers.
pub(crate) fn image_id<R: Read + Seek>(source: &mut ImageSource<R>) -> Result<String, OciError> {
    let config = find_image(source)?.config;
    let hash = Sha256::digest(source.read_bytes(&config)?);
    Ok(hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect())
}

/// Opens a directory or an optionally gzipped archive.
pub(crate) fn open(path: &Path, scratch: impl FnOnce() -> io::Result<File>) -> Result<ImageSource<File>, OciError> {
    if path.is_dir() {
        return Ok(ImageSource::Directory(path.to_owned()));
    }
    let mut file = File::open(path)?;
    let mut magic = [0; 2];
    let read = file.read(&mut magic)?;
    file.rewind()?;
    if read < 2 || magic != [0x1f, 0x8b] {
        return ImageSource::archive(file);
    }
    let mut unpacked = scratch()?;
    let copied = io::copy(&mut MultiGzDecoder::new(file).take(MAX_TOTAL_LAYER_BYTES), &mut unpacked)?;
    if copied == MAX_TOTAL_LAYER_BYTES { Err(OciError::TooLarge) } else { ImageSource::archive(unpacked) }
}

/// Fuzzing entry point. Returns whether `bytes` is a valid image.
#[doc(hidden)]
pub fn fuzz_image(bytes: &[u8]) -> bool {
    let Ok(mut source) = ImageSource::archive(Cursor::new(bytes)) else { return false };
    let create_memfd = || {
        let file = rustix::fs::memfd_create("layer", rustix::fs::MemfdFlags::CLOEXEC)?;
        Ok(File::from(file))
    };
    let mut written = Vec::new();
    let is_valid = convert(&mut source, create_memfd, &mut written).is_ok();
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
