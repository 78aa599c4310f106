//! The container engines of this machine, Docker and Podman, through their command-line clients.
//!
//! Invariants:
//! - No image, volume or container of the user is changed.
//! - No wait for a client is unbounded, because an engine can hang.

use crate::output::sanitize;
use pollux_api::{Error, ErrorCode};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

/// The variable with the only client to use, or `none`.
pub const ENGINE_VARIABLE: &str = "POLLUX_ENGINE";
/// The clients, in the order of preference.
const CLIENTS: [&str; 2] = ["docker", "podman"];
/// How long a client may be silent during a query.
const QUERY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a client may be silent while it writes an archive. Docker assembles a whole image before its first byte.
const ARCHIVE_TIMEOUT: Duration = Duration::from_secs(600);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_RESPONSE_BYTES: u64 = 64 << 20;
const MAX_MESSAGE_BYTES: u64 = 4 << 10;
/// The size of a tar archive without entries: two blocks of zeros.
const EMPTY_ARCHIVE_BYTES: u64 = 1024;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EngineKind {
    Docker,
    Podman,
}

/// An installed client. Its engine need not run.
///
/// Each query fails with `Unreachable` if the client hangs, and with `Failed` if it reports an error.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Engine {
    program: PathBuf,
    kind: EngineKind,
}

/// A part of the output of `container inspect`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct EngineContainer {
    name: String,
    state: ContainerState,
    config: ContainerConfig,
    mounts: Option<Vec<ContainerMount>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerState {
    status: String,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerConfig {
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct ContainerMount {
    /// Only a volume has one.
    name: Option<String>,
    destination: PathBuf,
}

/// A part of the output of `volume inspect`.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct EngineVolume {
    driver: String,
    mountpoint: PathBuf,
    options: Option<BTreeMap<String, String>>,
}

impl EngineContainer {
    pub fn name(&self) -> String {
        sanitize(self.name.trim_start_matches('/'))
    }

    /// Whether it has no process, and is not about to get one.
    pub fn is_stopped(&self) -> bool {
        ["configured", "created", "dead", "exited", "stopped"].contains(&self.state.status.as_str())
    }

    pub fn label(&self, name: &str) -> Option<&str> {
        self.config.labels.as_ref()?.get(name).map(String::as_str)
    }

    /// Returns the name of the volume that is mounted at `target`.
    pub fn volume_at(&self, target: &Path) -> Option<&str> {
        let mount = self.mounts.iter().flatten().find(|mount| mount.destination == target)?;
        mount.name.as_deref().filter(|name| !name.is_empty())
    }
}

/// Returns the first file with the name `program` in the directories of `PATH`.
pub fn find_program(program: &str) -> Option<PathBuf> {
    let search_path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&search_path).map(|directory| directory.join(program)).find(|path| path.is_file())
}

impl EngineKind {
    /// `version` is the output of `--version`. Podman may be installed as `docker`, and then prints either name in
    /// lower case.
    fn from_version(version: &str) -> Self {
        if version.starts_with("podman") || version.starts_with("docker") { Self::Podman } else { Self::Docker }
    }
}

impl std::fmt::Display for Engine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self.kind {
            EngineKind::Docker => "Docker",
            EngineKind::Podman => "Podman",
        })
    }
}

impl Engine {
    /// Returns the client that [`ENGINE_VARIABLE`] names, or else those in `PATH`, at most one of each kind.
    ///
    /// Fails if the client that the variable names cannot be run. Another one that cannot be run causes a warning.
    pub fn find_all() -> Result<Vec<Self>, Error> {
        let chosen = std::env::var_os(ENGINE_VARIABLE).unwrap_or_default();
        if chosen == "none" {
            return Ok(Vec::new());
        }
        if !chosen.is_empty() {
            let hint = format!("set {ENGINE_VARIABLE} to docker, podman or none");
            return Ok(vec![Self::new(chosen.into()).map_err(|error| error.hint(hint))?]);
        }
        let mut engines = Vec::<Self>::new();
        for program in CLIENTS.into_iter().filter_map(find_program) {
            match Self::new(program) {
                Ok(engine) if engines.iter().any(|other| other.kind == engine.kind) => {}
                Ok(engine) => engines.push(engine),
                Err(error) => tracing::warn!("{error}"),
            }
        }
        Ok(engines)
    }

    fn new(program: PathBuf) -> Result<Self, Error> {
        let version = read_response(command(&program, &["--version"]), QUERY_TIMEOUT)?;
        Ok(Self { program, kind: EngineKind::from_version(&version) })
    }

