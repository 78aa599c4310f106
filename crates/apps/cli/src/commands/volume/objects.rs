//! `pollux volume create`, `ls`, `inspect`, `rm` and `prune`: the volumes as objects of the cluster.

use crate::commands::serve::daemon;
use crate::commands::workload;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::mount_args::is_image_name;
use crate::output::{self, or_dash};
use crate::template::Format;
use anyhow::{Result, ensure};
use clap::Args;
use pollux_api::{
    ByteSize, DaemonClient, Error, ErrorCode, ReplicaRequest, StorageRequest, VolumeInfo, VolumeRequest,
    VolumeSettings, VolumeUsage,
};
use pollux_storage::volume;
use std::collections::BTreeSet;
use std::path::Path;

#[derive(Args, PartialEq, Eq, Debug, Default)]
pub struct CreateArgs {
    /// Set a label
    #[arg(long, value_name = "NAME[=VALUE]")]
    label: Vec<String>,
}

#[derive(Args, Debug)]
pub struct ListArgs {
    /// Print only the names
    #[arg(short, long)]
    quiet: bool,
    /// Only the volumes with dangling=true|false, name=TEXT or label=NAME[=VALUE]
    #[arg(short, long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
}

#[derive(Args, Debug)]
pub struct RemoveArgs {
    /// Each a volume, ./FILE, or NAME@TIME as `pollux rm` and `pollux cluster recover NAME` print it
    #[arg(required = true)]
    names: Vec<String>,
    /// Do not fail for a volume that does not exist, and do not ask for confirmation
    #[arg(short, long)]
    force: bool,
    /// Do not ask for confirmation
    #[arg(short, long)]
    yes: bool,
    /// Also delete the volume of a stopped workload, which then gets an empty one
    #[arg(long)]
    abandon: bool,
}

#[derive(Args, Debug)]
pub struct PruneArgs {
    /// Also the named ones, except those that stand for a directory or a file of a host
    #[arg(short, long)]
    all: bool,
    /// Do not ask for confirmation
    #[arg(short, long, short_alias = 'y', alias = "yes")]
    force: bool,
    /// Only the volumes with name=TEXT or label=NAME[=VALUE]
    #[arg(long, value_name = "KEY=VALUE")]
    filter: Vec<Filter>,
}

#[derive(Clone, Debug)]
enum Filter {
    /// Whether no workload uses the volume.
    Dangling(bool),
    /// A part of the name.
    Name(String),
    Label {
        name: String,
        value: Option<String>,
    },
}

impl std::str::FromStr for Filter {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some(("dangling", "true" | "1")) => Ok(Self::Dangling(true)),
            Some(("dangling", "false" | "0")) => Ok(Self::Dangling(false)),
            Some(("name", part)) => Ok(Self::Name(part.into())),
            Some(("label", label)) => Ok(match label.split_once('=') {
                Some((name, value)) => Self::Label { name: name.into(), value: Some(value.into()) },
                None => Self::Label { name: label.into(), value: None },
            }),
            _ => Err("expected dangling=true|false, name=TEXT or label=NAME[=VALUE]"),
        }
    }
}

/// As in Docker, a volume must have one of the names, and meet all other filters.
fn is_selected(filters: &[Filter], volume: &VolumeInfo) -> bool {
    let matches = |filter: &Filter| match filter {
        Filter::Dangling(is_dangling) => volume.workload.is_none() == *is_dangling,
        Filter::Name(part) => volume.name.contains(part),
        Filter::Label { name, value } => {
            volume.labels.get(name).is_some_and(|label| value.as_ref().is_none_or(|value| value == label))
        }
    };
    let (names, others): (Vec<_>, Vec<_>) = filters.iter().partition(|filter| matches!(filter, Filter::Name(_)));
    (names.is_empty() || names.into_iter().any(matches)) && others.into_iter().all(matches)
}

/// Creates an empty volume, and returns whether it is new. As under Docker, one that exists is no error. Its size must
/// be the given one, unless the caller `replaces_files`.
pub fn create(
    name: &str,
    size: Option<ByteSize>,
    args: &CreateArgs,
    replaces_files: bool,
    global: &GlobalArgs,
) -> Result<bool> {
    if is_image_name(name) {
        let message = format!("cannot create the volume {name}: `--volume` takes such a name for a file");
        return Err(invalid_argument(message, &format!("write ./{name} for the file")).into());
    }
    daemon::ensure_running(global)?;
    let labels = args.label.iter().map(|label| label.split_once('=').unwrap_or((label, "")));
    let labels = labels.map(|(name, value)| (name.into(), value.into())).collect();
    let settings = VolumeSettings { name: name.into(), size, labels };
    let daemon = global.daemon()?;
    match daemon.create_volume(&settings) {
        Ok(()) => Ok(true),
        Err(error) if error.code == ErrorCode::AlreadyExists => {
            let existing = daemon.volume(name)?;
            let has_labels = settings.labels.iter().all(|(name, value)| existing.labels.get(name) == Some(value));
            let has_size = replaces_files || size.is_none() || size == existing.size;
            ensure!(has_labels && has_size, error.hint("leave out --size and --label, or choose another name"));
            Ok(false)
        }
        Err(error) => Err(error.into()),
    }
}

