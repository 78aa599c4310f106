//! The host's image store: `images/DIGEST` for each root file system, kernel and initial RAM disk that a workload on this
//! host has, or has had recently.
//!
//! A workload's directory has a hard link to the store's file. Workloads with the same image therefore share its disk
//! space, a host fetches an image once, and the link count tells whether an image is in use. A replica can
//! write to its directory, so the store's files are read-only, and it takes none that a replica could have opened.
//!
//! Invariant: the store is only a cache. A workload never depends on a name in it, so every failure here is ignored.
//! The exception is `images/runners/`, which `pollux_native::runner` describes.

use crate::host::config::{HostDir, Space};
use crate::host::space::HostSpace;
use crate::store::records::WorkloadRecord;
use pollux_replica::error_line;
use std::fs::{self, DirBuilder, File};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

/// How long an image is kept after its last workload has been removed or changed.
const UNUSED_IMAGE_AGE: Duration = Duration::from_secs(24 * 3600);

/// The modification time of a file whose digest has been checked. Any write replaces it.
const VERIFIED_TIME: SystemTime = SystemTime::UNIX_EPOCH;

/// Records that `file` matches its digest, so that the next workload with this image need not read it again.
pub(crate) fn mark_verified(file: &File) {
    let _ = file.set_modified(VERIFIED_TIME);
}

/// Makes the store check the file at `path` before it uses it again.
pub(crate) fn mark_unverified(path: &Path) -> std::io::Result<()> {
    File::open(path)?.set_modified(SystemTime::now())
}

/// Keeps this build's runner for the workloads that will still use it after an upgrade.
pub(crate) fn store_runner() {
    let store = pollux_native::runner::RunnerStore::get();
    let stored = store.current().map_err(std::io::Error::other).and_then(|runner| store.add(&runner));
    if let Some(error) = stored.err()
        && cfg!(target_arch = "x86_64")
    {
        let error = error_line(&error);
        tracing::warn!(%error, "cannot store the runner; native workloads may not return to this host after an upgrade");
    }
}

impl HostDir {
    fn images(&self) -> PathBuf {
        self.path().join("images")
    }

    /// Returns where the store has the image `file` of `record`, or `None` if the file is no image.
    fn stored_path(&self, record: &WorkloadRecord, file: &Path) -> Option<PathBuf> {
        if !record.spec.machine.image_files().contains(&file.into()) {
            return None;
        }
        self.digest_path(record.digests.get(file)?)
    }

    fn digest_path(&self, digest: &str) -> Option<PathBuf> {
        digest.bytes().all(|byte| byte.is_ascii_hexdigit()).then(|| self.images().join(digest))
    }

    /// Adds the images of `record` that the staging `directory` has and the store lacks.
    pub(crate) fn add_images(&self, record: &WorkloadRecord, directory: &Path) {
        for file in record.digests.keys().filter(|file| record.has_file(directory, file)) {
            if let Some(stored) = self.stored_path(record, file).filter(|stored| !stored.exists()) {
                let _ = DirBuilder::new().mode(0o700).create(self.images());
                let path = directory.join(file);
                let _ = fs::set_permissions(&path, PermissionsExt::from_mode(0o400))
                    .and_then(|()| fs::hard_link(path, stored));
            }
        }
    }

    /// Makes `file` of `record` in `directory` a link to the store's copy. Returns false if the store has no intact copy.
    /// It may read the whole image, so the reconcile loop must not call it.
    pub(crate) fn link_image(&self, record: &WorkloadRecord, directory: &Path, file: &Path) -> bool {
        let digest = self.stored_path(record, file).and(record.digests.get(file));
        digest.is_some_and(|digest| self.link_stored_image(digest, &directory.join(file)))
    }

