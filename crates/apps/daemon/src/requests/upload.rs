//! Receives the archive in which a client sends a workload's specification and files ([`pollux_api::archive`]).

use crate::host::config::HostDir;
use crate::host::images;
use crate::store::records;
use pollux_api::archive::{EntryKind, IMAGE_LINK_PREFIX, SPEC_ENTRY};
use pollux_api::{Error, ErrorCode, MAX_JSON_BYTES, Spec};
use pollux_fs::{HeaderLimit, copy_with_digest, file_digest};
use pollux_replica::ErrorExt;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use tar::EntryType;
use tempfile::TempDir;

const MAX_FILES: usize = 1024;

/// A received specification with its files. Dropping it removes them.
#[derive(Debug)]
pub(crate) struct Upload {
    pub(crate) spec: Spec,
    pub(crate) directory: TempDir,
    /// The SHA-256 digest of each boot file, in hexadecimal.
    pub(crate) digests: BTreeMap<PathBuf, String>,
    /// A digest of each archive of read-only files that leaves out their times.
    pub(crate) contents: BTreeMap<PathBuf, String>,
    disks: BTreeSet<PathBuf>,
}

fn invalid(cause: impl std::fmt::Display) -> Error {
    Error::new(ErrorCode::InvalidRequest, format!("cannot read the archive: {cause}"))
}

/// An error of the host's disk keeps its code. Every other one comes from the client.
fn read_error(error: io::Error) -> Error {
    match Error::from_chain(&error) {
        found if found.code == ErrorCode::NoSpace => Error { code: found.code, ..invalid(found.message) },
        found => invalid(found.message),
    }
}

fn parse_spec(reader: impl Read) -> Result<Spec, Error> {
    let mut json = Vec::new();
    if reader.take(MAX_JSON_BYTES as u64 + 1).read_to_end(&mut json).map_err(read_error)? > MAX_JSON_BYTES {
        return Err(Error::new(ErrorCode::InvalidRequest, "cannot read the specification: larger than 2 MiB"));
    }
    let invalid = |cause: &dyn std::fmt::Display| {
        Error::new(ErrorCode::InvalidSpec, format!("cannot use the specification: {cause}"))
    };
    if !json.trim_ascii_start().starts_with(b"{") {
        return Err(invalid(&"it is no JSON object"));
    }
    let mut spec: Spec = serde_json::from_slice(&json).map_err(|error| invalid(&error))?;
    if serde_json::from_slice(&json).is_ok_and(|keys: serde_json::Value| keys["protection"]["strategy"].is_null()) {
        spec.protection.strategy = spec.machine.default_strategy();
    }
    Ok(spec)
}

impl Upload {
    fn new(dir: &HostDir, spec: Spec) -> Result<Self, Error> {
        let directory = dir.create_staging_dir().map_err(|error| Error::from_chain(&error))?;
        Ok(Self { spec, directory, digests: BTreeMap::new(), contents: BTreeMap::new(), disks: BTreeSet::new() })
    }

    /// Reads a specification that comes without files.
    pub(crate) fn from_json(dir: &HostDir, reader: impl Read) -> Result<Self, Error> {
        Self::new(dir, parse_spec(reader)?)
    }

    /// Reads an archive, and makes its files durable.
    pub(crate) fn from_archive(dir: &HostDir, reader: impl Read) -> Result<Self, Error> {
        let limit = HeaderLimit::with_sparse_files();
        let mut archive = tar::Archive::new(limit.reader(reader));
        let mut upload = Self::new(dir, Spec::default())?;
        let mut spec = None;
        archive.set_preserve_mtime(false);
        archive.set_overwrite(false);
        for (count, entry) in limit.entries(archive.entries().map_err(read_error)?).enumerate() {
            let entry = entry.map_err(read_error)?;
            match String::from_utf8_lossy(&entry.path_bytes()).into_owned() {
                _ if count > MAX_FILES => return Err(invalid("it has too many files")),
                name if name == SPEC_ENTRY && spec.is_none() => spec = Some(parse_spec(entry)?),
                name => upload.add_file(dir, &name, entry)?,
            }
        }
        // A client that fails while it sends ends the body with an error, which must not go unnoticed.
        io::copy(&mut archive.into_inner(), &mut io::sink()).map_err(read_error)?;
        Ok(Self { spec: spec.ok_or_else(|| invalid(format_args!("it has no {SPEC_ENTRY}")))?, ..upload })
    }

