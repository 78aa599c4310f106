//! Container images in a specification: finds or pulls the image, and applies its settings as Docker does.

use crate::engine::Engine;
use crate::errors::invalid_argument;
use crate::output::sanitize;
use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use pollux_api::spec::{
    HealthCheck, Machine, Native, Port, Protocol, RESERVED_MOUNTS, Signal, Volume, VolumeMount, normalize_target,
};
use pollux_api::{ByteSize, Error, ErrorCode, Interval, Spec};
use pollux_demo::ProgressDisplay;
use pollux_image::{ImageConfig, ImageHealthCheck, Progress};
use pollux_registry::{ImageName, ImageStore, RegistryError, RegistrySettings, StoredImage};
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

#[derive(Args, Clone, Copy, PartialEq, Debug, Default)]
#[command(next_help_heading = "Container images")]
pub struct ContainerArgs {
    #[command(flatten)]
    pull: PullArgs,
    /// Publish the image's exposed ports on free ports of the host
    #[arg(short = 'P', long)]
    publish_all: bool,
}

#[derive(Args, Clone, Copy, PartialEq, Debug, Default)]
pub struct PullArgs {
    /// When the image is pulled [default: missing]
    #[arg(long = "pull", value_name = "POLICY")]
    pub policy: Option<PullPolicy>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum PullPolicy {
    /// Only if neither Pollux nor Docker or Podman has it on this host
    Missing,
    /// Every time, in case its tag has moved
    Always,
    /// Fail if this host does not have it
    Never,
}

/// Returns whether the argument `FILE.toml|IMAGE` names a file. No image name starts like a path.
pub fn is_file_argument(argument: &Path) -> bool {
    let text = argument.to_string_lossy();
    text.ends_with(".toml") || text.starts_with(['/', '.'])
}

/// Inserts `--` after the image of `pollux run`, because Docker passes all later arguments to the container, even those
/// that look like its own flags. `command` must be built, so that its subcommands have the global flags.
pub fn end_flags_after_image(mut command: &clap::Command, mut args: Vec<OsString>) -> Vec<OsString> {
    let mut index = 1;
    while let Some(argument) = args.get(index).map(|argument| argument.to_string_lossy()) {
        index += 1;
        let mut with_value = command.get_arguments().filter(|flag| flag.get_action().takes_values());
        match argument.strip_prefix('-') {
            Some("-") => break,
            Some(long) if long.starts_with('-') => {
                index += usize::from(with_value.any(|flag| flag.get_long() == Some(&long[1..])));
            }
            // In a group such as `-itp`, the first flag that has a value takes the rest, or else the next argument.
            Some(group) => {
                let shorts: Vec<_> = with_value.filter_map(clap::Arg::get_short).collect();
                index += usize::from(group.split_once(&shorts[..]).is_some_and(|(_, value)| value.is_empty()));
            }
            None if command.get_name() != "run" => match command.find_subcommand("run") {
                Some(run) if argument == "run" => command = run,
                _ => break,
            },
            None => {
                if !is_file_argument(Path::new(&*argument)) && args.get(index).is_some_and(|next| next != "--") {
                    args.insert(index, "--".into());
                }
                break;
            }
        }
    }
    args
}

/// Converts an error of `VERB` on the image `name`. The image and the registry may have chosen parts of its text.
pub fn image_error(verb: &str, name: impl std::fmt::Display, error: &RegistryError) -> Error {
    let found = crate::errors::flatten(error);
    let code = match error {
        RegistryError::InvalidName { .. } | RegistryError::InvalidSetting { .. } | RegistryError::Unnamed => {
            ErrorCode::InvalidArgument
        }
        RegistryError::NotFound { .. } | RegistryError::NotStored => ErrorCode::NotFound,
        RegistryError::Denied { .. } => ErrorCode::PermissionDenied,
        RegistryError::Certificate { .. } => ErrorCode::TrustError,
        RegistryError::Connection { .. } => ErrorCode::Unreachable,
        _ if found.code == ErrorCode::Failed => ErrorCode::ImageError,
        _ => found.code,
    };
    Error { code, message: sanitize(&format!("cannot {verb} {name}: {}", found.message)), hint: found.hint }
}

pub fn open_store() -> Result<ImageStore> {
    ImageStore::open(&pollux_image::default_cache()).context("cannot find the image cache")
}

/// Imports an archive that can be read only once. `title` is its name in an error.
pub fn import_stream(
    store: &ImageStore,
    archive: &mut dyn std::io::Read,
    name: Option<ImageName>,
    title: &str,
) -> Result<StoredImage, Error> {
    let mut progress = ProgressDisplay::default();
    let result = store.import_stream(archive, name, &mut progress);
    progress.finish();
    result.map_err(|error| image_error("import", title, &error))
}

/// Imports the image `text` from the first engine that has it. A failure is only a warning, because a registry may have
/// the image too.
fn import_from_engine(store: &ImageStore, text: &str) -> Result<Option<StoredImage>, Error> {
    // An engine's archive cannot prove a registry's digest.
    let Some(name) = text.parse::<ImageName>().ok().filter(|name| name.digest().is_none()) else { return Ok(None) };
    for engine in Engine::find_all()? {
        let id = match engine.image_id(text) {
            Ok(id) => id,
            Err(error) if error.code == ErrorCode::Unreachable => {
                tracing::warn!("cannot ask {engine} for {text}: {error}");
                continue;
            }
            // It lacks the image, or does not run.
            Err(_) => continue,
        };
        tracing::info!("importing {text} from {engine}");
        let import = |archive: &mut dyn std::io::Read| Ok(import_stream(store, archive, Some(name.clone()), text)?);
        match engine.save_image(&id)?.read_with(import) {
            Ok(image) => return Ok(Some(image)),
            Err(error) => tracing::warn!("{error}"),
        }
    }
    Ok(None)
}

/// Returns the image `text` from `store`. If that lacks it, imports it from an engine, or pulls it, as `policy` allows.
pub fn find_or_pull(store: &ImageStore, text: &str, policy: PullPolicy) -> Result<StoredImage, Error> {
    let verb = if policy == PullPolicy::Never { "find" } else { "pull" };
    let mut local = store.find(text).map_err(|cause| image_error(verb, text, &cause))?;
    if local.is_none() && policy != PullPolicy::Always {
        local = import_from_engine(store, text)?;
    }
    let find = || match (local, policy) {
        (Some(image), PullPolicy::Missing | PullPolicy::Never) => Ok(image),
        (None, PullPolicy::Never) => Err(RegistryError::NotStored),
        _ => {
            let name: ImageName = text.parse()?;
            let settings = RegistrySettings::from_env()?;
            let mut progress = ProgressDisplay::default();
            let result = store.pull(&name, &settings, &mut progress);
            progress.finish();
            result
        }
    };
    let cause = match find() {
        Ok(image) => return Ok(image),
        Err(cause) => cause,
    };
    let mut error = image_error(verb, text, &cause);
    // The user may have meant a local image, and not have expected a download.
    if policy == PullPolicy::Missing && matches!(cause, RegistryError::Connection { .. }) {
        error.hint = error.hint.map(|hint| format!("the image is not among those of `pollux image ls`; {hint}"));
    }
    let is_unknown = matches!(
        cause,
        RegistryError::NotFound { .. } | RegistryError::Denied { .. } | RegistryError::Connection { .. }
    );
    if policy == PullPolicy::Missing && is_unknown {
        let import =
            format!("`docker save {text} | pollux image import -` imports the image of another user or machine");
        error.hint = error.hint.map(|hint| format!("{hint}; {import}"));
    }
    Err(error)
}

/// The image of one container.
#[derive(Clone, Debug, Default)]
pub struct ResolvedImage {
    /// `None` for the only container of a workload.
    pub container: Option<String>,
    pub config: ImageConfig,
}

/// Takes the stop signal and the health check from an image, unless they are set.
fn apply_defaults(
    config: &ImageConfig,
    stop_signal: &mut Option<Signal>,
    health: &mut Option<HealthCheck>,
    has_daemon: bool,
) -> Result<(), Error> {
    if stop_signal.is_none() && !config.stop_signal.is_empty() {
        let error = |cause| {
            Error::new(ErrorCode::ImageError, format!("cannot use the image's STOPSIGNAL: {cause}"))
                .hint("add --stop-signal")
        };
        *stop_signal = Some(config.stop_signal.parse().map_err(error)?);
    }
    match health_check(&config.health_check) {
        Some(check) if has_daemon => {
            // A table that has only the times takes the image's command.
            let own = health.get_or_insert_with(|| check.clone());
            if !own.disable && own.command.is_empty() && own.tcp.is_none() && own.http.is_none() {
                own.command = check.command;
            }
        }
        Some(_) => tracing::info!("the image's health check runs only with -d"),
        None => {}
    }
    Ok(())
}

impl ContainerArgs {
    /// Makes each container of `spec` name its image by digest, and have the image's archive as its root file system.
    /// Takes the stop signal and the health check from the image unless they are set. Returns the images of the
    /// containers that did not have their archive yet.
    pub fn resolve(self, spec: &mut Spec, has_daemon: bool) -> Result<Vec<ResolvedImage>> {
        let mut images = Vec::new();
        if let Machine::Native(native) = &mut spec.machine {
            let mut containers = native.all_containers();
            for container in &mut containers {
                if container.rootfs.is_some() {
                    continue;
                }
                let Some(name) = container.image.as_mut() else { continue };
                let store = open_store()?;
                let image = find_or_pull(&store, name, self.pull.policy.unwrap_or(PullPolicy::Missing))?;
                let archive = container.rootfs.insert(store.archive(&image));
                let config =
                    ImageConfig::read(archive).with_context(|| format!("cannot read {}", archive.display()))?;
                *name = image.pinned;
                if container.name.is_empty() {
                    apply_defaults(&config, &mut spec.stop_signal, &mut spec.health, has_daemon)?;
                } else {
                    apply_defaults(&config, &mut container.stop_signal, &mut container.health, has_daemon)?;
                }
                images.push(ResolvedImage {
                    container: Some(container.name.clone()).filter(|name| !name.is_empty()),
                    config,
                });
            }
            native.set_containers(containers);
        }
        let error = invalid_argument("--pull and --publish-all need an image", "name one, or leave them out");
        ensure!(!images.is_empty() || self == Self::default(), error);
        Ok(images)
    }

