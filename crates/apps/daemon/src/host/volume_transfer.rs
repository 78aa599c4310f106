//! The work on a copy of a volume that takes long: a scrub, and a copy from other hosts.
//!
//! Invariant: a copy is called intact only after all its data has been read back from this host's disk.

use crate::host::config::HostDir;
use crate::host::remote;
use crate::host::space::{HostSpace, Reservation, SpaceRequest, allocated_bytes};
use pollux_api::{CHUNK_BYTES, Error, ErrorCode, Request, send_file, wire};
use pollux_cluster::{DiskFormat, Host, Integrity, VolumeRecord};
use pollux_replica::ErrorExt;
use pollux_storage::commit;
use pollux_storage::resync::session;
use pollux_storage::volume::{self, BadBlock, Volume, VolumeError};
use rustix::fs::{Advice, fadvise};
use std::fs::{self, File};
use std::io::{self, BufReader};
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// Returns the bad blocks of `path`, a copy of the content of `record`. `bytes_per_s` limits the reads. Fails if the
/// metadata is damaged or ends at another commit, and once `is_cancelled` is set.
fn find_bad_blocks(
    path: &Path,
    record: &VolumeRecord,
    bytes_per_s: Option<u64>,
    is_cancelled: &AtomicBool,
) -> Result<Vec<BadBlock>, VolumeError> {
    if record.format == DiskFormat::Raw {
        let result = read_raw(path, record.content.image_bytes, bytes_per_s, is_cancelled);
        return result.map(|()| Vec::new()).map_err(|source| VolumeError::File { path: path.into(), source });
    }
    let commit = record.content.version.commit;
    let volume = Volume::open_uncached(path)?;
    if volume.commit_number() != commit {
        let source = io::Error::new(io::ErrorKind::InvalidData, "it has other commits");
        return Err(VolumeError::File { path: path.into(), source });
    }
    volume.find_bad_blocks(|bytes| {
        if let Some(bytes_per_s) = bytes_per_s {
            std::thread::sleep(Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64));
        }
        if is_cancelled.load(Ordering::Relaxed) { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })
}

/// A raw file has no checksums. Fails unless it has `bytes` bytes, and all its data can be read.
fn read_raw(path: &Path, bytes: u64, bytes_per_s: Option<u64>, is_cancelled: &AtomicBool) -> io::Result<()> {
    let file = File::open(path)?;
    if file.metadata()?.len() != bytes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "it has another length"));
    }
    // The page cache would hide damage. The file is synced, so this drops all its pages.
    fadvise(&file, 0, None, Advice::DontNeed)?;
    let pause = bytes_per_s.map_or(0.0, |bytes_per_s| CHUNK_BYTES as f64 / bytes_per_s as f64);
    send_file(&file, io::sink(), || {
        std::thread::sleep(Duration::from_secs_f64(pause));
        check_cancelled(is_cancelled)
    })
}

/// Reads `path` as [`find_bad_blocks`] does, and returns its damage, if any. An error says nothing about the copy.
pub(crate) fn find_damage(
    path: &Path,
    record: &VolumeRecord,
    bytes_per_s: Option<u64>,
    is_cancelled: &AtomicBool,
) -> Result<Option<String>, VolumeError> {
    match find_bad_blocks(path, record, bytes_per_s, is_cancelled) {
        Ok(bad_blocks) if bad_blocks.is_empty() => Ok(None),
        Ok(bad_blocks) => Ok(Some(format!("{} blocks do not match their checksums", bad_blocks.len()))),
        Err(error) if error.is_damage() => Ok(Some(error.to_string())),
        Err(error) => Err(error),
    }
}

/// A copy of a volume's content from other hosts. The caller reserves the space for one copy of that content.
pub(crate) struct Fetch {
    pub(crate) dir: HostDir,
    pub(crate) space: Arc<HostSpace>,
    pub(crate) volume: VolumeRecord,
    pub(crate) sources: Vec<Host>,
    pub(crate) accepts_damage: bool,
}

impl Fetch {
    /// Returns a request for `bytes`, which may use the space that is promised to the volume's owner.
    pub(crate) fn request(&self, bytes: u64) -> SpaceRequest {
        SpaceRequest { bytes, file: None, workload: self.volume.owner.as_ref().map(|owner| owner.workload.clone()) }
    }

