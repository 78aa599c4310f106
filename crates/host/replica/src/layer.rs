//! The disk of a native workload's *writable layer*, which holds the large files that it writes outside its volumes.
//!
//! The disk is a file without a name, so it ends with the replica. A new backup gets a copy, as of a volume. In a snapshot,
//! a layer that is not blank follows the machine's state in the same file:
//!
//! ```text
//! machine │ (offset, length, data)... │ length of the machine │ hash of the extents │ MAGIC
//! ```
//!
//! All numbers have 64 bits, and are little-endian. The hash is XXH3.

use anyhow::{Context, Result, ensure};
use pollux_api::spec::Machine;
use pollux_api::{Error, ErrorCode, Spec};
use pollux_machine::MachineLayout;
use pollux_storage::image::DiskImage;
use pollux_types::{DiskOp, SlotId};
use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use xxhash_rust::xxh3::Xxh3;

const MAGIC: u64 = u64::from_le_bytes(*b"PXLAYER1");
const TRAILER_BYTES: u64 = 24;
const MAX_EXTENT_BYTES: u64 = 1 << 20;

/// Returns the slot that the layer has, if the machine has one. It follows the volumes.
pub(crate) fn slot(spec: &Spec) -> Option<SlotId> {
    let Machine::Native(native) = &spec.machine else { return None };
    SlotId::try_from(native.volumes.len()).ok()
}

/// Returns the length of a machine's layer in bytes. A machine that an older runner has started has none.
pub(crate) fn disk_bytes(spec: &Spec, layout: &MachineLayout) -> Option<u64> {
    layout.disks.iter().find(|disk| Some(disk.slot) == slot(spec)).map(|disk| disk.bytes)
}

/// The file with a replica's writable layer.
#[derive(Clone, Debug)]
pub struct LayerFile {
    pub(crate) slot: SlotId,
    pub(crate) file: Arc<File>,
    directory: PathBuf,
}

impl LayerFile {
    /// Creates the file for a native workload, in `directory` or else in one for temporary files. Returns `None` for a VM.
    pub(crate) fn create(spec: &Spec, directory: Option<&Path>) -> Result<Option<Self>> {
        let Some(slot) = slot(spec) else { return Ok(None) };
        let create = |directory: PathBuf| match tempfile::tempfile_in(&directory) {
            Ok(file) => Ok(Self { slot, file: Arc::new(file), directory }),
            Err(error) => {
                let message = format!("cannot create the writable layer in {}: {error}", directory.display());
                Err(Error::new(ErrorCode::Failed, message).hint("without a daemon, TMPDIR names its directory"))
            }
        };
        let layer = match directory.map(PathBuf::from).or_else(|| std::env::var_os("TMPDIR").map(PathBuf::from)) {
            Some(directory) => create(directory),
            // `/tmp` is often in memory.
            None => create("/var/tmp".into()).or_else(|_| create("/tmp".into())),
        };
        Ok(Some(layer?))
    }

    /// Erases the file, and returns it as a disk of `bytes`.
    pub(crate) fn blank_image(&self, bytes: u64) -> Result<DiskImage> {
        let name = self.directory.join("(writable layer)");
        let open = || {
            self.file.set_len(0)?;
            self.file.set_len(bytes)?;
            DiskImage::temporary(self.file.try_clone()?, &name)
        };
        open().with_context(|| format!("cannot resize the writable layer in {}", self.directory.display()))
    }
}

/// The end of a snapshot file that has a layer.
#[derive(Clone, Copy, Debug)]
struct Trailer {
    machine_bytes: u64,
    extent_bytes: u64,
    hash: u64,
}

impl Trailer {
    fn read(file: &File) -> Option<Self> {
        let start = file.metadata().ok()?.len().checked_sub(TRAILER_BYTES)?;
        let mut words = [[0; 8]; 3];
        file.read_exact_at(words.as_flattened_mut(), start).ok()?;
        let [machine_bytes, hash, magic] = words.map(u64::from_le_bytes);
        let extent_bytes = start.checked_sub(machine_bytes)?;
        (magic == MAGIC).then_some(Self { machine_bytes, extent_bytes, hash })
    }
}

/// Returns how many bytes at the start of a snapshot file are the machine's, if a layer follows them.
pub(crate) fn machine_bytes(snapshot: &Path) -> Option<u64> {
    if !snapshot.is_file() {
        return None;
    }
    Trailer::read(&File::open(snapshot).ok()?).map(|trailer| trailer.machine_bytes)
}

