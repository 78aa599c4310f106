//! Implements the snapshot and restore traits for [`NativeMachine`].

use super::*;

impl NativeMachine {
    /// Makes the next snapshot name the root image and the runner instead of containing them. Its receiver needs
    /// [`NativeBuilder::with_local_root`].
    pub fn omit_root_from_next_snapshot(&mut self) {
        self.omits_root = true;
    }

    /// Returns a reader for the snapshot that has just begun, or `None` if the machine has none.
    #[must_use]
    pub fn snapshot_reader(&self) -> Option<crate::SnapshotReader> {
        self.snapshot.as_deref().cloned().map(crate::SnapshotReader)
    }

    pub(super) fn metadata(&self) -> SnapshotMetadata {
        let config = MachineConfig::new(&self.libos_config, &self.hardware);
        let pending_requests = self.outputs.pending_requests().to_vec();
        let output_hash = self.outputs.hash();
        SnapshotMetadata { runner: self.runner(), config, pending_requests, output_hash, is_for_join: false }
    }
}

impl CowSnapshot for NativeMachine {
    fn begin_snapshot(&mut self) {
        let omits_root = std::mem::take(&mut self.omits_root);
        self.discard_snapshot();
        if self.phase != Phase::Unstarted {
            self.restart_cow();
        }
        let memory = (self.phase != Phase::Unstarted).then(|| self.pool.memory.clone());
        let is_for_join = std::mem::take(&mut self.checkpoints.is_joining);
        let metadata = SnapshotMetadata { is_for_join, ..self.metadata() };
        let snapshot = self.unwrap_io(SnapshotStream::new(&metadata, &self.pool.files, memory, omits_root));
        self.snapshot = Some(Box::new(snapshot));
    }

    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        let size = self.snapshot.as_mut()?.compute_size(max_pages);
        self.unwrap_io(size)
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        let read = self.snapshot.as_mut().map(|snapshot| snapshot.read(max_pages, out));
        read.is_some_and(|read| self.unwrap_io(read))
    }

    fn discard_snapshot(&mut self) {
        self.snapshot = None;
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        None
    }
}

impl Restore for NativeMachine {
    const KIND: &'static str = "x86-64-native";
    type Builder = NativeBuilder;

    fn builder(_memory: Box<dyn MemorySource>) -> NativeBuilder {
        NativeBuilder::default()
    }

    fn layout(&self) -> MachineLayout {
        MachineLayout {
            harts: self.libos_config.cpus,
            memory_bytes: self.hardware.ram_bytes,
            disks: disks(&self.libos_config),
        }
    }
}
