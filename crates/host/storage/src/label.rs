//! Disk labels: a small file that records which workload an image belongs to, in which generation (failover number) the
//! image was last written, and its lineage.
//!
//! A failed host leaves behind an image that is bootable but stale, because the workload has continued elsewhere.
//! Starting it would create a second instance with the same addresses. Every writable image of a workload that uses a
//! store (the shared storage that elects its primary) therefore has a label, which is checked at startup: without a
//! store the image is rejected, and with one it must be from the workload's last run.
//!
//! The label is the file `IMAGE.pollux`, not an extended attribute. A file works on every file system (NFS, tmpfs and
//! FAT lack user attributes), operators can read and remove it, and a copy of an image starts out unlabeled. Symbolic
//! links to an image resolve to the same label. Block devices have no label.
//!
//! Invariant: a label never names a later generation than the one in which its image was written. A background
//! thread ([`Labeler`]) writes it atomically after each change of generation. A replica that becomes the primary waits
//! for that before it releases an output, so a backup's label proves that the previous primary has all acknowledged writes.
//! Any other late update only makes the image look older, which causes a rejection that the operator can override.

use pollux_api::{BranchId, LabelId, Lineage};
use pollux_store::StoreUrl;
use pollux_types::{Generation, Hint};
use serde::{Deserialize, Serialize};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Appended to the image's file name.
const SUFFIX: &str = ".pollux";
/// The version of the label format.
const VERSION: u32 = 1;
/// Maximum size of a label file, which holds a name, an ID and a path.
const MAX_LABEL_BYTES: u64 = 16 << 10;

/// How long a new primary waits for its labels. Labels are small, so a longer wait means that the disk hangs.
pub const LABEL_TIMEOUT: Duration = Duration::from_secs(5);

/// How often a label that could not be written is tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The content of a label file.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DiskLabel {
    pub(crate) version: u32,
    /// The name of the workload.
    pub vm: String,
    /// The generation in which the image was last written; 0 if this workload has not used it yet.
    pub generation: u64,
    /// The ID of the store that granted the generation.
    pub arbiter: String,
    /// The store's URL, used only in messages.
    pub store: String,
    /// The primary of that generation has written the image. A backup's image may lack the last writes.
    #[serde(default)]
    pub primary: bool,
    /// A resync ([`crate::resync`]) into the image is incomplete, so its content is inconsistent.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unfinished: bool,
    /// A resync has refused to overwrite the image, because its source lacks something that the image has.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub keep: bool,
    /// The primaries whose writes the image has.
    #[serde(default)]
    pub lineage: Lineage,
}

/// The intended use of an image.
#[derive(Clone, Copy, Debug)]
pub enum ImageUse<'a> {
    /// Used by a workload that has no store.
    Standalone,
    /// Used by a primary that starts in `generation`, which the store with ID `arbiter` has not granted yet.
    Primary { vm: &'a str, generation: Generation, arbiter: &'a str },
    /// Used by a new backup, which overwrites the image with the disk of the primary of `generation`.
    ResyncTarget { vm: &'a str, generation: Generation, arbiter: &'a str },
}

/// A failure to access a label, or a label that forbids the use of its image.
#[derive(Debug, thiserror::Error)]
pub enum LabelError {
    /// An I/O error.
    #[error("cannot {verb} the disk label {path}: {source}")]
    Io {
        /// The failed operation, such as "read".
        verb: &'static str,
        path: PathBuf,
        source: io::Error,
    },
    /// The label cannot be parsed.
    #[error("disk label {path} is damaged: {reason}")]
    Damaged { path: PathBuf, reason: String },
    /// The label has a format that this version does not know.
    #[error("cannot read the disk label {path}: it has version {version}, from a newer Pollux")]
    NewerVersion { path: PathBuf, version: u64 },
    /// The label forbids the intended use.
    #[error(
        "cannot use disk image {image} of VM {} (generation {}, store {}): {reason}",
        label.vm, label.generation, label.store
    )]
    Refused { image: PathBuf, label: Box<DiskLabel>, reason: String, hint: String },
}