/// Appends a layer to a snapshot file that has `machine_bytes` so far. `check` is called often, and can cancel this.
pub(crate) fn save(
    image: &DiskImage,
    to: &mut impl Write,
    machine_bytes: u64,
    check: impl Fn() -> Result<()>,
) -> Result<()> {
    if image.is_blank() {
        return Ok(());
    }
    let mut hash = Xxh3::new();
    let mut position = 0;
    while let Some(data) = image.next_data(position) {
        for offset in data.clone().step_by(MAX_EXTENT_BYTES as usize) {
            check()?;
            let len = MAX_EXTENT_BYTES.min(data.end - offset);
            let bytes = image.perform(&DiskOp::Read { offset, len: len as u32 })?;
            for part in [&offset.to_le_bytes()[..], &len.to_le_bytes(), &bytes] {
                hash.update(part);
                to.write_all(part)?;
            }
        }
        position = data.end;
    }
    Ok(to.write_all([machine_bytes, hash.digest(), MAGIC].map(u64::to_le_bytes).as_flattened())?)
}

/// Fills a blank image with the layer in a snapshot file, if that has one.
pub(crate) fn load(snapshot: &Path, image: &DiskImage) -> Result<()> {
    let load = || {
        let mut file = File::open(snapshot)?;
        let Some(trailer) = Trailer::read(&file) else { return Ok(()) };
        file.seek(SeekFrom::Start(trailer.machine_bytes))?;
        let extents = BufReader::new(file).take(trailer.extent_bytes);
        let hash = read_extents(extents, image.bytes(), |op| image.perform(op).map(drop))?;
        ensure!(hash == trailer.hash, "its checksum differs");
        Ok(())
    };
    load().with_context(|| format!("cannot load the writable layer of the snapshot {}", snapshot.display()))
}

/// Passes each extent to `write`, and returns the hash of all.
fn read_extents(
    mut from: io::Take<impl Read>,
    disk_bytes: u64,
    write: impl Fn(&DiskOp) -> io::Result<()>,
) -> Result<u64> {
    let mut hash = Xxh3::new();
    while from.limit() > 0 {
        let mut words = [[0; 8]; 2];
        from.read_exact(words.as_flattened_mut())?;
        let [offset, len] = words.map(u64::from_le_bytes);
        ensure!(len <= MAX_EXTENT_BYTES && offset.saturating_add(len) <= disk_bytes, "it has an invalid extent");
        let mut data = vec![0; len as usize];
        from.read_exact(&mut data)?;
        hash.update(words.as_flattened());
        hash.update(&data);
        write(&DiskOp::Write { offset, data })?;
    }
    Ok(hash.digest())
}

/// Fuzzing entry point: reads `bytes` as the extents of a layer.
#[doc(hidden)]
pub fn fuzz_layer(bytes: &[u8]) {
    const DISK_BYTES: u64 = 1 << 20;
    let _ = read_extents(bytes.take(bytes.len() as u64), DISK_BYTES, |op| {
        assert!(matches!(op, DiskOp::Write { offset, data } if offset + data.len() as u64 <= DISK_BYTES));
        Ok(())
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn layer_follows_the_machine_and_damage_is_found() {
        let directory = tempfile::tempdir().unwrap();
        let spec = Spec { machine: Machine::Native(Default::default()), ..Spec::default() };
        let blank = || LayerFile::create(&spec, Some(directory.path())).unwrap().unwrap().blank_image(8 << 20).unwrap();
        let path = directory.path().join("machine.snapshot");
        let save_to_file = |image: &DiskImage| {
            let mut bytes = b"machine".to_vec();
            save(image, &mut bytes, 7, || Ok(())).unwrap();
            std::fs::write(&path, &bytes).unwrap();
            bytes
        };
        let original = blank();
        assert_eq!((save_to_file(&original).len(), machine_bytes(&path)), (7, None));

        original.perform(&DiskOp::Write { offset: 4 << 20, data: vec![7; 3 << 19] }).unwrap();
        let mut bytes = save_to_file(&original);
        let copy = blank();
        load(&path, &copy).unwrap();
        assert_eq!((copy.content_hash().unwrap(), machine_bytes(&path)), (original.content_hash().unwrap(), Some(7)));

        bytes[100] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        assert!(format!("{:#}", load(&path, &blank()).unwrap_err()).contains("checksum"));
    }

    #[test]
    fn layer_does_not_count_toward_the_limit_of_a_snapshot() {
        use crate::machine::snapshot_file::{MAX_SNAPSHOT_BYTES, read_machine};
        let file = tempfile::NamedTempFile::new().unwrap();
        let trailer = [7, 0, MAGIC].map(u64::to_le_bytes);
        file.as_file().write_all_at(b"machine", 0).unwrap();
        file.as_file().write_all_at(trailer.as_flattened(), MAX_SNAPSHOT_BYTES).unwrap();
        let mut machine = Vec::new();
        read_machine(file.path(), |chunk| Ok(machine.write_all(chunk)?)).unwrap();
        assert_eq!(machine, b"machine");
    }
}
