//! A simulated disk that fails requests and loses power at random.

use pollux_types::{DiskOp, DiskRequest, DiskStatus, Input};

pub(crate) struct Rng(pub(crate) u64);

impl Rng {
    pub(crate) fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(0x1405_7b7e_f767_814f);
        let mixed = (self.0 ^ self.0 >> 31).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        (mixed >> 33) % end.max(1)
    }

    pub(crate) fn percent_chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// Returns the image of an empty volume of `capacity` bytes.
pub(crate) fn new_image(capacity: u64) -> Vec<u8> {
    let geometry = pollux_volume::Geometry::new(capacity).expect("the capacity is valid");
    let mut image = geometry.initial_superblocks();
    image.resize(geometry.image_bytes as usize, 0);
    image
}

/// A disk with a volatile write cache.
pub(crate) struct Disk {
    pub(crate) durable: Vec<u8>,
    cached: Vec<u8>,
    unflushed_writes: Vec<(usize, Vec<u8>)>,
    pub(crate) pending: Vec<DiskRequest>,
    pub(crate) completed_requests: u64,
    /// Number of requests after which the power fails.
    pub(crate) power_fails_after: u64,
    pub(crate) image_at_power_failure: Option<Vec<u8>>,
    /// Percentage of requests that fail. Only damage fails the read of a file.
    pub(crate) error_percent: u64,
    /// The host's limit on the length of the image.
    pub(crate) max_bytes: u64,
    pub(crate) rng: Rng,
}

impl Disk {
    pub(crate) fn new(image: Vec<u8>, seed: u64) -> Self {
        Self {
            cached: image.clone(),
            durable: image,
            unflushed_writes: Vec::new(),
            pending: Vec::new(),
            completed_requests: 0,
            power_fails_after: u64::MAX,
            image_at_power_failure: None,
            error_percent: 0,
            max_bytes: u64::MAX,
            rng: Rng(seed),
        }
    }

    /// Returns the image after a power failure, which keeps a random subset of the unflushed sectors.
    pub(crate) fn crash_image(&mut self) -> Vec<u8> {
        let mut recovered = self.durable.clone();
        let keep_percent = self.rng.below(101);
        for (offset, data) in &self.unflushed_writes {
            for (i, sector) in data.chunks(512).enumerate() {
                if self.rng.percent_chance(keep_percent) {
                    let at = offset + i * 512;
                    recovered[at..at + sector.len()].copy_from_slice(sector);
                }
            }
        }
        recovered
    }

    fn write(&mut self, offset: u64, data: Vec<u8>) {
        let at = offset as usize;
        let len = self.cached.len().max(at + data.len());
        for image in [&mut self.cached, &mut self.durable] {
            image.resize(len, 0);
        }
        self.cached[at..at + data.len()].copy_from_slice(&data);
        self.unflushed_writes.push((at, data));
    }

    /// Completes the oldest pending request.
    pub(crate) fn complete_request(&mut self) -> Option<Input> {
        if self.pending.is_empty() {
            return None;
        }
        let DiskRequest { slot, request, op } = self.pending.remove(0);
        let mut has_failed = self.rng.percent_chance(self.error_percent);
        let mut data = Vec::new();
        let is_applied = has_failed && self.rng.percent_chance(50);
        match op {
            DiskOp::Read { offset, len } => data = self.cached[offset as usize..][..len as usize].to_vec(),
            DiskOp::ReadChecked { offset, len, checksum } => {
                data = self.cached[offset as usize..][..len as usize].to_vec();
                has_failed = pollux_volume::extent_checksum(&data) != checksum;
            }
            // As on Linux, a later flush does not write what a failed one has lost.
            DiskOp::Flush if has_failed && !is_applied => {
                self.durable = self.crash_image();
                self.cached.clone_from(&self.durable);
                self.unflushed_writes.clear();
            }
            DiskOp::Zero { offset, len, .. } if offset + len > self.max_bytes => has_failed = true,
            _ if has_failed && !is_applied => {}
            DiskOp::Write { offset, data } => self.write(offset, data),
            DiskOp::Zero { offset, len, .. } => self.write(offset, vec![0; len as usize]),
            DiskOp::Flush => {
                for (at, data) in self.unflushed_writes.drain(..) {
                    self.durable[at..][..data.len()].copy_from_slice(&data);
                }
            }
        }
        self.completed_requests += 1;
        if self.completed_requests == self.power_fails_after {
            self.image_at_power_failure = Some(self.crash_image());
        }
        let status = if has_failed { DiskStatus::IoError } else { DiskStatus::Ok };
        Some(Input::DiskDone { slot, request, status, data: if has_failed { Vec::new() } else { data } })
    }
}