impl Hint for LabelError {
    fn hint(&self) -> Option<String> {
        match self {
            Self::Damaged { .. } => {
                Some("remove the label if its VM is not running anywhere and the image is the VM's newest".into())
            }
            Self::NewerVersion { .. } => Some("upgrade this host".into()),
            Self::Refused { hint, label, .. } => Some(format!(
                "{hint}; if the VM is not running anywhere and you accept the loss of newer data, pass \
                 --allow-stale-disk {}@{}",
                label.vm, label.generation
            )),
            _ => None,
        }
    }
}

impl DiskLabel {
    #[must_use]
    pub fn new(vm: &str, generation: Generation, arbiter: &str, url: &StoreUrl) -> Self {
        let store = url.absolute().to_string();
        let vm = vm.into();
        let arbiter = arbiter.into();
        let generation = generation.0;
        let lineage = Lineage::default();
        Self {
            version: VERSION,
            vm,
            generation,
            arbiter,
            store,
            primary: false,
            unfinished: false,
            keep: false,
            lineage,
        }
    }

    /// Returns the label of a volume's image that no workload has used yet. Any workload may use it.
    #[must_use]
    pub fn unused(lineage: Lineage) -> Self {
        Self { version: VERSION, lineage, ..Self::default() }
    }

    /// Returns a copy that marks a resync as in progress.
    #[must_use]
    pub fn unfinished(&self) -> Self {
        Self { unfinished: true, ..self.clone() }
    }

    /// Returns a reason and a hint if this label forbids `usage`.
    fn rejection_reason(&self, usage: ImageUse<'_>) -> Option<(String, String)> {
        let store = &self.store;
        if self.unfinished && !matches!(usage, ImageUse::ResyncTarget { .. }) {
            let reason = "a resync into the image was interrupted, so its content is inconsistent";
            let hint = "make this host the VM's backup again, or copy the image from the host that last ran the VM";
            return Some((reason.into(), hint.into()));
        }
        if self.generation == 0 {
            return None;
        }
        let (vm, generation, arbiter) = match usage {
            ImageUse::Standalone => {
                let reason = "the image may be stale, because another host may have taken over";
                return Some((
                    reason.into(),
                    format!("start the VM with `pollux start` in the cluster whose store is {store}"),
                ));
            }
            ImageUse::Primary { vm, generation, arbiter } | ImageUse::ResyncTarget { vm, generation, arbiter } => {
                (vm, generation.0, arbiter)
            }
        };
        if vm != self.vm {
            return Some((format!("the image does not belong to {vm}"), "give each VM its own image".into()));
        }
        if arbiter != self.arbiter {
            let reason = "the image was labeled with a different store".into();
            return Some((reason, format!("start the VM with `pollux start` in the cluster whose store is {store}")));
        }
        if matches!(usage, ImageUse::ResyncTarget { .. }) {
            let reason = format!("the image is newer than the primary's disk, which has generation {generation}");
            let hint = "compare the copies with `pollux cluster recover`; a resync would destroy this one".into();
            return (self.generation > generation && !self.unfinished).then_some((reason, hint));
        }
        match generation.checked_sub(self.generation) {
            // The image is from the last run. An orderly exit uses up one more generation.
            Some(1..=2) => None,
            None | Some(0) => {
                let reason = format!("the store is only at generation {generation}, so it was told to forget the VM");
                Some((reason, "use the image with the highest generation among the VM's hosts".into()))
            }
            Some(_) => {
                let reason = format!(
                    "the image is stale: the VM has since run elsewhere, and would start in \
                     generation {generation}"
                );
                let hint = format!("copy the newest image and its {SUFFIX} file from the host that last ran the VM");
                Some((reason, hint))
            }
        }
    }
}

/// Returns the canonical path of `image` with `suffix` appended, or `None` if the image is not a regular
/// file.
pub(crate) fn sidecar_path(image: &Path, suffix: &str) -> io::Result<Option<PathBuf>> {
    let canonical = fs::canonicalize(image)?;
    if !canonical.metadata()?.is_file() {
        return Ok(None);
    }
    let mut name = canonical.into_os_string();
    name.push(suffix);
    Ok(Some(name.into()))
}

fn io_error<'a>(verb: &'static str, path: &'a Path) -> impl FnOnce(io::Error) -> LabelError + 'a {
    move |source| LabelError::Io { verb, path: path.into(), source }
}

