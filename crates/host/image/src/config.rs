//! The container configuration stored at the start of a root file system archive.

use serde::{Deserialize, Serialize};
use std::io::{self, Cursor, Read};
use std::path::Path;
use tar::Archive;

/// If present, this is the archive's first entry.
pub(crate) const CONFIG_FILE_NAME: &str = ".pollux-image.json";
pub(crate) const MAX_CONFIG_BYTES: u64 = 1 << 20;

/// An image's default process settings.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageConfig {
    /// Arguments placed before the command.
    pub entrypoint: Vec<String>,
    /// The default command, or the arguments for the entry point.
    pub command: Vec<String>,
    /// Environment variables as `NAME=value`.
    pub env: Vec<String>,
    /// `USER[:GROUP]`. Empty means root.
    pub user: String,
    /// The working directory. Empty means `/`.
    pub workdir: String,
    /// Exposed ports, such as `6379/tcp`.
    pub ports: Vec<String>,
    /// The directories whose data should persist.
    pub volumes: Vec<String>,
    /// A signal's name or number. Empty means SIGTERM.
    pub stop_signal: String,
    /// The image's `HEALTHCHECK`.
    pub health_check: ImageHealthCheck,
}

/// A health check, as in the Docker image specification 1.3. Durations are in nanoseconds, and 0 means the default.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ImageHealthCheck {
    /// `CMD` and a program with its arguments, `CMD-SHELL` and a script, or `NONE`.
    pub test: Option<Vec<String>>,
    /// The time between two checks.
    pub interval: u64,
    /// How long one check may take.
    pub timeout: u64,
    /// How long after a start failures are not counted.
    pub start_period: u64,
    /// How many consecutive failures make the container unhealthy.
    pub retries: u32,
}

impl ImageConfig {
    /// Reads the configuration from the start of the archive at `path`.
    ///
    /// Fails only if the file cannot be opened or read.
    pub fn read(path: &Path) -> io::Result<Self> {
        let mut prefix = Vec::new();
        std::fs::File::open(path)?.take(MAX_CONFIG_BYTES + 512).read_to_end(&mut prefix)?;
        Ok(Self::from_archive(&prefix))
    }

    /// Reads the configuration from `archive`, or returns the default if it has none.
    #[must_use]
    pub fn from_archive(archive: &[u8]) -> Self {
        let read = || {
            let limit = pollux_fs::HeaderLimit::without_sparse_files();
            let mut archive = Archive::new(limit.reader(Cursor::new(archive)));
            let first = limit.entries(archive.entries_with_seek().ok()?).next()?.ok()?;
            let is_config = *first.path_bytes() == *CONFIG_FILE_NAME.as_bytes();
            let mut bytes = Vec::new();
            first.take(MAX_CONFIG_BYTES).read_to_end(&mut bytes).ok()?;
            if is_config { serde_json::from_slice(&bytes).ok() } else { None }
        };
        read().unwrap_or_default()
    }
}
