//! Implements the snapshot and restore traits for [`NativeMachine`].

use super::*;

impl NativeMachine {
    /// Makes the next snapshot describe the root image instead of containing it. Its receiver needs
    /// [`NativeBuilder::with_local_root`].
    pub fn omit_root_from_next_snapshot(&mut self) {
        self.omits_root = true;
    }
}

impl CowSnapshot for NativeMachine {
    fn begin_snapshot(&mut self) {
        let omits_root = std::mem::take(&mut self.omits_root);
        self.discard_snapshot();
        if self.is_unstarted {
            let config = MachineConfig::new(&self.libos_config, &self.hardware);
            self.initial_snapshot =
                Some(InitialSnapshot::new(&config, (self.libos_config.root.clone(), &self.root), omits_root));
            return;
        }
        let inputs = self.take_inputs();
        let GuestResponse::SnapshotStarted { build_id } = self.round_trip(&GuestRequest::BeginSnapshot { inputs })
        else {
            self.pool.abort("unexpected response")
        };
        self.release_snapshot = false;
        let config = MachineConfig::new(&self.libos_config, &self.hardware);
        let (pending_requests, output_hash) = (self.pending_requests.clone(), self.output_hasher.current());
        let metadata = SnapshotMetadata { config, build_id, pending_requests, output_hash };
        let snapshot = self.unwrap_io(SnapshotStream::new(&self.pool.memory, &metadata, &self.root, omits_root));
        self.snapshot = Some(Box::new(snapshot));
    }

    fn compute_snapshot_size(&mut self, max_pages: usize) -> Option<u64> {
        match &mut self.snapshot {
            Some(snapshot) => {
                let size = snapshot.compute_size(max_pages);
                self.unwrap_io(size)
            }
            None => self.initial_snapshot.as_ref().map(|initial| initial.bytes),
        }
    }

    fn read_snapshot(&mut self, max_pages: usize, out: &mut Vec<u8>) -> bool {
        match &mut self.snapshot {
            Some(snapshot) => {
                let read = snapshot.read(max_pages, out);
                self.unwrap_io(read)
            }
            None => self.initial_snapshot.as_mut().is_some_and(|initial| initial.read(max_pages, out)),
        }
    }

    fn discard_snapshot(&mut self) {
        self.initial_snapshot = None;
        self.release_snapshot |= self.snapshot.take().is_some();
    }

    fn inspector(&self) -> Option<&dyn Inspect> {
        None
    }
}

impl Restore for NativeMachine {
    const KIND: &'static str = "x86-64-native";
    type Builder = NativeBuilder;

    fn builder(_memory: Box<dyn MemorySource>) -> NativeBuilder {
        NativeBuilder::new()
    }

    fn layout(&self) -> MachineLayout {
        MachineLayout { harts: 1, memory_bytes: self.hardware.ram_bytes, disks: disks(&self.libos_config) }
    }
}