/// Reads the label of `image`, if it has one.
///
/// Fails with `Io` if the image cannot be found or the label cannot be read, with `Damaged` if the label is invalid,
/// and with `NewerVersion` if a newer Pollux has written it.
pub fn read(image: &Path) -> Result<Option<DiskLabel>, LabelError> {
    let Some(path) = sidecar_path(image, SUFFIX).map_err(io_error("locate", image))? else { return Ok(None) };
    let mut bytes = Vec::new();
    match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        opened => opened
            .and_then(|file| file.take(MAX_LABEL_BYTES + 1).read_to_end(&mut bytes))
            .map_err(io_error("read", &path))?,
    };
    let damaged = |reason: String| LabelError::Damaged { path: path.clone(), reason };
    if bytes.len() as u64 > MAX_LABEL_BYTES {
        return Err(damaged(format!("file is larger than {MAX_LABEL_BYTES} bytes")));
    }
    // A newer version may have other fields.
    let version = serde_json::from_slice::<serde_json::Value>(&bytes).ok().and_then(|label| label["version"].as_u64());
    if let Some(version) = version.filter(|version| *version > u64::from(VERSION)) {
        return Err(LabelError::NewerVersion { path, version });
    }
    let label: DiskLabel = serde_json::from_slice(&bytes).map_err(|error| damaged(error.to_string()))?;
    if label.version != VERSION {
        return Err(damaged(format!("unsupported version {}", label.version)));
    }
    Ok(Some(label))
}

/// Writes the label of `image` atomically and durably. Returns false for a block device, which has no label.
///
/// Fails with `Io` if the image cannot be found or the label cannot be written.
pub fn write(image: &Path, label: &DiskLabel) -> Result<bool, LabelError> {
    let Some(path) = sidecar_path(image, SUFFIX).map_err(io_error("locate", image))? else { return Ok(false) };
    let mut bytes = serde_json::to_vec(label).unwrap_or_default();
    bytes.push(b'\n');
    match pollux_fs::replace(&path, 0o600, &bytes) {
        Err(error) if error.kind() == io::ErrorKind::StorageFull => overwrite(&path, bytes).map_err(|_| error),
        result => result,
    }
    .map(|()| true)
    .map_err(io_error("write", &path))
}

/// Replaces a label without allocating space. A label normally fits into one sector, which a disk writes atomically.
fn overwrite(path: &Path, mut bytes: Vec<u8>) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    bytes.resize(bytes.len().max(file.metadata()?.len().min(MAX_LABEL_BYTES) as usize), b' ');
    file.write_all(&bytes).and_then(|()| file.sync_all())
}

/// Removes the label of `image` and its count of flushes, if it has them.
///
/// Fails with `Io` if the image cannot be found, or if a file cannot be removed durably.
pub fn remove(image: &Path) -> Result<(), LabelError> {
    for suffix in [SUFFIX, crate::commit::SUFFIX] {
        let Some(path) = sidecar_path(image, suffix).map_err(io_error("locate", image))? else { return Ok(()) };
        if let Err(error) = fs::remove_file(&path).and_then(|()| pollux_fs::sync_parent(&path))
            && error.kind() != io::ErrorKind::NotFound
        {
            return Err(io_error("remove", &path)(error));
        }
    }
    Ok(())
}

/// Fails if the label shows that `image` is stale or belongs to another workload, unless the label is in `allowed`.
pub fn check(image: &Path, usage: ImageUse<'_>, allowed: &[LabelId]) -> Result<(), LabelError> {
    let Some(label) = read(image)? else { return Ok(()) };
    let Some((reason, hint)) = label.rejection_reason(usage) else { return Ok(()) };
    if allowed.iter().any(|name| name.vm == label.vm && name.generation == label.generation) {
        tracing::warn!(image = %image.display(), vm = label.vm, generation = label.generation, "ignoring the disk label: {reason}");
        return Ok(());
    }
    Err(LabelError::Refused { image: image.into(), label: Box::new(label), reason, hint })
}

/// An image that a replica writes.
#[derive(Clone, Debug)]
pub struct LabeledImage {
    pub path: PathBuf,
    /// The image's lineage. If its branch is another process's, this replica is that process's backup.
    pub lineage: Lineage,
}

/// The new labels of all images.
#[derive(Debug)]
struct Update {
    generation: Generation,
    labels: Vec<(PathBuf, DiskLabel)>,
}