    /// The client's name, for a hint.
    pub fn client(&self) -> String {
        self.program.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    fn query(&self, args: &[&str]) -> Result<String, Error> {
        read_response(command(&self.program, args), QUERY_TIMEOUT)
    }

    fn query_json<T: DeserializeOwned>(&self, args: &[&str]) -> Result<T, Error> {
        let invalid = |cause| Error::new(ErrorCode::Failed, format!("cannot parse the response of {self}: {cause}"));
        serde_json::from_str(&self.query(args)?).map_err(invalid)
    }

    /// Returns the ID of the image `name`. A missing image is an error like any other.
    pub fn image_id(&self, name: &str) -> Result<String, Error> {
        self.query(&["image", "inspect", "--format={{.Id}}", "--", name])
    }

    /// Starts to write the image with this ID as an archive.
    pub fn save_image(&self, id: &str) -> Result<ClientOutput, Error> {
        ClientOutput::spawn(command(&self.program, &["save", "--", id]), ARCHIVE_TIMEOUT)
    }

    pub fn volume_names(&self) -> Result<BTreeSet<String>, Error> {
        Ok(self.query(&["volume", "ls", "--quiet"])?.lines().map(String::from).collect())
    }

    /// Returns the containers, running or not, that match a `--filter` of `ps`.
    pub fn containers(&self, filter: &str) -> Result<Vec<EngineContainer>, Error> {
        let ids = self.query(&["ps", "--all", "--quiet", "--filter", filter])?;
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let mut args = vec!["container", "inspect", "--"];
        args.extend(ids.lines());
        self.query_json(&args)
    }

    /// Passes the files of the volume `name` to `read` as a tar archive. It has the volume's root directory too, and the
    /// owners that a container sees.
    pub fn read_volume(&self, name: &str, read: &dyn Fn(&mut dyn Read) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let read_output = |command| ClientOutput::spawn(command, ARCHIVE_TIMEOUT)?.read_with(read);
        if self.kind == EngineKind::Podman {
            return read_output(self.podman_tar_command(name)?);
        }
        // Only Docker's daemon may read a volume, and it does so only for a container. That one is never started.
        let empty_archive = tempfile::tempfile()?;
        empty_archive.set_len(EMPTY_ARCHIVE_BYTES)?;
        let mut import = command(&self.program, &["import", "-"]);
        import.stdin(empty_archive);
        let image = Temporary { engine: self, kind: "image", id: read_response(import, QUERY_TIMEOUT)? };
        let mount = format!("--mount=type=volume,source={name},target=/volume,readonly,volume-nocopy");
        let id = self.query(&["create", "--network=none", &mount, &image.id, "none"])?;
        let container = Temporary { engine: self, kind: "container", id };
        read_output(command(&self.program, &["cp", &format!("{}:/volume/.", container.id), "-"]))
    }

    /// `podman volume export` omits the owner and the mode of the root directory, and `podman cp` all owners.
    fn podman_tar_command(&self, name: &str) -> Result<Command, Error> {
        let [volume]: [EngineVolume; 1] = self.query_json(&["volume", "inspect", "--", name])?;
        let has_device = volume.options.is_some_and(|options| options.contains_key("device"));
        if volume.driver != "local" || has_device {
            let error = Error::new(ErrorCode::Unsupported, "Podman mounts its files only while a container runs");
            return Err(error.hint(format!("copy them with `pollux volume import {name} ARCHIVE`")));
        }
        // Without root, the files have subordinate IDs, which Podman's user namespace maps back.
        let is_rootless = !rustix::process::geteuid().is_root();
        let mut tar = if is_rootless { command(&self.program, &["unshare", "tar"]) } else { command("tar", &[]) };
        tar.args(["--create", "--file=-", "--numeric-owner", "--xattrs", "--xattrs-include=*", "--directory"]);
        tar.arg(volume.mountpoint).arg(".").env_remove("TAR_OPTIONS");
        Ok(tar)
    }
}

/// An object that this process has created in an engine, and removes on drop.
struct Temporary<'a> {
    engine: &'a Engine,
    /// `image` or `container`.
    kind: &'static str,
    id: String,
}

impl Drop for Temporary<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.engine.query(&[self.kind, "rm", &self.id]) {
            tracing::warn!("the temporary {} {} stays: {error}", self.kind, self.id);
        }
    }
}

fn command(program: impl AsRef<Path>, args: &[&str]) -> Command {
    let mut command = Command::new(program.as_ref());
    command.args(args).stdin(Stdio::null());
    command
}

/// Runs `command`, and returns its output without the surrounding white space.
fn read_response(command: Command, idle_timeout: Duration) -> Result<String, Error> {
    let mut output = ClientOutput::spawn(command, idle_timeout)?;
    let mut text = String::new();
    let result = output.by_ref().take(MAX_RESPONSE_BYTES).read_to_string(&mut text);
    result.map_err(|cause| output.io_error(&cause))?;
    Ok(text.trim().into())
}

