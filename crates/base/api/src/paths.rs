//! Socket and directory paths of daemons and replicas.

use crate::error::{Error, ErrorCode};
use std::fs::DirBuilder;
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

/// The extension of a replica's socket.
pub const REPLICA_EXTENSION: &str = "sock";

/// The files in a workload's directory: the [`crate::Launch`] of its replica, the [`crate::ExitRecord`], and the guest's
/// last output.
pub const LAUNCH_FILE: &str = "launch.json";
pub const EXIT_FILE: &str = "exit.json";
pub const OUTPUT_FILE: &str = "output";

/// The state directory of root's daemon, and of the one that the package installs.
pub const SYSTEM_HOST_DIR: &str = "/var/lib/pollux/host";

fn path_from_env(name: &str) -> Option<PathBuf> {
    std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from)
}

/// The state directory of this host's daemon: `$POLLUX_HOST_DIR`, `/var/lib/pollux/host` for root, otherwise
/// `$XDG_STATE_HOME/pollux/host`.
#[must_use]
pub fn default_host_dir() -> PathBuf {
    path_from_env("POLLUX_HOST_DIR").unwrap_or_else(|| {
        if rustix::process::geteuid().is_root() {
            return SYSTEM_HOST_DIR.into();
        }
        let state = path_from_env("XDG_STATE_HOME").or_else(|| Some(path_from_env("HOME")?.join(".local/state")));
        state.map_or_else(|| run_dir().join("host"), |state| state.join("pollux/host"))
    })
}

/// The directory with this user's [allowlists](crate::allowlist): `pollux/allowlists` in `$XDG_STATE_HOME` or in
/// `~/.local/state`, or for a user without a home directory `allowlists` in [`run_dir`].
pub(crate) fn allowlist_dir() -> PathBuf {
    let uid = rustix::process::geteuid().as_raw();
    let is_own = |state: &PathBuf| {
        state.ancestors().find_map(|path| path.metadata().ok()).is_some_and(|metadata| metadata.uid() == uid)
    };
    // Root has no HOME in a system service, and may have another user's under sudo.
    let homes = path_from_env("HOME").into_iter().chain(["/root".into()]);
    let mut states = path_from_env("XDG_STATE_HOME").into_iter().chain(homes.map(|home| home.join(".local/state")));
    states.find(is_own).map_or_else(run_dir, |state| state.join("pollux")).join("allowlists")
}

/// The socket of the daemon whose state directory is `host_dir`.
#[must_use]
pub fn daemon_socket(host_dir: &Path) -> PathBuf {
    host_dir.join("daemon.sock")
}

/// The directory with the sockets of the replicas that the daemon in `host_dir` runs.
#[must_use]
pub fn host_run_dir(host_dir: &Path) -> PathBuf {
    host_dir.join("run")
}

/// The socket of the replica `name` in `directory`.
#[must_use]
pub fn socket(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.{REPLICA_EXTENSION}"))
}

/// The directory with the sockets of this user's foreground processes: `$POLLUX_RUN_DIR`, `$XDG_RUNTIME_DIR/pollux` or
/// `/tmp/pollux-UID`.
#[must_use]
pub fn run_dir() -> PathBuf {
    path_from_env("POLLUX_RUN_DIR")
        .or_else(|| Some(path_from_env("XDG_RUNTIME_DIR")?.join("pollux")))
        .unwrap_or_else(|| format!("/tmp/pollux-{}", rustix::process::getuid().as_raw()).into())
}

/// Creates [`run_dir`] with mode 0700. Fails if another user owns it or may write to it.
pub fn create_run_dir() -> Result<PathBuf, Error> {
    let directory = run_dir();
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&directory);
    let uid = rustix::process::geteuid().as_raw();
    created.and_then(|()| check_private(&directory, uid)).map_err(|error| run_dir_error(&directory, &error))?;
    Ok(directory)
}

/// Returns [`run_dir`]. Fails if another user could have put a socket there, unless the caller is root.
pub fn trusted_run_dir() -> Result<PathBuf, Error> {
    let directory = run_dir();
    let uid = rustix::process::geteuid();
    match check_private(&directory, uid.as_raw()) {
        Err(error) if !uid.is_root() && error.kind() != io::ErrorKind::NotFound => {
            Err(run_dir_error(&directory, &error))
        }
        _ => Ok(directory),
    }
}

fn run_dir_error(directory: &Path, error: &io::Error) -> Error {
    Error::new(ErrorCode::Failed, format!("cannot use the run directory {}: {error}", directory.display()))
        .hint("set POLLUX_RUN_DIR to a directory that only this user can write to")
}

pub(crate) fn check_private(directory: &Path, uid: u32) -> io::Result<()> {
    let metadata = std::fs::symlink_metadata(directory)?;
    let cause = if !metadata.is_dir() {
        "not a directory".into()
    } else if metadata.uid() != uid {
        format!("it belongs to user {}, not to user {uid}", metadata.uid())
    } else if metadata.mode() & 0o022 != 0 {
        format!("other users may write to it (mode {:o})", metadata.mode() & 0o7777)
    } else {
        return Ok(());
    };
    Err(io::Error::new(io::ErrorKind::PermissionDenied, cause))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn run_directory_writable_by_others_is_rejected() {
        let parent = tempfile::tempdir().unwrap();
        let directory = parent.path().join("run");
        let link = parent.path().join("link");
        std::fs::create_dir(&directory).unwrap();
        std::os::unix::fs::symlink(&directory, &link).unwrap();
        let set_mode = |mode| std::fs::set_permissions(&directory, PermissionsExt::from_mode(mode)).unwrap();
        let uid = rustix::process::geteuid().as_raw();
        set_mode(0o700);
        assert!(check_private(&directory, uid).is_ok());
        assert!(check_private(&directory, uid + 1).is_err());
        assert!(check_private(&link, uid).is_err());
        set_mode(0o777);
        assert!(check_private(&directory, uid).is_err());
    }
}