/// The result of the first attempt at an [`Update`].
#[derive(Debug)]
struct Completion {
    generation: Generation,
    is_written: bool,
}

/// A thread that updates the labels of a workload's images, so that a hung disk does not block the caller.
#[derive(Debug)]
pub struct Labeler {
    images: Vec<LabeledImage>,
    template: DiskLabel,
    /// The branch that this process writes as the primary.
    branch: BranchId,
    requests: Sender<Update>,
    completions: Receiver<Completion>,
}

impl Labeler {
    /// Starts the thread. Each update replaces the generation, the role and the lineage in `template`.
    ///
    /// Fails if the thread cannot be started.
    pub fn spawn(images: Vec<LabeledImage>, template: DiskLabel, branch: BranchId) -> io::Result<Self> {
        let (requests, inbox) = channel::<Update>();
        let (outbox, completions) = channel();
        std::thread::Builder::new().name("labeler".into()).spawn(move || {
            let mut failed = Vec::new();
            loop {
                let request = inbox.recv_timeout(if failed.is_empty() { Duration::MAX } else { RETRY_INTERVAL });
                if let Ok(update) = &request {
                    failed.clone_from(&update.labels);
                }
                failed.retain(|(image, label)| {
                    let result = update_label(image, label);
                    if let (Err(error), Ok(_)) = (&result, &request) {
                        tracing::warn!(error = %error.to_line(), "cannot label the disk image; retrying");
                    }
                    result.is_err()
                });
                match request {
                    // No caller waits for the result after the labeler was dropped.
                    Ok(update) => {
                        _ = outbox.send(Completion { generation: update.generation, is_written: failed.is_empty() })
                    }
                    Err(RecvTimeoutError::Timeout) => {}
                    Err(RecvTimeoutError::Disconnected) => return,
                }
            }
        })?;
        Ok(Self { images, template, branch, requests, completions })
    }

    /// Requests that the images be labeled with `generation`, and with the role of this replica. Does not block.
    pub fn set_generation(&mut self, generation: Generation, is_primary: bool) {
        let mut labels = Vec::new();
        for LabeledImage { path, lineage } in &mut self.images {
            if is_primary && lineage.branch != self.branch {
                *lineage = lineage.after_takeover(self.branch, Generation(generation.0.saturating_sub(1)));
            }
            let lineage = lineage.clone();
            let label = DiskLabel { generation: generation.0, primary: is_primary, lineage, ..self.template.clone() };
            labels.push((path.clone(), label));
        }
        // The thread runs until this sender is dropped.
        let _ = self.requests.send(Update { generation, labels });
    }

    /// Returns the images, without block devices. Their labels are in the same directories.
    pub fn image_files(&self) -> impl Iterator<Item = &Path> {
        self.images.iter().map(|image| image.path.as_path()).filter(|path| !path.starts_with("/dev"))
    }

    /// Returns the branch that this replica writes as the primary.
    #[must_use]
    pub fn branch(&self) -> BranchId {
        self.branch
    }

    /// Requests that the images of a former primary be labeled as a backup's. Its successor writes `successor_branch` in
    /// `generation`. If this replica takes over again, it writes `next_branch`. Does not block.
    pub fn follow(&mut self, generation: Generation, successor_branch: BranchId, next_branch: BranchId) {
        for image in &mut self.images {
            image.lineage = image.lineage.after_takeover(successor_branch, Generation(generation.0.saturating_sub(1)));
        }
        self.branch = next_branch;
        self.set_generation(generation, false);
    }

    /// Returns the lineage of `image` as of the last request, which may not be on the disk yet.
    #[must_use]
    pub fn lineage(&self, image: &Path) -> Option<&Lineage> {
        self.images.iter().find(|labeled| labeled.path == image).map(|labeled| &labeled.lineage)
    }

    /// Waits until the update for `generation` has been tried. Returns false on timeout, or if a label was not written.
    #[must_use]
    pub fn wait(&self, generation: Generation, timeout: Duration) -> bool {
        let deadline = Instant::now() + timeout;
        loop {
            match self.completions.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(completion) if completion.generation >= generation => return completion.is_written,
                Ok(_) => {}
                Err(_) => return false,
            }
        }
    }

    /// Waits up to `timeout` for all pending updates.
    pub fn finish(self, timeout: Duration) {
        drop(self.requests);
        let deadline = Instant::now() + timeout;
        while self.completions.recv_timeout(deadline.saturating_duration_since(Instant::now())).is_ok() {}
    }
}