/// Describes the volumes of the foreground workloads, which are files and have no names.
fn foreground_volumes(global: &GlobalArgs) -> Result<Vec<VolumeInfo>> {
    let mut volumes = Vec::new();
    for info in workload::all(global)?.into_iter().filter(|info| info.created_ms.is_none()) {
        let client = global.workload(&info.name)?;
        for (slot, volume) in (0..=u8::MAX).zip(info.spec.machine.volumes()) {
            let usage =
                client.query(|returns| ReplicaRequest::Volume { slot, request: VolumeRequest::Usage(returns) }).ok();
            volumes.push(VolumeInfo {
                name: volume.source.display().to_string(),
                workload: Some(info.name.clone()),
                targets: volume.all_mounts().into_iter().map(|mount| mount.target).collect(),
                size: volume.size,
                usage,
                ..VolumeInfo::default()
            });
        }
    }
    Ok(volumes)
}

pub fn list(args: &ListArgs, global: &GlobalArgs) -> Result<()> {
    let client = global.client();
    let mut volumes = if client.is_in_cluster() { client.daemon().volumes(!args.quiet)? } else { Vec::new() };
    volumes.extend(foreground_volumes(global)?);
    volumes.retain(|volume| is_selected(&args.filter, volume));
    if args.quiet {
        return volumes.iter().try_for_each(|volume| global.print(&volume.name, &volume.name));
    }
    global.print_table(&volumes, ["VOLUME", "USED BY", "HOSTS", "SIZE", "USED", "ON DISK"], |volume| {
        let size = |field: fn(VolumeUsage) -> u64| {
            or_dash(volume.usage.map(|usage| ByteSize(field(usage).next_multiple_of(1 << 20))))
        };
        let user = volume.workload.as_ref().map(|workload| match &volume.targets[..] {
            [] => workload.clone(),
            targets => format!("{workload}:{}", targets.join(",")),
        });
        let capacity = if volume.size.is_some() { size(|usage| usage.capacity) } else { "grows".into() };
        [
            volume.name.clone(),
            or_dash(user),
            or_dash(format_hosts(volume)),
            capacity,
            size(|usage| usage.used),
            size(|usage| usage.on_disk),
        ]
    })
}

fn format_hosts(volume: &VolumeInfo) -> Option<String> {
    let mut names = Vec::new();
    for host in &volume.hosts {
        let suffix = if volume.down_hosts.contains(host) { "(down)" } else { "" };
        names.push(format!("{host}{suffix}"));
    }
    if names.is_empty() { None } else { Some(names.join(",")) }
}

pub fn inspect(names: &[String], format: Option<&str>, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    let volumes = names.iter().map(|name| daemon.volume(name)).collect::<Result<Vec<_>, _>>()?;
    if let Some(format) = format.map(Format::parse).transpose()? {
        for volume in &volumes {
            let mut fields = serde_json::to_value(volume)?;
            fields["Name"] = fields["name"].clone();
            fields["Labels"] = fields["labels"].clone();
            fields["CreatedAt"] = output::format_time(volume.created_ms).into();
            println!("{}", format.render(&fields)?);
        }
        return Ok(());
    }
    if global.json {
        return volumes.iter().try_for_each(|volume| global.print(volume, ""));
    }
    println!("{}", serde_json::to_string_pretty(&volumes)?);
    Ok(())
}

/// Returns the exit status. After a failure, it goes on with the other names.
pub fn remove(args: &RemoveArgs, global: &GlobalArgs) -> Result<u8> {
    workload::for_each_name(&args.names, "remove the volume", global, |name| remove_one(name, args, global))
}

fn remove_one(name: &str, args: &RemoveArgs, global: &GlobalArgs) -> Result<()> {
    let is_confirmed = args.yes || args.force;
    if name.contains(['/', '@']) {
        ensure!(!args.abandon, invalid_argument("--abandon is only for a volume of the cluster", "leave it out"));
        return remove_files(Path::new(name), is_confirmed, global);
    }
    if args.abandon && !is_confirmed {
        output::confirm(
            &format!("abandon {name}"),
            "its files would be deleted, and its workload would get an empty volume",
        )?;
    }
    match global.daemon()?.remove_volume(name, args.abandon) {
        Err(error) if error.code == ErrorCode::NotFound && args.force => Ok(()),
        Err(error) if is_image_name(name) => Err(super::target::explain_missing(error, name, global).into()),
        Err(error) => Err(error.into()),
        Ok(()) => {
            report_set_aside(&global.daemon()?, [name]);
            global.print_message(format_args!("removed {name}"))
        }
    }
}