    /// Creates and syncs `path`, and returns its integrity. Fails with `Unreachable` if the sources have no good enough copy.
    pub(crate) fn run(&self, path: &Path, is_cancelled: &AtomicBool) -> Result<Integrity, Error> {
        let mut causes = Vec::new();
        let mut bad_blocks = None;
        for source in &self.sources {
            let result = match bad_blocks.clone() {
                None => self.copy_first(source, path, is_cancelled),
                Some(bad_blocks) => self.repair(source, path, bad_blocks, is_cancelled),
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

    fn copy_first(&self, source: &Host, path: &Path, is_cancelled: &AtomicBool) -> io::Result<Vec<BadBlock>> {
        self.download(source, path, is_cancelled)?;
        let bad_blocks = find_bad_blocks(path, &self.volume, None, is_cancelled).map_err(io::Error::other)?;
        if self.volume.format == DiskFormat::Raw {
            commit::set_flushes(path, self.volume.content.version.commit.unwrap_or(0))?;
            return Ok(bad_blocks);
        }
        match File::open(self.dir.volume_file(&self.volume.key())) {
            Ok(donor) => volume::repair_blocks(path, bad_blocks, &donor).map_err(io::Error::other),
            // This host has no old copy that could supply a block.
            Err(_) => Ok(bad_blocks),
        }
    }

    fn repair(
        &self,
        source: &Host,
        path: &Path,
        bad_blocks: Vec<BadBlock>,
        is_cancelled: &AtomicBool,
    ) -> io::Result<Vec<BadBlock>> {
        let donor_path = path.with_file_name("donor");
        let request =
            SpaceRequest { file: Some(donor_path.clone()), ..self.request(self.volume.content.allocated_bytes) };
        let _space = self.space.reserve(request, "a second copy, for a repair").map_err(io::Error::other)?;
        self.download(source, &donor_path, is_cancelled)?;
        let donor = File::open(&donor_path)?;
        fs::remove_file(donor_path)?;
        volume::repair_blocks(path, bad_blocks, &donor).map_err(io::Error::other)
    }

    /// Reserves the space for a duplicate of the file `old`, whose blocks need not be those that the content has. Returns
    /// `None` if that file or the space is missing.
    fn reserve_duplicate(&self, old: &Path) -> Option<Reservation> {
        if !old.exists() {
            return None;
        }
        self.space.reserve(self.request(allocated_bytes(old)), "a duplicate of the old copy").ok()
    }

    /// Receives only what differs from this host's old copy, if it has one and can duplicate it.
    fn download(&self, source: &Host, path: &Path, is_cancelled: &AtomicBool) -> io::Result<()> {
        let old = self.dir.volume_file(&self.volume.key());
        if let Some(_space) = self.reserve_duplicate(&old) {
            let Err(error) = self.resync(source, path, Some(&old), is_cancelled) else { return Ok(()) };
            check_cancelled(is_cancelled)?;
            // A duplicate can share the unreadable blocks of the old copy, which must not prevent its own replacement.
            tracing::info!(volume = self.volume.name, %error, "cannot fetch only the changes");
        }
        self.resync(source, path, None, is_cancelled)
    }

    fn resync(&self, source: &Host, path: &Path, old: Option<&Path>, is_cancelled: &AtomicBool) -> io::Result<()> {
        let version = self.volume.content.version.clone();
        let request = Request::VolumeContent { name: self.volume.name.clone(), version };
        let stream = remote::send(&self.dir, &source.address, &request)?;
        let mut reader = BufReader::new(&stream);
        let mut next = || {
            let message = check_cancelled(is_cancelled).and_then(|()| wire::receive_response(&mut reader));
            message.map_err(|error| Error::from_chain(&error))?
        };
        // The first message says that the session has started.
        next().map_err(io::Error::other)?;
        session::receive(path, old, next, &stream)
    }
}

fn check_cancelled(is_cancelled: &AtomicBool) -> io::Result<()> {
    if is_cancelled.load(Ordering::Relaxed) { Err(io::Error::other("interrupted")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_of_the_old_copy_has_space_of_its_own() {
        let directory = tempfile::tempdir().unwrap();
        let dir = HostDir(directory.path().into());
        fs::create_dir_all(dir.replica(&pollux_cluster::WorkloadName("db".into())).directory()).unwrap();
        let old = directory.path().join("old.img");
        let space = Arc::new(HostSpace::new(dir.clone(), pollux_cluster::HostName::default()));
        let fetch = Fetch { dir, space, volume: VolumeRecord::default(), sources: Vec::new(), accepts_damage: false };
        assert!(fetch.reserve_duplicate(&old).is_none(), "there is no old copy");
        fs::write(&old, vec![7; 1 << 20]).unwrap();
        let promised_bytes = || fetch.space.promised_bytes().unwrap();
        let reservation = fetch.reserve_duplicate(&old).expect("the space is free");
        assert_eq!(promised_bytes(), allocated_bytes(&old));
        drop(reservation);
        assert_eq!(promised_bytes(), 0);
    }

    #[test]
    fn only_wrong_data_counts_as_damage() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("volume.img");
        let scrub = |commit| {
            let mut record = VolumeRecord { format: DiskFormat::Volume, ..VolumeRecord::default() };
            record.content.version.commit = commit;
            find_damage(&path, &record, None, &AtomicBool::new(false))
        };
        assert!(scrub(None).is_err(), "the file cannot be opened");
        volume::create(&path, 1 << 20, None).unwrap();
        assert_eq!(scrub(Volume::open(&path).unwrap().commit_number()).unwrap(), None);
        assert!(scrub(Some(99)).unwrap().is_some());
        fs::write(&path, vec![7; 1 << 20]).unwrap();
        assert!(scrub(None).unwrap().is_some());

        let mut raw = VolumeRecord { format: DiskFormat::Raw, ..VolumeRecord::default() };
        for (bytes, is_damaged) in [(1 << 20, false), (2 << 20, true)] {
            raw.content.image_bytes = bytes;
            assert_eq!(find_damage(&path, &raw, None, &AtomicBool::new(false)).unwrap().is_some(), is_damaged);
        }
    }
}