/// Writes one label, unless the peer has labeled a shared image with a later generation.
fn update_label(image: &Path, label: &DiskLabel) -> Result<(), LabelError> {
    let is_later = |old: &DiskLabel| {
        (&old.vm, &old.arbiter) == (&label.vm, &label.arbiter) && old.generation > label.generation && !old.unfinished
    };
    match read(image) {
        Ok(Some(old)) if is_later(&old) => return Ok(()),
        Err(error @ LabelError::NewerVersion { .. }) => return Err(error),
        _ => {}
    }
    if !write(image, label)? {
        tracing::info!(
            image = %image.display(),
            "a block device cannot be labeled, so a stale copy of it will not be detected at startup"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const ARBITER_ID: &str = "a1";

    fn image(directory: &Path) -> PathBuf {
        let image = directory.join("disk.img");
        fs::write(&image, [0; 512]).expect("write the test file");
        image
    }

    fn label(generation: u64) -> DiskLabel {
        DiskLabel::new("vm", Generation(generation), ARBITER_ID, &StoreUrl::Directory("/srv/arbiter".into()))
    }

    fn primary_in(generation: u64) -> ImageUse<'static> {
        ImageUse::Primary { vm: "vm", generation: Generation(generation), arbiter: ARBITER_ID }
    }

    #[test]
    fn label_of_a_newer_version_is_refused_and_kept() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let path = directory.path().join("disk.img.pollux");
        let text = r#"{"version":2,"future":true}"#;
        fs::write(&path, text).expect("write the label");
        assert!(matches!(check(&image, ImageUse::Standalone, &[]), Err(LabelError::NewerVersion { version: 2, .. })));
        assert!(update_label(&image, &label(1)).is_err());
        assert_eq!(fs::read_to_string(&path).expect("read the label"), text);
    }

    #[test]
    fn stale_or_foreign_image_is_rejected_unless_allowed() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let rejection = |usage, allowed: &[LabelId]| check(&image, usage, allowed).err().map(|e| e.to_line());
        assert_eq!(rejection(ImageUse::Standalone, &[]), None, "an unlabeled image must be accepted");
        assert!(write(&image, &label(3)).expect("write the label"));
        let other = ImageUse::Primary { vm: "other", generation: Generation(4), arbiter: ARBITER_ID };
        let other_arbiter = ImageUse::Primary { vm: "vm", generation: Generation(4), arbiter: "b2" };
        for (usage, expected) in [
            (ImageUse::Standalone, "/srv/arbiter"),
            (primary_in(6), "is stale"),
            (primary_in(3), "forget"),
            (primary_in(1), "forget"),
            (other, "does not belong to other"),
            (other_arbiter, "different store"),
        ] {
            let error = rejection(usage, &[]).expect("the label is rejected");
            for fragment in [expected, "disk.img", "--allow-stale-disk vm@3"] {
                assert!(error.contains(fragment), "{fragment}: {error}");
            }
            let names =
                |names: &[&str]| names.iter().map(|n| n.parse().expect("parse the label ID")).collect::<Vec<_>>();
            assert!(
                rejection(usage, &names(&["vm@2", "other@3"])).is_some(),
                "allowing other labels must have no effect"
            );
            assert_eq!(rejection(usage, &names(&["vm@2", "vm@3"])), None);
        }
        for generation in 4..=5 {
            assert_eq!(rejection(primary_in(generation), &[]), None, "an image from the last run must be accepted");
        }
        assert!(write(&image, &label(3).unfinished()).expect("write the label"));
        for usage in [ImageUse::Standalone, primary_in(4)] {
            let error = rejection(usage, &[]).expect("the label is rejected");
            assert!(error.contains("interrupted"), "{error}");
        }
        assert!(write(&image, &label(3)).expect("write the label"));
        let older_source = ImageUse::ResyncTarget { vm: "vm", generation: Generation(2), arbiter: ARBITER_ID };
        assert!(rejection(older_source, &[]).is_some_and(|error| error.contains("is newer")));
        let resync_target = |vm, arbiter| ImageUse::ResyncTarget { vm, generation: Generation(3), arbiter };
        for old in [label(3), label(3).unfinished()] {
            assert!(write(&image, &old).expect("write the label"));
            assert_eq!(
                rejection(resync_target("vm", ARBITER_ID), &[]),
                None,
                "a resync may overwrite a copy that is not newer"
            );
            for (usage, expected) in [
                (resync_target("other", ARBITER_ID), "does not belong to other"),
                (resync_target("vm", "b2"), "different store"),
            ] {
                let error = rejection(usage, &[]).expect("the label is rejected");
                assert!(error.contains(expected) && error.contains("--allow-stale-disk vm@3"), "{error}");
                assert_eq!(rejection(usage, &["vm@3".parse().expect("parse the label ID")]), None);
            }
        }
        remove(&image).expect("remove the label");
        assert_eq!(rejection(ImageUse::Standalone, &[]), None);
        remove(&image).expect("remove a missing label");
    }

    #[test]
    fn symlinks_share_one_label() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let link = directory.path().join("link");
        std::os::unix::fs::symlink(&image, &link).expect("create the symlink");
        for generation in 1..4 {
            write(&link, &label(generation)).expect("write the label");
        }
        assert_eq!(read(&image).expect("read the label"), Some(label(3)));
        let names = fs::read_dir(directory.path()).expect("list the directory").count();
        assert_eq!(names, 3, "expected the image, the link and one label");
        assert!(!write(Path::new("/dev/null"), &label(1)).expect("write the label"), "a device must not get a label");
    }

    #[test]
    fn damaged_label_is_rejected() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let path = directory.path().join("disk.img.pollux");
        let good = serde_json::to_string(&label(1)).expect("serialize the label");
        for text in ["", "{}", &good[..good.len() / 2], &"x".repeat(1 << 20)] {
            fs::write(&path, text).expect("write the test file");
            let error = check(&image, primary_in(2), &[]).expect_err("a damaged label must be rejected").to_string();
            assert!(error.contains("disk.img.pollux") && error.contains("damaged"), "{error}");
        }
    }

    fn labeler(image: &Path) -> Labeler {
        let images = vec![LabeledImage { path: image.into(), lineage: Lineage::default() }];
        Labeler::spawn(images, label(0), BranchId(7)).expect("start the labeler")
    }

    #[test]
    fn labeler_never_lowers_generation() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let mut labeler = labeler(&image);
        labeler.set_generation(Generation(2), false);
        assert!(labeler.wait(Generation(2), Duration::from_secs(20)));
        labeler.set_generation(Generation(1), false);
        assert!(!labeler.wait(Generation(3), Duration::from_millis(200)), "generation 3 was never requested");
        assert_eq!(read(&image).expect("read the label"), Some(label(2)), "the newer label must be kept");
        // With the directory removed, the update only logs a warning.
        drop(directory);
        labeler.set_generation(Generation(5), false);
        labeler.finish(Duration::from_secs(20));
    }

    #[test]
    fn failed_update_is_retried() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        let obstacle = sidecar_path(&image, SUFFIX).unwrap().unwrap();
        fs::create_dir(&obstacle).unwrap();
        let mut labeler = labeler(&image);
        labeler.set_generation(Generation(2), true);
        assert!(!labeler.wait(Generation(2), Duration::from_secs(60)));
        fs::remove_dir(obstacle).unwrap();
        labeler.finish(Duration::from_secs(60));
        assert_eq!(read(&image).unwrap().map(|label| label.generation), Some(2));
    }

    #[test]
    fn label_is_overwritten_in_place_by_a_shorter_one() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let image = image(directory.path());
        write(&image, &label(1).unfinished()).unwrap();
        overwrite(&sidecar_path(&image, SUFFIX).unwrap().unwrap(), serde_json::to_vec(&label(2)).unwrap()).unwrap();
        assert_eq!(read(&image).unwrap(), Some(label(2)));
    }

    #[test]
    fn label_name_round_trips() {
        let name: LabelId = "vm-1.x@7".parse().expect("parse the label ID");
        assert_eq!((name.vm.as_str(), name.generation), ("vm-1.x", 7));
        assert_eq!(name.to_string(), "vm-1.x@7");
        for text in ["", "vm", "vm@", "@3", "vm@x", "../vm@3", "vm@-1"] {
            assert!(text.parse::<LabelId>().is_err(), "{text}");
        }
    }
}
