//! Copies one volume through a session of the API. Each message carries one frame of a resync.
//!
//! The source is a disk that a guest is writing, or an idle file, which is a disk without writes. The target is a new
//! file. If it starts as a duplicate of an older copy, only the blocks that differ are sent.
//!
//! Invariant: a complete target is what a power failure could have left of the source at one instant. Its data is not
//! verified, so that a damaged volume can be saved too.

use super::{ResyncError, ResyncSource, ResyncTarget, SourceAction, WriteTracker};
use crate::commit::DiskFormat;
use crate::image::DiskImage;
use crate::label::{self, DiskLabel};
use pollux_api::{Error, Lineage, wire};
use pollux_codec::resync::ResyncMessage;
use pollux_types::SlotId;
use std::fs::File;
use std::io::{self, BufRead, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::Arc;

/// The source keeps a bit for each block, also of a hole, and a replica or a client may have chosen the file's length.
const MAX_IDLE_BYTES: u64 = 16 << 40;

/// Sends `disk`, which no other resync may be reading, to [`receive`]. `from` and `to` are the two directions of the
/// session. `before_send` gets the length of each frame after its data has been read.
///
/// Fails with the error of `before_send`, of the session or of the resync. The target then stays incomplete.
pub fn send(
    disk: &WriteTracker,
    from: &mut dyn BufRead,
    mut to: impl Write,
    mut before_send: impl FnMut(usize) -> io::Result<()>,
) -> io::Result<()> {
    let mut source = ResyncSource::new(vec![disk.clone()]).map_err(io::Error::other)?;
    loop {
        match source.poll().map_err(io::Error::other)? {
            SourceAction::Send(frame) => {
                before_send(frame.len())?;
                wire::send(&mut to, &(), &frame)?;
            }
            SourceAction::Wait(_) if source.awaits_response() => {
                let frame = wire::receive_response::<()>(from)?.map_err(io::Error::other)?.1;
                source.handle_frame(&frame).map_err(io::Error::other)?;
            }
            SourceAction::Wait(pause) if !source.has_converged() => std::thread::sleep(pause),
            SourceAction::Wait(_) => {}
            SourceAction::Done => return Ok(()),
        }
        if source.has_converged() {
            disk.begin_snapshot_now();
        }
    }
}

/// Like [`send`], for a file that no workload uses. It takes no lock, so that a slow target cannot delay a start: `check`
/// must fail once the file has been written. Fails with `FileTooLarge` beyond 16 TiB.
pub fn send_idle(
    path: &Path,
    from: &mut dyn BufRead,
    to: impl Write,
    check: impl Fn() -> io::Result<()>,
) -> io::Result<()> {
    let file = Arc::new(DiskImage::from_file(File::open(path)?, path, true)?);
    if file.bytes() > MAX_IDLE_BYTES {
        let cause = format!("{} is longer than {} TiB", path.display(), MAX_IDLE_BYTES >> 40);
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, cause));
    }
    send(&WriteTracker::new(0, &file), from, to, |_| check())
}

/// Creates the synced file `path`, or replaces its content, with the copy that [`send`] sends. `next` returns the next
/// message of the session. The blocks that equal those of `old` are taken from there.
///
/// Fails with the error of `next`, of the source, or of the new file.
pub fn receive(
    path: &Path,
    old: Option<&Path>,
    mut next: impl FnMut() -> Result<((), Vec<u8>), Error>,
    mut to: impl Write,
) -> io::Result<()> {
    let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
    if let Some(old) = old
        && let Err(error) = duplicate(old, &file)
    {
        // A copy that cannot be read must not prevent its own replacement.
        tracing::info!(path = %old.display(), %error, "cannot use the old copy; receiving all data");
        file.set_len(0)?;
    }
    // An unfinished file needs no undo log, and one of this format takes the length of its source.
    let label = DiskLabel::unused(Lineage::default());
    label::write(path, &label.unfinished()).map_err(io::Error::other)?;
    let file = DiskImage::from_file(file, path, false)?.with_format(DiskFormat::Volume);
    let mut next_frame = || next().map(|((), frame)| frame).map_err(io::Error::other);
    let mut frame = Vec::new();
    // A replica sends empty frames while it waits for another copy to end.
    while frame.is_empty() {
        frame = next_frame()?;
    }
    let mut target = ResyncTarget::without_dirty_maps(vec![(slot_of(&frame)?, file)], label);
    loop {
        target.handle_frame(&frame).map_err(io::Error::other)?;
        while let Some(response) = target.poll_frame() {
            wire::send(&mut to, &(), &response)?;
        }
        if target.is_complete() {
            break;
        }
        frame = next_frame()?;
    }
    drop(target);
    label::remove(path).map_err(io::Error::other)
}

/// Returns the slot of the disk that the first frame of a resync announces.
fn slot_of(frame: &[u8]) -> io::Result<SlotId> {
    if let Ok(ResyncMessage::Begin { disks, .. }) = ResyncMessage::decode(frame)
        && let [disk] = &disks[..]
    {
        return Ok(disk.slot);
    }
    Err(io::Error::other(ResyncError::Protocol("the first frame does not announce one disk")))
}