    fn add_file(&mut self, dir: &HostDir, name: &str, mut entry: tar::Entry<'_, impl Read>) -> Result<(), Error> {
        let Some(kind) = EntryKind::of(name) else {
            let hint = format!("name the entries {SPEC_ENTRY}, {}, without \"./\"", EntryKind::NAMES);
            return Err(invalid(format_args!("it has the entry {name:?}")).hint(hint));
        };
        let is_disk = kind == EntryKind::Disk;
        let path = self.directory.path().join(name);
        match entry.header().entry_type() {
            EntryType::Symlink if !is_disk => {
                let target = String::from_utf8_lossy(&entry.link_name_bytes().unwrap_or_default()).into_owned();
                let digest =
                    target.strip_prefix(IMAGE_LINK_PREFIX).filter(|digest| dir.link_stored_image(digest, &path));
                let message = format!("cannot use {name}: this host has no image {target:?}");
                let digest = digest.ok_or_else(|| Error::new(ErrorCode::ImageError, message).hint("send the file"))?;
                self.digests.insert(name.into(), digest.into());
                return Ok(());
            }
            EntryType::Regular | EntryType::GNUSparse => entry.unpack(&path).map_err(read_error)?,
            _ => return Err(invalid(format_args!("{name} is no regular file"))),
        };
        let finish = || {
            fs::set_permissions(&path, PermissionsExt::from_mode(0o600))?;
            let file = File::open(&path)?;
            if !is_disk {
                images::mark_verified(&file);
            }
            file.sync_all()?;
            (!is_disk).then(|| file_digest(&path)).transpose()
        };
        match finish().map_err(|error: io::Error| Error::from_chain(&error))? {
            Some(digest) => _ = self.digests.insert(name.into(), digest),
            None => _ = self.disks.insert(name.into()),
        }
        if name.starts_with("bind") {
            self.contents.insert(name.into(), content_digest(&path).map_err(read_error)?);
        }
        Ok(())
    }

    /// Returns the path of the file that the request has for the volume with this `source`.
    pub(crate) fn volume_file(&self, source: &Path) -> Result<PathBuf, Error> {
        let name = self.disks.get(source).ok_or_else(|| missing_file_error(source))?;
        Ok(self.directory.path().join(name))
    }

    /// Checks that the files are those of the specification of a new workload.
    pub(crate) fn check_complete(&self) -> Result<(), Error> {
        let boot_files = self.spec.machine.boot_files();
        let mut files = records::own_files(&self.spec);
        let volumes = self.spec.machine.volumes().iter().filter(|volume| !volume.has_no_source());
        files.extend(volumes.map(|volume| volume.source.clone()));
        let mut unused_disks = self.disks.clone();
        let missing_boot_file = boot_files.iter().find(|file| !self.digests.contains_key(*file));
        let missing_disk = files[boot_files.len()..].iter().find(|disk| !unused_disks.remove(*disk));
        if let Some(file) = missing_boot_file.or(missing_disk) {
            return Err(missing_file_error(file));
        }
        match unused_disks.iter().chain(self.digests.keys()).find(|file| !files.contains(file)) {
            Some(file) => Err(invalid(format_args!("the specification does not use {}", file.display()))),
            None => Ok(()),
        }
    }
}

/// Returns a digest of the names, types, owners, permissions and contents in a tar archive.
fn content_digest(archive: &Path) -> io::Result<String> {
    let mut listing = Vec::new();
    let limit = HeaderLimit::without_sparse_files();
    let mut archive = tar::Archive::new(limit.reader(io::BufReader::new(File::open(archive)?)));
    for entry in limit.entries(archive.entries()?) {
        let mut entry = entry?;
        let header = entry.header().as_old();
        let attributes = [&header.linkflag[..], &header.mode, &header.uid, &header.gid].concat();
        let names = format!("{:?} {:?}", entry.path()?, entry.link_name()?);
        let data = copy_with_digest(&mut entry, io::sink())?;
        listing.extend([&attributes, names.as_bytes(), data.as_bytes()].concat());
    }
    copy_with_digest(&listing[..], io::sink())
}

