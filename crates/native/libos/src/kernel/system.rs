//! What describes the machine as a whole: its names, its random stream, and the files of `/proc` and `/sys`.

use crate::context::Context;
use crate::procfs::SystemFile;
use crate::random::ChaChaRng;
use alloc::collections::BTreeMap;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
pub(crate) struct System {
    #[serde(with = "serde_bytes")]
    hostname: Vec<u8>,
    #[serde(with = "serde_bytes")]
    domain_name: Vec<u8>,
    boot_id: String,
    /// The text of `/proc/cpuinfo`.
    cpu_info: String,
    random: ChaChaRng,
    /// By path. They point into the program, so [`crate::Libos::finish_import`] adds them again.
    #[serde(skip)]
    files: BTreeMap<String, SystemFile>,
}

/// Returns a random UUID (RFC 9562, version 4).
fn random_uuid(random: &mut ChaChaRng) -> String {
    let mut bytes = [0; 16];
    random.fill(&mut bytes);
    let hex = format!("{:032x}", u128::from_le_bytes(bytes));
    format!("{}-{}-4{}-8{}-{}", &hex[..8], &hex[8..12], &hex[13..16], &hex[17..20], &hex[20..])
}

impl System {
    pub(super) fn new(context: &Context, files: Vec<(String, SystemFile)>) -> Self {
        let mut random = ChaChaRng::new(&context.config.seed);
        let mut system = Self {
            hostname: context.config.hostname.clone(),
            domain_name: context.sysctls.domain_name.clone(),
            boot_id: random_uuid(&mut random),
            cpu_info: String::new(),
            random,
            files: BTreeMap::new(),
        };
        system.add_files(files);
        system
    }

    /// Of two files with the same path, the later one counts.
    pub(super) fn add_files(&mut self, files: Vec<(String, SystemFile)>) {
        self.files.extend(files);
    }

    /// Returns the file at `path`. One that only an earlier runner knew is empty.
    pub(crate) fn file(&self, path: &str) -> SystemFile {
        self.files.get(path).copied().unwrap_or(SystemFile::Text(""))
    }

    pub(crate) fn hostname(&self) -> &[u8] {
        &self.hostname
    }

    pub(crate) fn set_hostname(&mut self, name: Vec<u8>) {
        self.hostname = name;
    }

    pub(crate) fn domain_name(&self) -> &[u8] {
        &self.domain_name
    }

    pub(crate) fn set_domain_name(&mut self, name: Vec<u8>) {
        self.domain_name = name;
    }

    pub(crate) fn boot_id(&self) -> &str {
        &self.boot_id
    }

    pub(crate) fn cpu_info(&self) -> &str {
        &self.cpu_info
    }

    pub(super) fn set_cpu_info(&mut self, text: String) {
        self.cpu_info = text;
    }

    /// Takes the next bytes of the random stream.
    #[inline]
    pub(crate) fn fill_random(&mut self, bytes: &mut [u8]) {
        self.random.fill(bytes);
    }

    pub(crate) fn random_uuid(&mut self) -> String {
        random_uuid(&mut self.random)
    }

    pub(super) fn random_position(&self) -> u64 {
        self.random.position()
    }

    /// Replaces the random stream and the boot ID.
    pub(super) fn reseed(&mut self, seed: &[u8; 32]) {
        self.random = ChaChaRng::new(seed);
        self.boot_id = self.random_uuid();
    }
}
