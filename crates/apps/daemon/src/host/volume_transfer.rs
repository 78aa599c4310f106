//! The work on a volume's image that takes long: a scrub, and a copy from other hosts.
//!
//! Invariant: a copy is called intact only after all its data has been read back from this host's disk.

use crate::host::config::HostDir;
use crate::host::remote;
use pollux_api::{DetachedRequest, Error, ErrorCode, Request, Response, receive_file, wire};
use pollux_cluster::{Host, Integrity, VolumeRecord};
use pollux_replica::ErrorExt;
use pollux_storage::volume::{self, BadBlock, OldCopy, Volume, VolumeError};
use pollux_trust::Stream;
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::ops::ControlFlow;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Returns the bad blocks of `image`. `bytes_per_s` limits the reads. Fails if the metadata is damaged or does not end at
/// `commit`, and once `is_cancelled` is set.
fn find_bad_blocks(
    image: &Path,
    commit: Option<u64>,
    bytes_per_s: Option<u64>,
    is_cancelled: &AtomicBool,
) -> Result<Vec<BadBlock>, VolumeError> {
    let volume = Volume::open_uncached(image)?;
    if volume.commit_number() != commit {
        let source = io::Error::new(io::ErrorKind::InvalidData, "it has other commits");
        return Err(VolumeError::File { path: image.into(), source });
    }
    volume.find_bad_blocks(|bytes| {
        if let Some(bytes_per_s) = bytes_per_s {
            std::thread::sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64));
        }
        if is_cancelled.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
}

/// Reads `image` as [`find_bad_blocks`] does, and returns its damage, if any. An error says nothing about the image.
pub(crate) fn find_damage(
    image: &Path,
    commit: Option<u64>,
    bytes_per_s: Option<u64>,
    is_cancelled: &AtomicBool,
) -> Result<Option<String>, VolumeError> {
    match find_bad_blocks(image, commit, bytes_per_s, is_cancelled) {
        Ok(bad_blocks) if bad_blocks.is_empty() => Ok(None),
        Ok(bad_blocks) => Ok(Some(format!("{} blocks do not match their checksums", bad_blocks.len()))),
        Err(error) if error.is_damage() => Ok(Some(error.to_string())),
        Err(error) => Err(error),
    }
}

/// A copy of a volume's content from other hosts.
pub(crate) struct Fetch {
    pub(crate) dir: HostDir,
    pub(crate) volume: VolumeRecord,
    pub(crate) sources: Vec<Host>,
    /// This host's old or damaged image.
    pub(crate) local_image: Option<File>,
    pub(crate) accepts_damage: bool,
}

impl Fetch {
    /// Creates and syncs `image`, and returns its integrity. Fails with `Unreachable` if the sources have no good enough copy.
    pub(crate) fn run(&self, image: &Path, is_cancelled: &AtomicBool) -> Result<Integrity, Error> {
        let mut causes = Vec::new();
        let mut bad_blocks = None;
        for source in &self.sources {
            let result = match bad_blocks.clone() {
                None => self.copy_first(source, image, is_cancelled),
                Some(bad_blocks) => self.repair(source, image, bad_blocks, is_cancelled),
            };
            match result {
                Ok(remaining) if remaining.is_empty() => return Ok(Integrity::Intact),
                Ok(remaining) => {
                    causes.push(format!("{}: {} blocks are damaged", source.name, remaining.len()));
                    bad_blocks = Some(remaining);
                }
                Err(error) => causes.push(format!("{}: {error}", source.name)),
            }
        }
        if bad_blocks.is_some() && self.accepts_damage {
            return Ok(Integrity::Damaged);
        }
        let message = format!("cannot get the data of the volume {}: {}", self.volume.name, causes.join("; "));
        Err(Error::new(ErrorCode::Unreachable, message))
    }

    fn copy_first(&self, source: &Host, image: &Path, is_cancelled: &AtomicBool) -> io::Result<Vec<BadBlock>> {
        self.download(source, image, is_cancelled)?.sync_all()?;
        let commit = self.volume.content.version.commit;
        let bad_blocks = find_bad_blocks(image, commit, None, is_cancelled).map_err(io::Error::other)?;
        match &self.local_image {
            Some(donor) => volume::repair_blocks(image, bad_blocks, donor).map_err(io::Error::other),
            None => Ok(bad_blocks),
        }
    }

    fn repair(
        &self,
        source: &Host,
        image: &Path,
        bad_blocks: Vec<BadBlock>,
        is_cancelled: &AtomicBool,
    ) -> io::Result<Vec<BadBlock>> {
        let path = image.with_file_name("donor");
        let donor = self.download(source, &path, is_cancelled)?;
        fs::remove_file(path)?;
        volume::repair_blocks(image, bad_blocks, &donor).map_err(io::Error::other)
    }

    fn download(&self, source: &Host, image: &Path, is_cancelled: &AtomicBool) -> io::Result<File> {
        let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(image)?;
        if let Some(old) = &self.local_image {
            let Err(error) = self.download_changes(source, old, &file, is_cancelled) else { return Ok(file) };
            check_cancelled(is_cancelled)?;
            // An image that this host cannot read must not prevent its own replacement.
            tracing::info!(volume = self.volume.name, %error, "cannot fetch only the changes");
            file.set_len(0)?;
        }
        let request = Request::Volume { name: self.volume.name.clone(), request: DetachedRequest::Read };
        let mut reader = self.open_session(source, &request)?;
        let next = || {
            check_cancelled(is_cancelled).map_err(|error| Error::from_chain(&error))?;
            wire::receive(&mut reader).map_err(|error| Error::from_chain(&error))
        };
        receive_file(&file, next).map_err(io::Error::other)?;
        Ok(file)
    }

    fn download_changes(&self, source: &Host, old: &File, new: &File, is_cancelled: &AtomicBool) -> io::Result<()> {
        let check = || check_cancelled(is_cancelled);
        let old = OldCopy::read(old, check)?;
        let request = Request::VolumeChanges { name: self.volume.name.clone(), seed: old.seed };
        let mut reader = self.open_session(source, &request)?;
        old.send_checksums(reader.get_ref())?;
        old.receive(new, &mut reader, check)
    }

    fn open_session(&self, source: &Host, request: &Request) -> io::Result<BufReader<Stream>> {
        let mut reader = BufReader::new(remote::send(&self.dir, &source.address, request)?);
        if remote::receive(&mut reader)? != Response::Attached {
            return Err(io::Error::other("unexpected response"));
        }
        Ok(reader)
    }
}

fn check_cancelled(is_cancelled: &AtomicBool) -> io::Result<()> {
    if is_cancelled.load(Ordering::Relaxed) { Err(io::Error::other("interrupted")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_wrong_data_counts_as_damage() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("volume.img");
        let scrub = |commit| find_damage(&image, commit, None, &AtomicBool::new(false));
        assert!(scrub(None).is_err(), "the image cannot be opened");
        volume::create(&image, 1 << 20, None).unwrap();
        assert_eq!(scrub(Volume::open(&image).unwrap().commit_number()).unwrap(), None);
        assert!(scrub(Some(99)).unwrap().is_some());
        fs::write(&image, vec![7; 1 << 20]).unwrap();
        assert!(scrub(None).unwrap().is_some());
    }
}
