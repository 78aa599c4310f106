//! Takes in container images, as `docker save` and `skopeo copy` write them: OCI layouts and Docker's own archives.
//!
//! ```text
//!   archive ─► manifest ─► configuration ─► program, environment, user, folder ─┐
//!                     └──► layers ─► unpacked, hashed, laid over each other ────┴─► one tar archive
//! ```
//!
//! Invariants: every layer is what the configuration says it is (SHA-256 of its bytes unpacked); what is read is bounded,
//! whatever the archive says; nothing is written but the result.
//!
//! Source: OCI image specification 1.1 (image layout, manifest, configuration); Docker image specification 1.2.

use crate::tree::{Tree, TreeError};
use crate::words::{self, Words};
use flate2::read::MultiGzDecoder;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Cursor, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use tar::{Archive, EntryType};

/// The longest manifest or configuration.
const TEXT_MAX: u64 = 8 << 20;
/// All layers of an image, unpacked.
const LAYERS_BYTES_MAX: u64 = 64 << 30;
/// Most layers, as Docker has it.
const LAYERS_MAX: usize = 127;
/// Lists of images in lists of images.
const DEPTH_MAX: usize = 4;
/// What programs are made for.
const ARCHITECTURE: &str = "amd64";

/// Why a container image is refused.
#[derive(Debug, thiserror::Error)]
pub enum OciError {
    /// It cannot be read, or its result not be written.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// It is none.
    #[error(
        "it is no container image: there is neither manifest.json nor index.json in it; `docker save` and `skopeo copy` write some"
    )]
    None,
    /// Something is missing.
    #[error("{0} is not in it; save it again")]
    Missing(String),
    /// Something makes no sense.
    #[error("its {name} cannot be read: {why}")]
    Text {
        /// Which part.
        name: String,
        /// Why not.
        why: String,
    },
    /// It has many.
    #[error("it holds {0} images; save the one that is to run")]
    Many(usize),
    /// It is for other machines.
    #[error(
        "it is for {0}, and native machines run amd64; save that one (docker pull --platform linux/amd64 …)"
    )]
    Architecture(String),
    /// A compression that is not known.
    #[error("a layer is compressed with zstd; save it with gzip (skopeo copy --dest-compress-format gzip …)")]
    Zstd,
    /// More than fits.
    #[error("its layers have more than {LAYERS_BYTES_MAX} bytes, or it has more than {LAYERS_MAX} of them")]
    TooLarge,
    /// A layer is not what it should be.
    #[error("layer {0} is damaged: its bytes are not those that the image was made of")]
    Damaged(usize),
    /// A layer is no good.
    #[error("layer {number} cannot be used: {why}")]
    Layer {
        /// Counted from 1.
        number: usize,
        /// Why.
        why: TreeError,
    },
}

/// An archive, or a folder with the same files in it.
pub(crate) enum Source<R> {
    /// By name: where each file begins, and how long it is.
    Archive(R, BTreeMap<String, (u64, u64)>),
    Folder(PathBuf),
}

