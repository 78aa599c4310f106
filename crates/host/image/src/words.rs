//! What a root image says of the program in it, as container images do: a small file at its beginning.

use serde::{Deserialize, Serialize};
use std::io::{Cursor, Read};
use tar::Archive;

/// The first entry of an archive that has one.
pub(crate) const NAME: &str = ".pollux-image.json";
/// A longer one is none.
const BYTES_MAX: u64 = 1 << 20;

/// What runs in an image when nobody says otherwise.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Words {
    /// What stands before every command.
    pub entrypoint: Vec<String>,
    /// The program, or what the entry point is given.
    pub command: Vec<String>,
    /// `NAME=value`.
    pub env: Vec<String>,
    /// `USER[:GROUP]`; empty: the superuser.
    pub user: String,
    /// Where it begins; empty: `/`.
    pub workdir: String,
    /// Ports that it means to listen on, as `6379/tcp`.
    pub ports: Vec<String>,
}

impl Words {
    /// What the image in `archive` says; nothing, if it is no container's.
    #[must_use]
    pub fn of(archive: &[u8]) -> Self {
        let read = || {
            let mut archive = Archive::new(Cursor::new(archive));
            let first = archive.entries_with_seek().ok()?.next()?.ok()?;
            let is_it = *first.path_bytes() == *NAME.as_bytes();
            let mut bytes = Vec::new();
            first.take(BYTES_MAX).read_to_end(&mut bytes).ok()?;
            serde_json::from_slice(&bytes).ok().filter(|_| is_it)
        };
        read().unwrap_or_default()
    }
}

/// Whether an archive has a file of this name, in whichever folder.
#[must_use]
pub fn has_file(archive: &[u8], name: &str) -> bool {
    let mut archive = Archive::new(Cursor::new(archive));
    let Ok(mut entries) = archive.entries_with_seek() else { return false };
    entries.any(|entry| {
        entry.is_ok_and(|entry| {
            entry.path_bytes().rsplit(|&byte| byte == b'/').next() == Some(name.as_bytes())
        })
    })
}
