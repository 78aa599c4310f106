//! Read-only access to disk images, for a forked or replayed copy of a machine.

use anyhow::{Context, Result};
use pollux_machine::LogReaders;
use pollux_native::NativeMachine;
use pollux_replay::isolated::{BaseDisks, IsolatedVm};
use pollux_types::SlotId;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

/// Open image files, by slot.
#[derive(Clone)]
pub struct ReadOnlyDisks(BTreeMap<SlotId, Arc<File>>);

impl ReadOnlyDisks {
    /// Opens the image of each slot for reading.
    ///
    /// Fails if an image cannot be opened, and names it.
    pub fn open(paths: impl Iterator<Item = (SlotId, PathBuf)>) -> Result<Self> {
        let open = |(slot, path): (SlotId, PathBuf)| {
            Ok((slot, Arc::new(File::open(&path).with_context(|| format!("cannot open {}", path.display()))?)))
        };
        Ok(Self(paths.map(open).collect::<Result<_>>()?))
    }

    pub(super) fn with_layer(mut self, layer: Option<crate::layer::LayerFile>) -> Self {
        self.0.extend(layer.map(|layer| (layer.slot, layer.file)));
        self
    }

    /// Lets a copy of a native machine run on these volumes, without external I/O.
    #[must_use]
    pub fn isolate(self, mut machine: NativeMachine) -> IsolatedVm<Self, NativeMachine> {
        machine.set_log_readers(LogReaders::None);
        IsolatedVm::new(machine, self, 1).with_cpu_clock(|machine| machine.cpu_time().as_nanos() as u64)
    }
}

impl BaseDisks for ReadOnlyDisks {
    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
        self.0.get(&slot).is_some_and(|disk| disk.read_exact_at(to, offset).is_ok())
    }
}
