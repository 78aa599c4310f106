//! Receives the machine and the disks of a running workload, for a backup or for a snapshot.

use crate::election::claim::check_labels;
use crate::errors::error_line;
use crate::host_io::devices::{self, Images};
use crate::join::pairing::{BackupHost, LocalDisk, PairingSession};
use crate::layer::LayerFile;
use crate::machine::{self, AnyMachine};
use anyhow::{Context, Result, bail, ensure};
use pollux_api::LabelId;
use pollux_api::Spec;
use pollux_api::spec::{DiskMode, Machine};
use pollux_arbiter::ArbiterId;
use pollux_codec::message::{Greet, Hello};
use pollux_io::events::EventSender;
use pollux_machine::MemorySource;
use pollux_storage::image::DiskImage;
use pollux_storage::label::{self, DiskLabel, ImageUse};
use pollux_storage::resync::ResyncTarget;
use pollux_store::StoreUrl;
use pollux_types::SlotId;
use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// How often a wait for the disks checks for a stop request.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Parses the specification in the primary's `Hello`.
pub(crate) fn offered_spec(hello: &Hello) -> Result<Spec> {
    let spec = Spec::from_json(&hello.spec).context("cannot parse the primary's specification")?;
    // Validate only the protection settings: the primary's boot files are not needed here, and may have been
    // omitted.
    spec.protection.validate().map_err(pollux_api::Error::from)?;
    Ok(spec)
}

/// The receiving end of a copy.
pub(crate) struct Receiver<'a> {
    /// Names this host's images. Replicated images that do not exist are created.
    pub(crate) spec: &'a Spec,
    /// For a native workload.
    pub(crate) layer: Option<&'a LayerFile>,
    /// Written into the labels of the images.
    pub(crate) store: &'a StoreUrl,
    pub(crate) allow_stale: &'a [LabelId],
    /// A stop request on this sender aborts the copy.
    pub(crate) stop: &'a EventSender,
}

impl Receiver<'_> {
    /// Receives the copy. The caller then attaches the devices and calls `PairingSession::ready`.
    pub(crate) fn receive(
        &self,
        session: &mut PairingSession,
        memory: Box<dyn MemorySource>,
    ) -> Result<(AnyMachine, Images)> {
        let hello = session.hello.clone();
        let is_running = session.is_running();
        let mut transfer =
            Transfer { receiver: self, hello, is_running, images: Vec::new(), label: None, target: None };
        let builder = machine::factory(self.spec).builder(self.spec, memory)?;
        let kind = self.spec.machine.kind().to_string();
        let machine =
            session.receive_machine(&mut transfer, (builder, &kind, |machine| machine.layout()), self.stop)?;
        ensure!(transfer.images.iter().all(|(_, image)| image.is_shared()), "the primary has not sent its disks");
        let resynced_images = transfer.target.map(ResyncTarget::into_images).transpose()?.unwrap_or_default();
        Ok((machine, transfer.images.into_iter().chain(resynced_images).collect()))
    }
}

struct Transfer<'a> {
    receiver: &'a Receiver<'a>,
    hello: Hello,
    is_running: bool,
    images: Images,
    label: Option<DiskLabel>,
    /// Owns the replicated images from the first frame on.
    target: Option<ResyncTarget>,
}

impl Transfer<'_> {
    /// Returns the size of a volume that was resized while this host had no replica. The resync then resizes the image.
    fn new_size(&self, slot: SlotId, image: &DiskImage) -> Option<u64> {
        let offered = self.hello.disks.iter().find(|disk| disk.slot == slot && disk.bytes != image.bytes())?;
        let is_volume = matches!(self.receiver.spec.machine, Machine::Native(_));
        let is_replaceable = image.is_blank() || matches!(label::read(image.path()), Ok(Some(_)));
        (is_volume && is_replaceable).then_some(offered.bytes)
    }

    /// Opens the disks on a thread that can be abandoned, because a disk may hang.
    fn open_images(&self) -> Result<Images> {
        let spec = self.receiver.spec.clone();
        ensure!(self.is_running, "the primary offers a workload that has not started");
        ensure!(spec.name == self.hello.vm, "this backup is for {}, not for {}", spec.name, self.hello.vm);
        offered_spec(&self.hello)?;
        let (sender, opened) = channel();
        let sizes: Vec<u64> = self.hello.disks.iter().map(|disk| disk.bytes).collect();
        let layer = self.receiver.layer.cloned();
        let open = move || sender.send(open_all(&spec, layer, &sizes));
        std::thread::Builder::new().name("disks".into()).spawn(open)?;
        loop {
            match opened.recv_timeout(POLL_INTERVAL) {
                Ok(opened) => return opened,
                Err(RecvTimeoutError::Timeout) if !self.receiver.stop.is_stopping() => {}
                Err(_) => bail!("interrupted"),
            }
        }
    }
}