    /// Like [`HostDir::link_image`], for the image with `digest`.
    pub(crate) fn link_stored_image(&self, digest: &str, link: &Path) -> bool {
        let Some(stored) = self.digest_path(digest) else { return false };
        let inode = |path: &Path| path.metadata().ok().map(|found| (found.dev(), found.ino()));
        if inode(link).is_some_and(|linked| Some(linked) == inode(&stored)) {
            return true;
        }
        if !stored.metadata().is_ok_and(|found| found.modified().ok() == Some(VERIFIED_TIME)) {
            let Ok(found) = pollux_fs::file_digest(&stored) else { return false };
            if found != digest {
                tracing::warn!(path = %stored.display(), "removing a damaged image");
                let _ = fs::remove_file(stored);
                return false;
            }
            if let Ok(file) = File::open(&stored) {
                mark_verified(&file);
            }
        }
        replace_with_link(&stored, link).is_ok()
    }

    /// The digests of the stored images.
    pub(crate) fn list_images(&self) -> Vec<String> {
        self.images()
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .filter_map(|entry| entry.file_name().into_string().ok())
            .filter(|name| self.digest_path(name).is_some())
            .collect()
    }

    /// Removes the images that no workload has used for a day, or all unused ones if space is short.
    pub(crate) fn remove_unused_images(&self, space: &HostSpace) {
        let is_full =
            self.space().is_ok_and(Space::is_nearly_full) || space.budget().is_ok_and(|budget| budget.is_exceeded());
        self.remove_images_unused_for(if is_full { Duration::ZERO } else { UNUSED_IMAGE_AGE });
    }

    fn remove_images_unused_for(&self, age: Duration) {
        let limit_s = (crate::store::records::now_ms() / 1000).saturating_sub(age.as_secs());
        for entry in self.images().read_dir().into_iter().flatten().flatten() {
            // The removal of a link sets the change time.
            if entry.metadata().is_ok_and(|found| found.nlink() == 1 && found.ctime().unsigned_abs() <= limit_s) {
                let _ = fs::remove_file(entry.path());
            }
        }
    }
}

/// Makes `link` a durable hard link to `original`, in one step.
fn replace_with_link(original: &Path, link: &Path) -> std::io::Result<()> {
    let temporary = link.with_added_extension("link");
    let _ = fs::remove_file(&temporary);
    fs::hard_link(original, &temporary).and_then(|()| fs::rename(&temporary, link))?;
    pollux_fs::sync_parent(link)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::Spec;
    use pollux_api::spec::{Machine, Native};

    #[test]
    fn workloads_share_an_image_until_the_last_one_is_gone() {
        let temp = tempfile::tempdir().expect("create a temporary directory");
        let dir = HostDir(temp.path().into());
        let [first, copy, empty] = ["a", "b", "c"].map(|name| temp.path().join(name));
        [&first, &copy, &empty].iter().try_for_each(fs::create_dir).expect("create the directories");
        [&first, &copy]
            .iter()
            .try_for_each(|directory| fs::write(directory.join("root"), "image"))
            .expect("write the images");
        let machine = Machine::Native(Native { rootfs: Some("root".into()), ..Native::default() });
        let digests = [("root".into(), pollux_fs::file_digest(&first.join("root")).unwrap())].into();
        let record =
            WorkloadRecord::new(Default::default(), Spec { machine, ..Spec::default() }, &first, digests).unwrap();
        let link = |directory| dir.link_image(&record, directory, Path::new("root"));
        dir.add_images(&record, &copy);
        assert!(link(&empty));
        fs::remove_file(empty.join("root")).expect("remove the link");
        assert!(copy.join("root").metadata().expect("the image exists").permissions().readonly());
        fs::set_permissions(copy.join("root"), PermissionsExt::from_mode(0o600)).expect("make the image writable");
        fs::write(copy.join("root"), "IMAGE").expect("damage the stored image");
        assert!(!link(&first));
        dir.add_images(&record, &first);
        assert!(link(&copy) && link(&empty));
        assert_eq!(empty.join("root").metadata().expect("the image is linked").nlink(), 4);

        let count_after = |age| {
            dir.remove_images_unused_for(age);
            dir.images().read_dir().expect("list the store").count()
        };
        assert_eq!(count_after(Duration::ZERO), 1);
        [first, copy, empty].iter().try_for_each(fs::remove_dir_all).expect("remove the workloads");
        assert_eq!((count_after(UNUSED_IMAGE_AGE), count_after(Duration::ZERO)), (1, 0));
    }
}