/// Removes a volume file, or the disks that hosts have set aside as `NAME@TIME`.
fn remove_files(path: &Path, is_confirmed: bool, global: &GlobalArgs) -> Result<()> {
    let confirm = |what: &str| {
        if is_confirmed { Ok(()) } else { output::confirm(&format!("remove {what}"), "its files would be deleted") }
    };
    let text = path.display().to_string();
    if text.contains('/') && path.is_file() {
        confirm(&text)?;
        volume::remove(path)?;
        return global.print_message(format_args!("removed {text}"));
    }
    let missing = || {
        Error::new(ErrorCode::NotFound, format!("cannot find a volume file, or disks that were set aside, at {text}"))
            .hint("`pollux cluster recover NAME` lists the copies of a workload")
    };
    let parts = path.file_name().and_then(|name| name.to_str()?.split_once('@'));
    let (name, time_ms) = parts.and_then(|(name, time)| Some((name, time.parse().ok()?))).ok_or_else(missing)?;
    let daemon = global.daemon()?.with_timeout(None);
    let mut copies = daemon.copies(name)?;
    copies.retain(|copy| copy.set_aside.as_ref().is_some_and(|directory| Path::new(directory).ends_with(path)));
    let hosts =
        copies.iter().map(|copy| copy.host.0.clone()).reduce(|a, b| format!("{a} and {b}")).ok_or_else(missing)?;
    confirm(&format!("{text} on {hosts}"))?;
    for copy in copies {
        daemon.storage(name, &StorageRequest::RemoveSetAside { host: copy.host, time_ms })?;
    }
    global.print_message(format_args!("removed {text} on {hosts}"))
}

/// Warns of the copies that hosts have set aside for the workloads or volumes in `names`, whose data was deleted. They
/// stay, because they may have the data of other volumes, or of an earlier workload with that name.
pub fn report_set_aside<'a>(daemon: &DaemonClient, names: impl IntoIterator<Item = &'a str>) {
    let mut warnings = BTreeSet::new();
    for name in names {
        let copies = match daemon.copies(name) {
            Ok(copies) => copies,
            Err(error) if error.code == ErrorCode::NotFound => continue,
            Err(error) => {
                tracing::warn!("copies of {name} that were set aside may remain: {error}");
                continue;
            }
        };
        for copy in copies {
            let Some(directory) = copy.set_aside else { continue };
            let id = Path::new(&directory).file_name().unwrap_or_default().display();
            let host = copy.host;
            warnings.insert(format!("a copy that was set aside remains on {host}; `pollux volume rm {id}` deletes it"));
        }
    }
    for warning in warnings {
        tracing::warn!("{}", output::sanitize(&warning));
    }
}

/// Says that `volume` stays, if it stands for a path of a host.
pub fn report_kept(VolumeInfo { name, host_path, .. }: &VolumeInfo) {
    if let Some(path) = host_path {
        tracing::info!("the data of {} stays; `pollux volume rm {name}` deletes it", output::sanitize(path));
    }
}

pub fn prune(args: &PruneArgs, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    let mut volumes = daemon.volumes(false)?;
    for volume in volumes.iter().filter(|volume| args.all && volume.workload.is_none()) {
        report_kept(volume);
    }
    // Docker never deletes a directory of the host.
    volumes
        .retain(|volume| volume.workload.is_none() && volume.host_path.is_none() && (args.all || volume.is_anonymous));
    volumes.retain(|volume| is_selected(&args.filter, volume));
    if !volumes.is_empty() && !args.force {
        let names = Vec::from_iter(volumes.iter().map(|volume| &*volume.name)).join(", ");
        output::confirm("remove the unused volumes", &format!("the files in {names} would be deleted"))?;
    }
    let mut bytes = 0u64;
    for volume in volumes {
        daemon.remove_volume(&volume.name, false)?;
        report_set_aside(&daemon, [volume.name.as_str()]);
        bytes = bytes.saturating_add(volume.usage.unwrap_or_default().on_disk);
        global.print_message(format_args!("removed {}", volume.name))?;
    }
    global.print_message(format_args!("{} freed on each host with a copy", ByteSize(bytes.next_multiple_of(1 << 20))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_api::HostName;

    #[test]
    fn copy_on_a_host_that_is_down_is_marked() {
        let hosts = vec![HostName("a".into()), HostName("b".into())];
        let volume = VolumeInfo { down_hosts: hosts[1..].to_vec(), hosts, ..VolumeInfo::default() };
        assert_eq!(format_hosts(&volume).as_deref(), Some("a,b(down)"));
    }
}