/// The standard output of a running client, which is killed on drop.
///
/// A read fails with `TimedOut` if the client is silent for too long. It reports the end only after the client has
/// exited with status 0, so a reader cannot take a part for the whole.
pub struct ClientOutput {
    /// The program and its first argument.
    title: String,
    child: Child,
    stdout: ChildStdout,
    stderr: File,
    idle_timeout: Duration,
    /// Why a read has failed.
    failure: Option<Error>,
}

impl ClientOutput {
    fn spawn(mut command: Command, idle_timeout: Duration) -> Result<Self, Error> {
        let program = Path::new(command.get_program()).file_name().unwrap_or_default();
        let title = format!("{} {}", program.display(), command.get_args().next().unwrap_or_default().display());
        let failed = |cause: io::Error| Error::new(ErrorCode::Failed, format!("cannot run `{title}`: {cause}"));
        let stderr = tempfile::tempfile().map_err(failed)?;
        command.stdout(Stdio::piped()).stderr(stderr.try_clone().map_err(failed)?);
        let mut child = command.spawn().map_err(failed)?;
        let stdout = child.stdout.take().expect("the output is a pipe");
        Ok(Self { title, child, stdout, stderr, idle_timeout, failure: None })
    }

    /// Passes the output to `read`, and discards what that leaves. An error of the client replaces that of `read`.
    pub fn read_with<T>(mut self, read: impl FnOnce(&mut dyn Read) -> anyhow::Result<T>) -> anyhow::Result<T> {
        let value = match read(&mut self) {
            Ok(value) => value,
            Err(error) => return Err(self.failure.take().map_or(error, Into::into)),
        };
        let rest = io::copy(&mut self, &mut io::sink());
        rest.map_err(|cause| self.io_error(&cause))?;
        Ok(value)
    }

    fn io_error(&self, cause: &io::Error) -> Error {
        let code = if cause.kind() == io::ErrorKind::TimedOut { ErrorCode::Unreachable } else { ErrorCode::Failed };
        Error::new(code, format!("cannot run `{}`: {cause}", self.title))
    }

    fn timeout_error(&self) -> io::Error {
        io::Error::new(io::ErrorKind::TimedOut, format!("it has not responded for {:?}", self.idle_timeout))
    }

    fn read_or_time_out(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let timeout = Timespec::try_from(self.idle_timeout).map_err(io::Error::other)?;
        if poll(&mut [PollFd::new(&self.stdout, PollFlags::IN)], Some(&timeout))? == 0 {
            return Err(self.timeout_error());
        }
        let count = self.stdout.read(buffer)?;
        if count == 0 && !buffer.is_empty() {
            self.wait_for_success()?;
        }
        Ok(count)
    }

    fn wait_for_success(&mut self) -> io::Result<()> {
        let started = Instant::now();
        let status = loop {
            match self.child.try_wait()? {
                Some(status) => break status,
                None if started.elapsed() > self.idle_timeout => return Err(self.timeout_error()),
                None => std::thread::sleep(EXIT_POLL_INTERVAL),
            }
        };
        if status.success() {
            return Ok(());
        }
        let mut message = Vec::new();
        self.stderr.rewind()?;
        (&self.stderr).take(MAX_MESSAGE_BYTES).read_to_end(&mut message)?;
        let message = String::from_utf8_lossy(&message).trim().replace('\n', "; ");
        Err(io::Error::other(if message.is_empty() { status.to_string() } else { sanitize(&message) }))
    }
}

impl Read for ClientOutput {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let result = self.read_or_time_out(buffer);
        if let Err(cause) = &result
            && cause.kind() != io::ErrorKind::Interrupted
        {
            self.failure = Some(self.io_error(cause));
        }
        result
    }
}

impl Drop for ClientOutput {
    fn drop(&mut self) {
        // These fail only if the client has exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_that_hangs_times_out() {
        for script in ["exec sleep 60", "exec sleep 60 >&-"] {
            let error = read_response(command("sh", &["-c", script]), Duration::from_millis(50)).unwrap_err();
            assert_eq!(error.code, ErrorCode::Unreachable, "{script}");
        }
    }

    #[test]
    fn output_of_a_client_that_fails_is_never_complete() {
        let client = command("sh", &["-c", "echo part; echo no space >&2; exit 1"]);
        let output = ClientOutput::spawn(client, QUERY_TIMEOUT).unwrap();
        let error = output.read_with(|reader| Ok(reader.read_exact(&mut [0; 4])?)).unwrap_err();
        assert_eq!(error.to_string(), "cannot run `sh -c`: no space");
    }

    #[test]
    fn podman_is_recognised_under_the_name_docker() {
        assert_eq!(EngineKind::from_version("Docker version 28.2.2, build e6534b4"), EngineKind::Docker);
        assert_eq!(EngineKind::from_version("podman version 4.3.1"), EngineKind::Podman);
        assert_eq!(EngineKind::from_version("docker version 4.3.1"), EngineKind::Podman);
    }
}
