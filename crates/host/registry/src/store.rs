//! A user's container images, in `containers/` of the image cache.
//!
//! ```text
//!   index.json        the names, each with its digests
//!   roots/ID.tar      an image as one archive; ID is the digest of its configuration
//!   blobs/sha256/…    the layers as the registry has sent them, so that another image need not download them again
//! ```
//!
//! Invariant: an image is in the index only after its archive is complete. Readers take no lock. A workload needs its
//! archive only until it has started, or until a daemon has copied it, so an image can be removed at any time.

use crate::http::Session;
use crate::{ImageName, RegistryError, RegistrySettings};
use pollux_image::Progress;
use pollux_image::oci::{self, ContainerImage, OciError, Scratch};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

const INDEX_FILE: &str = "index.json";
const ROOTS: &str = "roots";
const BLOBS: &str = "blobs/sha256";
/// How much of a stream is stored between two checks of its size.
const STREAM_CHUNK_BYTES: u64 = 16 << 20;

/// An image under one of its names.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredImage {
    /// `REPOSITORY:TAG`. It equals `pinned` if the image was pulled by its digest, or if its tag has moved on.
    pub name: String,
    /// `REPOSITORY@DIGEST`, with the digest that the registry has for the name, or the ID of an imported image.
    pub pinned: String,
    /// The digest of the image's configuration, as `sha256:HEX`.
    pub id: String,
    /// The digests of its downloaded blobs.
    pub blobs: Vec<String>,
    /// The SHA-256 digest of its archive, in hexadecimal.
    pub archive_digest: String,
}

/// The store in one directory, which is created when it is first written.
///
/// An operation fails with `Store` if the store's files cannot be read, written or locked, and with `DamagedList` if
/// the list of images cannot be parsed.
#[derive(Clone, Debug)]
pub struct ImageStore {
    directory: PathBuf,
}

fn hex(digest: &str) -> &str {
    digest.trim_start_matches("sha256:")
}

impl ImageStore {
    /// Returns the store in the image cache `cache`.
    ///
    /// Fails if `cache` is empty, or is relative and the working directory cannot be determined.
    pub fn open(cache: &Path) -> io::Result<Self> {
        Ok(Self { directory: std::path::absolute(cache)?.join("containers") })
    }

    /// The path of the image's root file system archive.
    #[must_use]
    pub fn archive(&self, image: &StoredImage) -> PathBuf {
        self.directory.join(ROOTS).join(hex(&image.id)).with_extension("tar")
    }

    /// Returns the SHA-256 digest of the file at `path` in hexadecimal, if that is an archive of this store.
    #[must_use]
    pub fn archive_digest(&self, path: &Path) -> Option<String> {
        Some(self.list().ok()?.into_iter().find(|image| self.archive(image) == path)?.archive_digest)
    }

    /// Returns the archive's size in bytes, and how long ago the image was last used.
    #[must_use]
    pub fn usage(&self, image: &StoredImage) -> (u64, Duration) {
        let usage =
            |metadata: fs::Metadata| Some((metadata.len(), metadata.modified().ok()?.elapsed().unwrap_or_default()));
        self.archive(image).metadata().ok().and_then(usage).unwrap_or_default()
    }

