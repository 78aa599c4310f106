//! Disk images as a copy of a VM has them: to read, and never to write.

use anyhow::{Context, Result};
use pollux_replay::trial::Disks;
use pollux_types::SlotId;
use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;

/// By slot.
#[derive(Clone)]
pub struct Images(Arc<BTreeMap<SlotId, File>>);

impl Images {
    pub fn open(paths: impl Iterator<Item = (SlotId, PathBuf)>) -> Result<Self> {
        let open = |(slot, path): (SlotId, PathBuf)| {
            Ok((slot, File::open(&path).with_context(|| format!("cannot open {}", path.display()))?))
        };
        Ok(Self(Arc::new(paths.map(open).collect::<Result<_>>()?)))
    }
}

impl Disks for Images {
    fn read(&self, slot: SlotId, offset: u64, to: &mut [u8]) -> bool {
        self.0.get(&slot).is_some_and(|disk| disk.read_exact_at(to, offset).is_ok())
    }
}
