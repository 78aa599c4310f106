//! Finds and runs the host tools that a build needs.

use crate::ImageError;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

/// Output lines included in an error.
const ERROR_TAIL_LINES: usize = 12;

/// Longest interval between checks on a child process.
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(20);

static INTERRUPTED: AtomicBool = AtomicBool::new(false);

/// Aborts all builds and copies in this process, for use on a signal. Child processes are killed,
/// partial results are removed, and callers get [`ImageError::Interrupted`]. This cannot be undone.
pub fn interrupt() {
    INTERRUPTED.store(true, Ordering::Relaxed);
}

/// Whether [`interrupt`] was called.
pub fn is_interrupted() -> bool {
    INTERRUPTED.load(Ordering::Relaxed)
}

/// The required tools and their Debian packages.
const TOOLS: [(&str, &str); 4] =
    [("apt-get", "apt"), ("apt-cache", "apt"), ("dpkg-deb", "dpkg"), ("mke2fs", "e2fsprogs")];

/// Fails with the name of the first program that is missing.
pub(crate) fn check_installed() -> Result<(), ImageError> {
    check_installed_in(&search_dirs())
}

fn check_installed_in(search_dirs: &[PathBuf]) -> Result<(), ImageError> {
    match TOOLS.iter().find(|(tool, _)| find_in(tool, search_dirs).is_none()) {
        Some((tool, package)) => Err(ImageError::MissingTool { tool, package }),
        None => Ok(()),
    }
}

/// Finds a tool in `PATH`, `/usr/sbin` or `/sbin`.
pub(crate) fn find(tool: &str) -> Option<PathBuf> {
    find_in(tool, &search_dirs())
}

/// Returns `PATH` plus the sbin directories, which hold mke2fs and are not in a Debian user's `PATH`.
fn search_dirs() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).chain(["/usr/sbin", "/sbin"].map(PathBuf::from)).collect()
}

fn find_in(tool: &str, search_dirs: &[PathBuf]) -> Option<PathBuf> {
    search_dirs.iter().filter(|dir| dir.is_absolute()).map(|dir| dir.join(tool)).find(|file| is_executable(file))
}

fn is_executable(file: &Path) -> bool {
    use std::os::unix::fs::PermissionsExt;
    file.metadata().is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
}

/// Creates a command for a tool that [`check_installed`] has found.
pub(crate) fn command(tool: &'static str) -> Command {
    let mut command = Command::new(find(tool).unwrap_or_else(|| tool.into()));
    command.env("LC_ALL", "C").stdin(std::process::Stdio::null());
    command
}

/// Runs a command and returns its output. Fails on a non-zero exit status.
pub(crate) fn run(operation: &str, command: &mut Command) -> Result<Output, ImageError> {
    let output = output(operation, command, &mut || ())?;
    if output.status.success() { Ok(output) } else { Err(classify_error(operation, output_tail(&output))) }
}

/// Runs a command until it exits or the build is interrupted, calling `on_poll` periodically.
pub(crate) fn output(operation: &str, command: &mut Command, on_poll: &mut dyn FnMut()) -> Result<Output, ImageError> {
    let spawn_error = |error: io::Error| classify_error(operation, error.to_string());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(spawn_error)?;
    let stdout = child.stdout.take().map(spawn_reader);
    let stderr = child.stderr.take().map(spawn_reader);
    let mut poll_interval = Duration::from_millis(1);
    let status = loop {
        if is_interrupted() {
            let _ = child.kill();
            let _ = child.wait();
            return Err(ImageError::Interrupted);
        }
        if let Some(status) = child.try_wait().map_err(spawn_error)? {
            break status;
        }
        on_poll();
        std::thread::sleep(poll_interval);
        poll_interval = (poll_interval * 2).min(MAX_POLL_INTERVAL);
    };
    let join_reader = |reader: Option<JoinHandle<Vec<u8>>>| reader.and_then(|r| r.join().ok()).unwrap_or_default();
    Ok(Output { status, stdout: join_reader(stdout), stderr: join_reader(stderr) })
}