    /// Lists the images, sorted by name.
    ///
    /// Fails as described at [`ImageStore`].
    pub fn list(&self) -> Result<Vec<StoredImage>, RegistryError> {
        let path = self.directory.join(INDEX_FILE);
        let bytes = match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            bytes => bytes?,
        };
        let damaged = |_| RegistryError::DamagedList { path };
        let images: Vec<StoredImage> = serde_json::from_slice(&bytes).map_err(damaged)?;
        Ok(images.into_iter().filter(|image| self.archive(image).is_file()).collect())
    }

    /// Returns the image with this tag or digest, and records its use.
    ///
    /// Fails with `InvalidName` if `name` is neither stored nor valid, or as described at [`ImageStore`].
    pub fn find(&self, name: &str) -> Result<Option<StoredImage>, RegistryError> {
        let images = self.list()?;
        let find = |name: &str| images.iter().find(|image| image.name == name || image.pinned == name).cloned();
        // Parsing takes 50 ms for a regular expression, and most names are in their shortest form already.
        let image = match find(name).or_else(|| find(&format!("{name}:latest"))) {
            None => find(&name.parse::<ImageName>()?.to_string()),
            image => image,
        };
        if let Some(image) = &image {
            self.mark_used(image);
        }
        Ok(image)
    }

    fn mark_used(&self, image: &StoredImage) {
        // A store that this process cannot write is not pruned by it either.
        let _ = File::open(self.archive(image)).and_then(|file| file.set_modified(SystemTime::now()));
    }

    fn create_directories(&self) -> io::Result<()> {
        // A private image is as confidential as the login for it.
        for directory in [ROOTS, BLOBS] {
            DirBuilder::new().recursive(true).mode(0o700).create(self.directory.join(directory))?;
        }
        Ok(())
    }

    fn lock(&self, progress: &mut dyn Progress) -> Result<File, RegistryError> {
        self.create_directories()?;
        Ok(pollux_image::lock(&self.directory, progress).map_err(io::Error::other)?)
    }

    /// Asks the mirrors, and then the registry, which image has `name` now. Downloads the blobs that the store lacks.
    ///
    /// Fails as [`crate::fetch_config`] does, with `Image` if the image is too large or a layer is invalid, or as
    /// described at [`ImageStore`]. The next pull resumes an interrupted download.
    pub fn pull(
        &self,
        name: &ImageName,
        settings: &RegistrySettings,
        progress: &mut dyn Progress,
    ) -> Result<StoredImage, RegistryError> {
        let _lock = self.lock(progress)?;
        let registry = name.registry.as_str();
        for mirror in settings.mirrors_of(registry) {
            match self.pull_from(name, mirror, settings, progress) {
                Ok(image) => return Ok(image),
                Err(error) => progress.note(&format!("skipping a mirror: {error}")),
            }
        }
        self.pull_from(name, registry, settings, progress)
    }

    fn pull_from(
        &self,
        name: &ImageName,
        registry: &str,
        settings: &RegistrySettings,
        progress: &mut dyn Progress,
    ) -> Result<StoredImage, RegistryError> {
        progress.step(&format!("asking {registry} for {name}"), 1, 3);
        let mut session = Session::new(name, registry, settings)?;
        let (digest, manifest) = session.manifest(name)?;
        let blobs: Vec<_> = manifest.config.iter().chain(&manifest.layers).collect();
        let total = blobs.iter().fold(0, |total: u64, blob| total.saturating_add(blob.size));
        let scratch = Scratch::new(&self.directory)?;
        scratch.check_size(total)?;
        if blobs[0].size > oci::MAX_JSON_BYTES {
            return Err(OciError::InvalidMetadata { name: "configuration".into(), reason: "too large".into() }.into());
        }
        progress.step(&format!("downloading {:.1} MiB", total as f64 / 1_048_576.0), 2, 3);
        let mut done = 0;
        for blob in &blobs {
            let path = self.directory.join(blob.blob_path()?);
            if !path.is_file() {
                session.download(blob, &path, &mut |bytes| progress.advance(total.min(done + bytes), total))?;
            }
            done += blob.size;
        }
        progress.step("merging the layers", 3, 3);
        let blobs = blobs.iter().map(|blob| blob.digest.clone()).collect();
        self.add(name, ContainerImage::from_layout(&self.directory, &manifest)?, &scratch, Some((digest, blobs)))
    }

    /// Imports the output of `docker save` or `skopeo copy`. The default name is the one in the archive, or else the
    /// file's.
    ///
    /// Fails with `Image` if `path` is not one usable image, with `InvalidName` if the name is invalid or has a
    /// digest, or as described at [`ImageStore`].
    pub fn import(
        &self,
        path: &Path,
        name: Option<ImageName>,
        progress: &mut dyn Progress,
    ) -> Result<StoredImage, RegistryError> {
        let _lock = self.lock(progress)?;
        let scratch = Scratch::new(&self.directory)?;
        progress.step("merging the layers", 1, 1);
        let image = ContainerImage::open(path, &scratch)?;
        let file_name = path.file_name().unwrap_or_default().to_string_lossy();
        let default_name = image.name().or(file_name.split('.').next()).unwrap_or_default();
        let name = name.map_or_else(|| default_name.parse(), Ok)?;
        self.add_imported(&name, image, &scratch)
    }

    /// Like [`ImageStore::import`], for an archive that can be read only once, such as a pipe. It is read to its end.
    ///
    /// Fails as that does, with `Store` if `archive` fails, and with `Unnamed` if the image gets no name.
    pub fn import_stream(
        &self,
        archive: &mut dyn Read,
        name: Option<ImageName>,
        progress: &mut dyn Progress,
    ) -> Result<StoredImage, RegistryError> {
        // The lock is taken later, because the writer of a pipe may take long.
        self.create_directories()?;
        let scratch = Scratch::new(&self.directory)?;
        progress.step("reading the archive", 1, 2);
        let mut file = tempfile::tempfile_in(&self.directory)?;
        let mut total_bytes = 0;
        loop {
            let bytes = io::copy(&mut archive.take(STREAM_CHUNK_BYTES), &mut file)?;
            total_bytes += bytes;
            scratch.check_size(total_bytes)?;
            if bytes < STREAM_CHUNK_BYTES {
                break;
            }
        }
        let _lock = self.lock(progress)?;
        progress.step("merging the layers", 2, 2);
        let image = ContainerImage::open(Path::new(&format!("/proc/self/fd/{}", file.as_raw_fd())), &scratch)?;
        let name = match name {
            Some(name) => name,
            None => image.name().ok_or(RegistryError::Unnamed)?.parse()?,
        };
        self.add_imported(&name, image, &scratch)
    }

    fn add_imported(
        &self,
        name: &ImageName,
        image: ContainerImage,
        scratch: &Scratch,
    ) -> Result<StoredImage, RegistryError> {
        if name.digest().is_some() {
            return Err(RegistryError::InvalidName {
                name: name.to_string(),
                cause: "a digest cannot be chosen".into(),
            });
        }
        self.add(name, image, scratch, None)
    }

    /// Writes the image's archive unless it exists, and makes `name` refer to it. `pulled` has the registry's digest and
    /// the blobs.
    fn add(
        &self,
        name: &ImageName,
        mut source: ContainerImage,
        scratch: &Scratch,
        pulled: Option<(String, Vec<String>)>,
    ) -> Result<StoredImage, RegistryError> {
        let id = source.id()?;
        let (digest, blobs) = pulled.unwrap_or_else(|| (id.clone(), Vec::new()));
        let pinned = format!("{}@{digest}", name.repository());
        let archive_digest = String::new();
        let mut image = StoredImage { name: name.to_string(), pinned, id, blobs, archive_digest };
        let archive = self.archive(&image);
        if !archive.is_file() {
            let write = |file: &mut File| {
                let mut writer = io::BufWriter::with_capacity(256 << 10, file);
                source.flatten(scratch, &mut writer).map_err(io::Error::other)?;
                writer.flush()
            };
            pollux_fs::replace_with(&archive, 0o600, write)
                .map_err(|error| error.downcast().unwrap_or_else(OciError::Io))?;
        }
        self.mark_used(&image);
        image.archive_digest = pollux_fs::file_digest(&archive)?;
        let mut images = self.list()?;
        // A specification may still name the image that had this tag, by its digest.
        for old in images.iter_mut().filter(|old| old.name == image.name) {
            old.name.clone_from(&old.pinned);
        }
        images.retain(|old| old.name != image.pinned);
        images.push(image.clone());
        self.save(images).map(|()| image)
    }

    fn save(&self, mut images: Vec<StoredImage>) -> Result<(), RegistryError> {
        images.sort_by(|a, b| a.name.cmp(&b.name));
        images.dedup();
        let bytes = serde_json::to_vec(&images).map_err(io::Error::other)?;
        Ok(pollux_fs::replace(&self.directory.join(INDEX_FILE), 0o600, &bytes)?)
    }

    /// Removes the images that `selects` chooses, and all files that no other image needs. Returns their names and the
    /// bytes that were freed. With `is_dry_run`, nothing is removed.
    ///
    /// Fails as described at [`ImageStore`]. Some of the files may then have been removed.
    pub fn remove(
        &self,
        selects: impl Fn(&StoredImage) -> bool,
        is_dry_run: bool,
        progress: &mut dyn Progress,
    ) -> Result<(Vec<String>, u64), RegistryError> {
        if !self.directory.exists() {
            return Ok(Default::default());
        }
        let _lock = self.lock(progress)?;
        let (removed, kept): (Vec<_>, Vec<_>) = self.list()?.into_iter().partition(selects);
        let blobs = kept.iter().flat_map(|image| &image.blobs).map(|blob| self.directory.join(BLOBS).join(hex(blob)));
        let needed: BTreeSet<_> = blobs.chain(kept.iter().map(|image| self.archive(image))).collect();
        // The files go first, because a full disk has no room for a new index.
        let mut bytes = 0;
        for entry in self.directory.join(ROOTS).read_dir()?.chain(self.directory.join(BLOBS).read_dir()?) {
            let path = entry?.path();
            if !needed.contains(&path) {
                bytes += path.metadata()?.len();
                (!is_dry_run).then(|| fs::remove_file(path)).transpose()?;
            }
        }
        (!is_dry_run).then(|| self.save(kept)).transpose()?;
        Ok((removed.into_iter().map(|image| image.name).collect(), bytes))
    }
}