impl<R: Read + Seek> Source<R> {
    /// Looks what is in an archive.
    pub(crate) fn archive(mut file: R) -> Result<Self, OciError> {
        let len = file.seek(SeekFrom::End(0))?;
        file.rewind()?;
        let mut archive = Archive::new(file);
        let (mut files, mut links) = (BTreeMap::new(), Vec::new());
        for entry in archive.entries_with_seek()? {
            let entry = entry?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).trim_start_matches("./").to_owned();
            let (at, size) = (entry.raw_file_position(), entry.size());
            match entry.header().entry_type() {
                EntryType::Regular if at.checked_add(size).is_some_and(|end| end <= len) => {
                    files.insert(name, (at, size));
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
            if let Some(place) = files.get(&target).copied() {
                files.insert(name, place);
            }
        }
        Ok(Self::Archive(archive.into_inner(), files))
    }

    fn open(&mut self, name: &str) -> Result<Box<dyn Read + '_>, OciError> {
        let missing = || OciError::Missing(name.to_owned());
        match self {
            Self::Archive(file, files) => {
                let (at, size) = *files.get(name).ok_or_else(missing)?;
                file.seek(SeekFrom::Start(at))?;
                Ok(Box::new(file.take(size)))
            }
            Self::Folder(folder) => match File::open(folder.join(name)) {
                Ok(file) => Ok(Box::new(file)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
                Err(error) => Err(error.into()),
            },
        }
    }

    fn bytes(&mut self, name: &str) -> Result<Vec<u8>, OciError> {
        let mut bytes = Vec::new();
        self.open(name)?.take(TEXT_MAX).read_to_end(&mut bytes)?;
        Ok(bytes)
    }

    fn text<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, OciError> {
        read_text(name, &self.bytes(name)?)
    }
}

fn read_text<T: DeserializeOwned>(name: &str, bytes: &[u8]) -> Result<T, OciError> {
    serde_json::from_slice(bytes)
        .map_err(|error| OciError::Text { name: name.to_owned(), why: error.to_string() })
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Saved {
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
    /// The file that it is of.
    fn file(&self) -> Result<String, OciError> {
        let digits = self.digest.strip_prefix("sha256:").unwrap_or_default();
        if digits.len() == 64 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
            return Ok(format!("blobs/sha256/{digits}"));
        }
        Err(OciError::Text {
            name: "manifest".into(),
            why: format!("{:?} is no SHA-256 digest", self.digest),
        })
    }
}

/// A list of images, or an image.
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
struct Run {
    user: Option<String>,
    env: Option<Vec<String>>,
    entrypoint: Option<Vec<String>>,
    cmd: Option<Vec<String>>,
    working_dir: Option<String>,
    exposed_ports: Option<BTreeMap<String, serde_json::Value>>,
}

#[derive(Deserialize)]
struct Layers {
    diff_ids: Vec<String>,
}

#[derive(Deserialize)]
struct Configuration {
    architecture: String,
    config: Option<Run>,
    rootfs: Layers,
}

/// An image, by the names of its parts.
struct Found {
    config: String,
    layers: Vec<String>,
}

/// The one image in `source` that runs here.
fn find<R: Read + Seek>(source: &mut Source<R>) -> Result<Found, OciError> {
    match source.text::<Vec<Saved>>("manifest.json") {
        Ok(mut saved) if saved.len() == 1 => {
            let Saved { config, layers } = saved.remove(0);
            return Ok(Found { config, layers });
        }
        Ok(saved) => return Err(OciError::Many(saved.len())),
        Err(OciError::Missing(_)) => {}
        Err(error) => return Err(error),
    }
    let mut name = "index.json".to_owned();
    for _ in 0..DEPTH_MAX {
        let manifest: Manifest = match source.text(&name) {
            Err(OciError::Missing(_)) if name == "index.json" => return Err(OciError::None),
            manifest => manifest?,
        };
        if let Some(config) = manifest.config {
            let layers = manifest.layers.iter().map(Descriptor::file).collect::<Result<_, _>>()?;
            return Ok(Found { config: config.file()?, layers });
        }
        let all = manifest.manifests;
        let is_ours = |image: &&Descriptor| {
            image.platform.as_ref().is_none_or(|p| p.os == "linux" && p.architecture == ARCHITECTURE)
        };
        let ours: Vec<_> = all.iter().filter(is_ours).collect();
        name = match (&ours[..], &all[..]) {
            ([image], _) => image.file()?,
            ([], [other, ..]) => {
                let platform = other.platform.as_ref();
                let name = platform.map_or_else(String::new, |p| format!("{} {}", p.os, p.architecture));
                return Err(OciError::Architecture(name));
            }
            _ => return Err(OciError::Many(ours.len())),
        };
    }
    Err(OciError::Text { name, why: "it is a list of lists without an end".into() })
}

/// Unpacks a layer to a file without a name. `left`: bytes that all may still have.
fn unpack(mut layer: Box<dyn Read + '_>, scratch: File, left: &mut u64) -> Result<(File, String), OciError> {
    let mut first = Vec::new();
    layer.by_ref().take(4).read_to_end(&mut first)?;
    let kind = (first.starts_with(&[0x1f, 0x8b]), first == [0x28, 0xb5, 0x2f, 0xfd]);
    let whole = Cursor::new(first).chain(layer);
    let mut reader: Box<dyn Read + '_> = match kind {
        (true, _) => Box::new(MultiGzDecoder::new(whole)),
        (_, true) => return Err(OciError::Zstd),
        _ => Box::new(whole),
    };
    let (mut hash, mut scratch, mut buffer) = (Sha256::new(), scratch, vec![0; 256 << 10]);
    loop {
        let read = reader.read(&mut buffer)?;
        if read == 0 {
            break;
        }
        *left = left.checked_sub(read as u64).ok_or(OciError::TooLarge)?;
        hash.update(&buffer[..read]);
        scratch.write_all(&buffer[..read])?;
    }
    let digits: String = hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect();
    Ok((scratch, digits))
}