fn spawn_reader(mut from: impl Read + Send + 'static) -> JoinHandle<Vec<u8>> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        bytes
    })
}

/// Returns whether apt's output reports a signature problem.
pub(crate) fn is_signature_error(text: &str) -> bool {
    const PATTERNS: [&str; 7] = [
        "NO_PUBKEY",
        "EXPKEYSIG",
        "REVKEYSIG",
        "BADSIG",
        "is not signed",
        "could not be verified",
        "couldn't be verified",
    ];
    PATTERNS.iter().any(|pattern| text.contains(pattern))
}

/// Maps a failed tool's output to a specific error.
pub(crate) fn classify_error(operation: &str, output: String) -> ImageError {
    let operation = operation.to_owned();
    let text = &output;
    let package = text.lines().find_map(|line| {
        let unknown = line.strip_prefix("E: Unable to locate package ");
        let virtual_only = || line.strip_prefix("E: Package ")?.split_once(" has no installation candidate");
        unknown.or_else(|| virtual_only().map(|(name, _)| name))
    });
    if let Some(name) = package {
        return ImageError::NoPackage { name: name.trim_matches('\'').to_owned() };
    }
    if is_signature_error(text) {
        return ImageError::Signature { output };
    }
    // mke2fs prints this when the image, not the host's disk, is too small.
    if text.contains("Could not allocate block") || text.contains("Could not allocate inode") {
        return ImageError::DiskTooSmall;
    }
    if text.contains("No space left on device") || text.contains("enough free space") {
        return ImageError::HostDiskFull { context: operation };
    }
    ImageError::CommandFailed { context: operation, output }
}

/// Returns the last lines of a command's output.
pub(crate) fn output_tail(output: &Output) -> String {
    let text = [&output.stdout[..], &output.stderr[..]].concat();
    let text = String::from_utf8_lossy(&text);
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    lines[lines.len().saturating_sub(ERROR_TAIL_LINES)..].join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::Hint;
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn missing_tool_error_names_package() {
        for (missing, package) in TOOLS {
            let dir = tempfile::tempdir().expect("create a temporary directory");
            for (tool, _) in TOOLS.iter().filter(|(tool, _)| *tool != missing) {
                let file = dir.path().join(tool);
                fs::write(&file, "").expect("write the tool");
                fs::set_permissions(&file, fs::Permissions::from_mode(0o755)).expect("set the mode");
            }
            let error = check_installed_in(&[dir.path().into()]).expect_err("a tool is missing").to_line();
            assert!(error.contains(missing) && error.contains(package), "{error}");
            assert!(error.contains("--kernel") && error.contains("--disk"), "{error}");
            fs::write(dir.path().join(missing), "").expect("write the tool");
            assert!(check_installed_in(&[dir.path().into()]).is_err(), "a non-executable file does not count");
        }
    }

    #[test]
    fn relative_path_entries_are_ignored() {
        assert_eq!(find_in("sh", &["bin".into(), "".into()]), None);
    }

    #[test]
    fn tool_output_is_classified() {
        let classify = |text: &str| classify_error("x", text.into());
        let unknown = classify("Reading lists\nE: Unable to locate package nosuch");
        assert!(matches!(unknown, ImageError::NoPackage { name } if name == "nosuch"));
        let virtual_package = classify("E: Package 'awk' has no installation candidate");
        assert!(matches!(virtual_package, ImageError::NoPackage { name } if name == "awk"));
        assert!(matches!(classify("W: GPG error: x: NO_PUBKEY 6ED0E7B82643E131"), ImageError::Signature { .. }));
        assert!(matches!(classify("mke2fs: Could not allocate block in ext2 filesystem"), ImageError::DiskTooSmall));
        assert!(matches!(
            classify("E: Write error - write (28: No space left on device)"),
            ImageError::HostDiskFull { .. }
        ));
        assert!(matches!(classify("Segmentation fault"), ImageError::CommandFailed { .. }));
    }
}