pub(crate) fn missing_file_error(file: &Path) -> Error {
    Error::new(ErrorCode::InvalidSpec, format!("cannot use the specification: the request has no file {file:?}"))
        .hint("send a tar archive with spec.json and the files, as `pollux run -d` does")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::archive::Archive;
    use std::os::unix::fs::{FileExt, MetadataExt};
    use tar::Header;

    fn archive(entries: &[(&str, EntryType, &str)]) -> Vec<u8> {
        let mut builder = tar::Builder::new(Vec::new());
        for (name, kind, content) in entries {
            let mut header = Header::new_gnu();
            header.as_old_mut().name[..name.len()].copy_from_slice(name.as_bytes());
            header.set_entry_type(*kind);
            header.set_link_name_literal(if kind.is_file() { "" } else { content }).unwrap();
            header.set_size(if kind.is_file() { content.len() as u64 } else { 0 });
            header.set_cksum();
            builder.append(&header, &content.as_bytes()[..header.size().unwrap() as usize]).unwrap();
        }
        builder.into_inner().unwrap()
    }

    #[test]
    fn archive_reaches_no_other_file_and_leaves_nothing_behind() {
        let temp = tempfile::tempdir().unwrap();
        let dir = HostDir(temp.path().into());
        let file = EntryType::Regular;
        let receive = |bytes: &[u8]| Upload::from_archive(&dir, bytes).and_then(|upload| upload.check_complete());
        let spec = |json| (SPEC_ENTRY, file, json);
        let boots = spec(r#"{"machine":{"riscv":{"kernel":"kernel"}}}"#);
        let kernel = ("kernel", file, "image");
        let valid = archive(&[boots, kernel]);
        assert_eq!(receive(&valid), Ok(()));
        assert!(receive(&valid[..1024 + 512 + 2]).is_err());
        for entries in [
            &[kernel][..],
            &[boots],
            &[boots, kernel, kernel],
            &[boots, kernel, ("initrd", file, "")],
            &[boots, kernel, ("../escaped", file, "")],
            &[boots, kernel, ("record.json", file, "")],
            &[boots, ("kernel", EntryType::Symlink, "/etc/passwd")],
            &[boots, ("kernel", EntryType::Symlink, "sha256:../host.json")],
            &[boots, ("kernel", EntryType::Link, "/etc/passwd")],
            &[spec(r#"{"machine":{"riscv":{"kernel":"/etc/passwd"}}}"#)],
            &[spec(r#"{"machine":{"riscv":{"kernel":"kernel","disk":[{"path":"kernel"}]}}}"#), kernel],
            &[
                spec(r#"{"machine":{"riscv":{"disk":[{"path":"disk0.img"},{"path":"disk0.img"}]}}}"#),
                ("disk0.img", file, ""),
            ],
        ] {
            let code = receive(&archive(entries)).expect_err(&format!("{entries:?}")).code;
            assert!(matches!(code, ErrorCode::InvalidRequest | ErrorCode::InvalidSpec | ErrorCode::ImageError));
        }
        assert_eq!([temp.path(), &temp.path().join("staging")].map(|path| path.read_dir().unwrap().count()), [1, 0]);
    }

    #[test]
    fn disk_stays_sparse() {
        let temp = tempfile::tempdir().unwrap();
        let disk = File::create(temp.path().join("disk")).unwrap();
        let mut bytes = Vec::new();
        disk.write_all_at(b"data", 1 << 30).and_then(|()| disk.set_len(2 << 30)).unwrap();
        let json = serde_json::json!({ "machine": { "riscv": { "disk": [{ "path": temp.path().join("disk") }] } } });
        Archive::new(&serde_json::from_value(json).unwrap()).unwrap().write(&[], &mut bytes).unwrap();
        let upload = Upload::from_archive(&HostDir(temp.path().into()), &bytes[..]).unwrap();
        let copy = File::open(upload.directory.path().join("disk0.img")).unwrap();
        let mut data = [0; 4];
        copy.read_exact_at(&mut data, 1 << 30).unwrap();
        let metadata = copy.metadata().unwrap();
        assert!(&data == b"data" && metadata.len() == 2 << 30 && metadata.blocks() < 10_000 && bytes.len() < 8 << 20);
    }

    #[test]
    fn endless_name_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let mut header = Header::new_gnu();
        header.set_entry_type(EntryType::GNULongName);
        header.set_size(1 << 40);
        header.set_cksum();
        let body = header.as_bytes().chain(File::open("/dev/zero").unwrap().take(128 << 20));
        let error = Upload::from_archive(&HostDir(temp.path().into()), body).unwrap_err();
        assert!(error.message.contains("too long a name"), "{error}");
    }
}