/// Copies the file `old` to the empty file `new`, without its holes.
fn duplicate(old: &Path, mut new: &File) -> io::Result<()> {
    let mut file = File::open(old)?;
    let layout = DiskImage::from_file(File::open(old)?, old, true)?;
    new.set_len(layout.bytes())?;
    let mut offset = 0;
    while let Some(data) = layout.next_data(offset) {
        file.seek(SeekFrom::Start(data.start))?;
        new.seek(SeekFrom::Start(data.start))?;
        io::copy(&mut (&file).take(data.end - data.start), &mut new)?;
        offset = data.end;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::ErrorCode;
    use pollux_codec::resync::{EXTENT_BYTES, SourceDisk};
    use pollux_types::DiskOp;
    use std::fs;
    use std::io::BufReader;
    use std::os::unix::fs::FileExt;
    use std::os::unix::net::UnixStream;

    /// Copies `disk` to `new`. Returns the result of the target, and how many bytes were sent.
    fn copy(
        disk: &WriteTracker,
        old: Option<&Path>,
        new: &Path,
        mut before_send: impl FnMut(usize) -> io::Result<()> + Send,
    ) -> (io::Result<()>, usize) {
        let (source, target) = UnixStream::pair().unwrap();
        std::thread::scope(|scope| {
            let sender = scope.spawn(move || {
                let mut sent_bytes = 0;
                // The target's result shows a failure too.
                let _ = send(disk, &mut BufReader::new(&source), &source, |bytes| {
                    sent_bytes += bytes;
                    before_send(sent_bytes)
                });
                sent_bytes
            });
            let mut reader = BufReader::new(&target);
            let next = || wire::receive(&mut reader).map_err(|error| Error::new(ErrorCode::Failed, error.to_string()));
            (receive(new, old, next, &target), sender.join().unwrap())
        })
    }

    fn open(path: &Path) -> (Arc<DiskImage>, WriteTracker) {
        let file = Arc::new(DiskImage::open(path, false, true).unwrap());
        let tracker = WriteTracker::new(3, &file);
        (file, tracker)
    }

    #[test]
    fn older_copy_receives_only_the_changed_extents() {
        let directory = tempfile::tempdir().unwrap();
        let [old, current, new] = ["old", "current", "new"].map(|name| directory.path().join(name));
        fs::write(&current, vec![1; 30 * EXTENT_BYTES as usize]).unwrap();
        let source = File::options().write(true).open(&current).unwrap();
        source.write_all_at(b"changed", 3 * EXTENT_BYTES + 9).unwrap();
        source.write_all_at(&[2; 512], 50 * EXTENT_BYTES).unwrap();
        let (_file, disk) = open(&current);

        for old_extents in [40, 60] {
            let old_data = vec![1; old_extents * EXTENT_BYTES as usize];
            fs::write(&old, &old_data).unwrap();
            let (result, sent_bytes) = copy(&disk, Some(&old), &new, |_| Ok(()));
            result.unwrap();
            assert!(sent_bytes < EXTENT_BYTES as usize, "{sent_bytes}");
            assert!(fs::read(&new).unwrap() == fs::read(&current).unwrap());
            assert!(fs::read(&old).unwrap() == old_data, "the older copy is only read");
        }
        fs::remove_file(&old).unwrap();
        copy(&disk, Some(&old), &new, |_| Ok(())).0.unwrap();
        assert!(fs::read(&new).unwrap() == fs::read(&current).unwrap());
        assert_eq!(directory.path().read_dir().unwrap().count(), 2, "the copy has no label and no dirty map");

        let fail_halfway = |sent_bytes| if sent_bytes > 1 << 20 { Err(io::Error::other("changed")) } else { Ok(()) };
        assert!(copy(&disk, None, &new, fail_halfway).0.is_err(), "the transfer is incomplete");
    }

    #[test]
    fn source_cannot_make_the_target_keep_a_map_of_any_size() {
        let directory = tempfile::tempdir().unwrap();
        let new = directory.path().join("new");
        let version = serde_json::to_vec(&pollux_api::DiskVersion::default()).unwrap();
        let disk = SourceDisk { slot: 0, bytes: 1 << 36, data_bytes: 0, sync_points: Vec::new(), version };
        let mut begin = Some(ResyncMessage::Begin { seed: 0, disks: vec![disk] }.encode());
        let next = || Ok(((), begin.take().ok_or(Error::new(ErrorCode::Unreachable, "closed"))?));
        assert!(receive(&new, None, next, io::sink()).is_err());
        assert_eq!(new.metadata().unwrap().len(), 1 << 36);
        assert!(!new.with_added_extension("pollux-changes").exists());
    }

    #[test]
    fn sparse_file_of_any_length_is_refused_instead_of_mapped() {
        // Unlike ext4, tmpfs allows such a length.
        let file = tempfile::NamedTempFile::new_in("/dev/shm").unwrap();
        file.as_file().set_len(1 << 60).unwrap();
        let error = send_idle(file.path(), &mut io::empty(), io::sink(), || Ok(())).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::FileTooLarge);
    }

    #[test]
    fn copy_of_a_disk_that_is_written_is_of_one_instant() {
        const EXTENTS: u64 = 128;
        let directory = tempfile::tempdir().unwrap();
        let [current, new] = ["current", "new"].map(|name| directory.path().join(name));
        fs::write(&current, vec![1; (EXTENTS * EXTENT_BYTES) as usize]).unwrap();
        let (file, disk) = open(&current);
        // Between two frames, the guest writes one number to both ends of the disk.
        let mut number = 1u8;
        let write_both_ends = |_| {
            number = number.saturating_add(1);
            for offset in [0, (EXTENTS - 1) * EXTENT_BYTES] {
                disk.before_write(&(offset..offset + 512));
                file.perform(&DiskOp::Write { offset, data: vec![number; 512] })?;
                disk.after_write(&(offset..offset + 512));
            }
            Ok(())
        };
        copy(&disk, None, &new, write_both_ends).0.unwrap();
        let copied = fs::read(&new).unwrap();
        assert_eq!(copied[0], copied[((EXTENTS - 1) * EXTENT_BYTES) as usize]);
        assert!((2..number).contains(&copied[0]), "the guest has written before and after the snapshot");
    }
}
