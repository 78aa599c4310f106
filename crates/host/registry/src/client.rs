//! Downloads the manifests and blobs of one repository.
//!
//! Invariant: a blob gets its final name only after its digest has been verified.

use crate::http::Session;
use crate::retry::retry;
use crate::{ImageName, RegistryError, RegistrySettings};
use pollux_image::ImageConfig;
use pollux_image::oci::{self, Descriptor, Manifest, OciError};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::Path;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.index.v1+json, application/vnd.oci.image.manifest.v1+json, \
    application/vnd.docker.distribution.manifest.list.v2+json, application/vnd.docker.distribution.manifest.v2+json";
/// How many bytes of a blob must arrive within the timeout.
const CHUNK_BYTES: u64 = 64 << 10;

/// What a registry tells about an image without a download of its layers.
#[derive(Clone, Debug, Default)]
pub struct RemoteImage {
    pub config: ImageConfig,
    /// The total size of the layers as the registry stores them, which is usually compressed.
    pub layer_bytes: u64,
}

/// Like [`fetch_image`], and returns only the configuration.
///
/// Fails as that does.
pub fn fetch_config(name: &ImageName, settings: &RegistrySettings) -> Result<ImageConfig, RegistryError> {
    Ok(fetch_image(name, settings)?.config)
}

/// Asks the mirrors, and then the registry, for the configuration and the size of an image. Downloads no layer.
///
/// A mirror that fails is skipped. Fails with the registry's error: `NotFound`, `Denied`, `Certificate`, `Connection`,
/// `Unavailable`, `Response` or `DigestMismatch`. It fails with `Image` if the image is invalid or not for
/// linux/amd64, and with `InvalidSetting` if a certificate file is unusable.
pub fn fetch_image(name: &ImageName, settings: &RegistrySettings) -> Result<RemoteImage, RegistryError> {
    for mirror in settings.mirrors_of(&name.registry) {
        // The registry itself has the last word.
        if let Ok(image) = Session::new(name, mirror, settings).and_then(|mut session| session.image(name)) {
            return Ok(image);
        }
    }
    Session::new(name, &name.registry, settings)?.image(name)
}

impl Session {
    fn image(&mut self, name: &ImageName) -> Result<RemoteImage, RegistryError> {
        let manifest = self.manifest(name)?.1;
        let layer_bytes = manifest.layers.iter().map(|layer| layer.size).fold(0, u64::saturating_add);
        let blob = manifest.config.ok_or(OciError::NotAnImage)?;
        blob.blob_path()?;
        let bytes = retry(self.retry_policy, || {
            let response = self.get(&format!("blobs/{}", blob.digest), &[])?;
            self.read(response, oci::MAX_JSON_BYTES)
        })?;
        if oci::content_digest(&bytes[..])? != blob.digest {
            return Err(self.digest_mismatch());
        }
        Ok(RemoteImage { config: oci::parse_configuration(&bytes)?, layer_bytes })
    }

    fn digest_mismatch(&self) -> RegistryError {
        RegistryError::DigestMismatch { registry: self.registry.clone() }
    }

    /// Returns the digest that `name` refers to, which may be that of an index, and the manifest for linux/amd64.
    pub(crate) fn manifest(&mut self, name: &ImageName) -> Result<(String, Manifest), RegistryError> {
        let mut expected = name.digest().map(str::to_owned);
        let mut first_digest = None;
        for _ in 0..oci::MAX_INDEX_DEPTH {
            let path = format!("manifests/{}", expected.as_deref().or(name.tag()).unwrap_or_default());
            let bytes = retry(self.retry_policy, || {
                let response = self.get(&path, &[("accept", MANIFEST_TYPES)])?;
                self.read(response, oci::MAX_JSON_BYTES)
            })?;
            let digest = oci::content_digest(&bytes[..])?;
            if expected.is_some_and(|expected| expected != digest) {
                return Err(self.digest_mismatch());
            }
            let digest = first_digest.get_or_insert(digest);
            let manifest = Manifest::parse(&bytes)?;
            if manifest.config.is_some() {
                return Ok((digest.clone(), manifest));
            }
            let image = manifest.select()?;
            expected = Some(image.blob_path().map(|_| image.digest.clone())?);
        }
        Err(OciError::InvalidMetadata { name: "index".into(), reason: "indexes are nested too deeply".into() }.into())
    }

    /// Downloads a blob to `path`, and passes its length so far to `on_progress`. An interrupted download is resumed, and
    /// is kept for the next pull if that fails repeatedly.
    pub(crate) fn download(
        &mut self,
        blob: &Descriptor,
        path: &Path,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), RegistryError> {
        let partial = path.with_extension("partial");
        let mut file = File::options().create(true).append(true).open(&partial)?;
        let mut longest = file.metadata()?.len();
        let is_resumed = longest > 0;
        while longest < blob.size {
            // An attempt that gets a chunk further than all before it does not count as a failure.
            let goal = blob.size.min(longest + CHUNK_BYTES);
            longest = retry(self.retry_policy, || {
                match (self.append(blob, &mut file, on_progress), file.metadata()?.len()) {
                    (Err(RegistryError::Connection { .. }), length) if length >= goal => Ok(length),
                    (result, _) => result.map(|()| blob.size),
                }
            })?;
        }
        if oci::content_digest(File::open(&partial)?)? == blob.digest {
            return Ok(file.sync_all().and_then(|()| fs::rename(&partial, path))?);
        }
        fs::remove_file(&partial)?;
        // The part from the earlier pull may be the damaged one.
        if is_resumed { self.download(blob, path, on_progress) } else { Err(self.digest_mismatch()) }
    }

    /// Requests the rest of a blob, and appends it to `file` until the response ends or the file has the blob's size.
    fn append(
        &mut self,
        blob: &Descriptor,
        file: &mut File,
        on_progress: &mut dyn FnMut(u64),
    ) -> Result<(), RegistryError> {
        let mut length = file.metadata()?.len();
        let range = format!("bytes={length}-");
        let response =
            self.get(&format!("blobs/{}", blob.digest), (length > 0).then_some(("range", &*range)).as_slice())?;
        if response.status() != 206 {
            length = 0;
            file.set_len(0)?;
        }
        let mut body = response.into_body().into_reader().take(blob.size - length);
        loop {
            let (chunk, result);
            (body, chunk, result) = self.with_timeout(move || {
                let mut chunk = Vec::with_capacity(CHUNK_BYTES as usize);
                let result = body.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk);
                Ok((body, chunk, result))
            })?;
            file.write_all(&chunk)?;
            length += chunk.len() as u64;
            on_progress(length);
            match result {
                Ok(0) => return Ok(()),
                Ok(_) => {}
                Err(error) => {
                    return Err(RegistryError::Connection {
                        registry: self.registry.clone(),
                        cause: error.to_string(),
                    });
                }
            }
        }
    }
}
