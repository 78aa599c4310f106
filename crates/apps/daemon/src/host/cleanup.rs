//! Reporting for file operations whose failure must not stop the daemon.

use std::io;
use std::path::Path;

/// Logs the failure to `action` (a verb) the file at `path`, unless the cause is that the file does not exist.
pub(crate) fn warn_unless_missing(action: &str, path: &Path, result: io::Result<()>) {
    if let Err(error) = result
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(%error, "cannot {action} {}", path.display());
    }
}