/// Writes the image in `source` to `to` as one archive. `scratch` gives files without a name.
pub(crate) fn convert<R: Read + Seek>(
    source: &mut Source<R>,
    mut scratch: impl FnMut() -> io::Result<File>,
    to: impl Write,
) -> Result<Words, OciError> {
    let found = find(source)?;
    let configuration: Configuration = source.text(&found.config)?;
    if configuration.architecture != ARCHITECTURE {
        return Err(OciError::Architecture(configuration.architecture));
    }
    if found.layers.len() > LAYERS_MAX {
        return Err(OciError::TooLarge);
    }
    let ids = configuration.rootfs.diff_ids;
    let (mut tree, mut left) = (Tree::default(), LAYERS_BYTES_MAX);
    for (index, layer) in found.layers.iter().enumerate() {
        let number = index + 1;
        let (unpacked, digest) = unpack(source.open(layer)?, scratch()?, &mut left)?;
        if ids.get(index).and_then(|id| id.strip_prefix("sha256:")) != Some(digest.as_str()) {
            return Err(OciError::Damaged(number));
        }
        tree.add_layer(unpacked).map_err(|why| OciError::Layer { number, why })?;
    }
    let run = configuration.config.unwrap_or_default();
    let words = Words {
        entrypoint: run.entrypoint.unwrap_or_default(),
        command: run.cmd.unwrap_or_default(),
        env: run.env.unwrap_or_default(),
        user: run.user.unwrap_or_default(),
        workdir: run.working_dir.unwrap_or_default(),
        ports: run.exposed_ports.unwrap_or_default().into_keys().collect(),
    };
    let text = serde_json::to_vec(&words).map_err(io::Error::other)?;
    tree.write((words::NAME, &text), to)?;
    Ok(words)
}

/// What names the image in `source`: its configuration, which has the digests of all else.
pub(crate) fn identity<R: Read + Seek>(source: &mut Source<R>) -> Result<String, OciError> {
    let config = find(source)?.config;
    let hash = Sha256::digest(source.bytes(&config)?);
    Ok(hash.iter().take(8).map(|byte| format!("{byte:02x}")).collect())
}

/// Opens an archive, compressed or not, or a folder.
pub(crate) fn open(
    path: &Path,
    scratch: impl FnOnce() -> io::Result<File>,
) -> Result<Source<File>, OciError> {
    if path.is_dir() {
        return Ok(Source::Folder(path.to_owned()));
    }
    let mut file = File::open(path)?;
    let mut first = [0; 2];
    let read = file.read(&mut first)?;
    file.rewind()?;
    if read < 2 || first != [0x1f, 0x8b] {
        return Source::archive(file);
    }
    let mut unpacked = scratch()?;
    let copied = io::copy(&mut MultiGzDecoder::new(file).take(LAYERS_BYTES_MAX), &mut unpacked)?;
    if copied == LAYERS_BYTES_MAX { Err(OciError::TooLarge) } else { Source::archive(unpacked) }
}

/// Takes any bytes for a container image, and says whether they are one: for fuzzing.
#[doc(hidden)]
pub fn read_any_image(bytes: &[u8]) -> bool {
    let Ok(mut source) = Source::archive(Cursor::new(bytes)) else { return false };
    let memory = || {
        let file = rustix::fs::memfd_create("layer", rustix::fs::MemfdFlags::CLOEXEC)?;
        Ok(File::from(file))
    };
    let mut written = Vec::new();
    let is_one = convert(&mut source, memory, &mut written).is_ok();
    if is_one {
        Tree::default().add_layer(Cursor::new(&written[..])).expect("what was written can be read");
    }
    is_one
}

/// Takes any bytes for a layer over itself: for fuzzing.
#[doc(hidden)]
pub fn read_any_layer(bytes: &[u8]) {
    let (lower, upper) = bytes.split_at(bytes.len() / 1024 * 512);
    let mut tree = Tree::default();
    if tree.add_layer(Cursor::new(lower)).is_err() || tree.add_layer(Cursor::new(upper)).is_err() {
        return;
    }
    let mut written = Vec::new();
    if tree.write((words::NAME, b"{}"), &mut written).is_ok() {
        Tree::default().add_layer(Cursor::new(&written[..])).expect("what was written can be read");
    }
}