    /// Adds the image's volumes and ports that `spec` does not cover. Without `adds_volumes`, it only warns of the volumes.
    /// `size` is that of each added volume.
    pub fn add_volumes_and_ports(
        self,
        spec: &mut Spec,
        ResolvedImage { container, config }: &ResolvedImage,
        adds_volumes: bool,
        size: Option<ByteSize>,
    ) -> Result<()> {
        let Machine::Native(native) = &mut spec.machine else { return Ok(()) };
        for target in config.volumes.iter().map(|target| normalize_target(target)) {
            if is_covered(native, container.as_deref(), Path::new(&target)) {
                continue;
            }
            if !adds_volumes {
                let shown = sanitize(&target);
                tracing::warn!(
                    "the data in {shown} is lost when the workload stops; `run -v ./DIRECTORY:{shown}` keeps it"
                );
            } else if container.is_none() {
                native.volumes.push(Volume { target, size, ..Volume::default() });
            } else {
                let mounts = vec![VolumeMount { container: container.clone(), target, ..VolumeMount::default() }];
                native.volumes.push(Volume { mounts, size, ..Volume::default() });
            }
        }
        if self.publish_all {
            for text in config.ports.iter() {
                // The text is untrusted, and must not choose an address or a port of the host.
                let exposed = if text.contains(':') { None } else { format!("0.0.0.0:0:{text}").parse::<Port>().ok() };
                let error =
                    || invalid_argument(format!("cannot publish the image's port {text:?}"), "use -p instead of -P");
                let port = exposed.ok_or_else(error)?;
                let key = |port: &Port| (port.guest_port, port.protocol == Protocol::Udp);
                if spec.ports.iter().all(|other| key(other) != key(&port)) {
                    spec.ports.push(port);
                }
            }
        }
        Ok(())
    }
}

/// Whether `container` needs no volume at `path`: another mount is there, or a writable volume contains it.
fn is_covered(native: &Native, container: Option<&str>, path: &Path) -> bool {
    let mut mounts =
        native.volumes.iter().flat_map(Volume::all_mounts).filter(|mount| mount.container.as_deref() == container);
    let has_volume =
        mounts.any(|mount| path == Path::new(&mount.target) || (!mount.read_only && path.starts_with(&mount.target)));
    let own = native
        .all_containers()
        .into_iter()
        .find(|candidate| candidate.name == container.unwrap_or_default())
        .unwrap_or_default();
    let mut others = own.binds.iter().map(|bind| &bind.target).chain(own.tmpfs.iter().map(|tmpfs| &tmpfs.target));
    let is_reserved = path.as_os_str().is_empty() || RESERVED_MOUNTS.iter().any(|reserved| path.starts_with(reserved));
    has_volume || is_reserved || others.any(|target| path == Path::new(target))
}

/// Converts an image's check. Returns `None` if it has none.
fn health_check(image: &ImageHealthCheck) -> Option<HealthCheck> {
    let command = match image.test.as_deref()?.split_first()? {
        (kind, command @ [_, ..]) if kind == "CMD" => command.to_vec(),
        (kind, [script]) if kind == "CMD-SHELL" => vec!["/bin/sh".into(), "-c".into(), script.clone()],
        _ => return None,
    };
    let default = HealthCheck::default();
    let or_default = |nanos: u64, default| if nanos == 0 { default } else { Interval(Duration::from_nanos(nanos)) };
    Some(HealthCheck {
        command,
        interval: or_default(image.interval, default.interval).max(Interval::millis(100)),
        timeout: or_default(image.timeout, default.timeout),
        start_period: or_default(image.start_period, default.start_period),
        retries: if image.retries == 0 { default.retries } else { image.retries },
        ..default
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_after_the_image_belong_to_the_workload() {
        let mut command = crate::command();
        command.build();
        for line in [
            "run -itp 80:80 -e A=b --name=db --memory 1G pg:17 | -p 5433 --help",
            "--host-dir run --json run -dp80:80 --verbose redis | redis-server -- x",
            "run redis -- x",
            "run redis",
            "run db.toml -m 1G",
            "run ./db -m 1G",
            "run -- redis-server x",
            "apply --name db pg:18 --dry-run",
            "exec run x y",
        ] {
            let split = |text: String| Vec::from_iter(format!("pollux {text}").split(' ').map(OsString::from));
            assert_eq!(end_flags_after_image(&command, split(line.replace(" |", ""))), split(line.replace('|', "--")));
        }
    }

    #[test]
    fn image_volumes_are_added_unless_a_volume_contains_them() {
        let volumes = ["/a", "/b/inner"].map(|target| Volume { target: target.into(), ..Volume::default() }).into();
        let mut spec = Spec { machine: Machine::Native(Native { volumes, ..Native::default() }), ..Spec::default() };
        let volumes = ["/a", "/a/x", "/ab", "/b", "c/", "/c/d", "/dev/shm"].map(String::from).into();
        let config = ImageConfig { volumes, ports: vec!["80:80".into()], ..ImageConfig::default() };
        let config = ResolvedImage { container: None, config };
        ContainerArgs::default().add_volumes_and_ports(&mut spec, &config, true, None).expect("add the volumes");
        let Machine::Native(native) = &spec.machine else { panic!("{spec:?}") };
        assert_eq!(
            Vec::from_iter(native.volumes.iter().map(|volume| &*volume.target)),
            ["/a", "/b/inner", "/ab", "/b", "/c"]
        );
        let publish_all = ContainerArgs { publish_all: true, pull: PullArgs::default() };
        assert!(publish_all.add_volumes_and_ports(&mut spec, &config, true, None).is_err());
    }
}