/// Opens the disks for a primary whose own have `sizes`, by slot.
fn open_all(spec: &Spec, layer: Option<LayerFile>, sizes: &[u64]) -> Result<Images> {
    create_images(spec, sizes)?;
    let mut images = devices::open_disks(spec)?;
    if let Some(layer) = layer
        && let Some(&bytes) = sizes.get(usize::from(layer.slot))
    {
        images.push((layer.slot, layer.blank_image(bytes)?));
    }
    Ok(images)
}

/// Creates sparse images with the sizes of the primary's disks.
fn create_images(spec: &Spec, sizes: &[u64]) -> Result<()> {
    for (disk, bytes) in spec.machine.disks().iter().zip(sizes) {
        let is_empty = disk.path.metadata().map_or(true, |found| found.is_file() && found.len() == 0);
        if disk.mode == DiskMode::Replicated && is_empty {
            create_blank_image(&disk.path, *bytes).with_context(|| format!("cannot create {}", disk.path.display()))?;
        }
    }
    Ok(())
}

fn create_blank_image(path: &Path, bytes: u64) -> Result<()> {
    let file = File::options().create(true).append(true).mode(0o600).open(path)?;
    // An interrupted move or deletion leaves a label, with which the blank image would count as a copy.
    label::remove(path)?;
    file.set_len(bytes)?;
    Ok(pollux_fs::sync_parent(path)?)
}

impl BackupHost for Transfer<'_> {
    fn open_disks(&mut self) -> Result<Vec<LocalDisk>, String> {
        self.images = self.open_images().map_err(|error| refusal_message(&error))?;
        // The writable layer is not in the specification.
        let disks = self.receiver.spec.machine.disks();
        let local_disks = self.images.iter().map(|(slot, image)| LocalDisk {
            slot: *slot,
            shared: image.is_shared(),
            read_only: disks.get(usize::from(*slot)).is_some_and(|disk| disk.readonly),
            bytes: self.new_size(*slot, image).unwrap_or(image.bytes()),
            content_hash: None,
        });
        Ok(local_disks.collect())
    }

    fn check_offer(&mut self, greet: &Greet, _: &Hello) -> Result<(), String> {
        let Receiver { spec, store, allow_stale, .. } = self.receiver;
        let vm = &greet.vm;
        let arbiter = &ArbiterId(greet.arbiter).to_string();
        self.label = Some(DiskLabel::new(vm, greet.generation, arbiter, store));
        let usage = ImageUse::ResyncTarget { vm, generation: greet.generation, arbiter };
        check_labels(spec, usage, allow_stale).map_err(|error| refusal_message(&error))
    }

    fn handle_resync_frame(&mut self, frame: &[u8]) -> Result<Vec<Vec<u8>>, String> {
        let label = self.label.as_ref().ok_or("the primary sent disk data before its offer was accepted")?;
        let target = self.target.get_or_insert_with(|| {
            let replicated = self.images.extract_if(.., |(_, image)| !image.is_shared()).collect();
            ResyncTarget::new(replicated, label.clone()).with_allowed_stale(self.receiver.allow_stale)
        });
        target.handle_frame(frame).map_err(|error| error_line(&error))?;
        Ok(std::iter::from_fn(|| target.poll_frame()).collect())
    }
}

/// Formats an error for the primary on one line. It keeps the hint, because the operator reads the primary's status.
fn refusal_message(error: &impl AsRef<dyn std::error::Error + 'static>) -> String {
    error_line(error.as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blank_image_does_not_get_the_label_of_a_deleted_one() {
        let directory = tempfile::tempdir().unwrap();
        let image = directory.path().join("disk0.img");
        std::fs::write(&image, "data").unwrap();
        let store = StoreUrl::Directory(directory.path().into());
        label::write(&image, &DiskLabel::new("vm", pollux_types::Generation(7), "store", &store)).unwrap();
        std::fs::remove_file(&image).unwrap();
        create_blank_image(&image, 4096).unwrap();
        assert_eq!(label::read(&image).unwrap(), None);
    }
}
