//! Converts the specification of a native workload to the configuration of its library OS.

use super::interface::{boot_time_ns, read_boot_file, rng_seed};
use super::native_files::{no_program, open_boot_image, open_rootfs, read_secret};
use anyhow::{Context, Result, ensure};
use pollux_api::OutputLog;
use pollux_api::Spec;
use pollux_api::spec::{self, Console, Container, HostFiles, Native, Restart, Secret, normalize_target};
use pollux_image::{ImageConfig, rootfs};
use pollux_libos::container::{
    Condition, ContainerConfig, Dependency, Hook, MountConfig, MountSource, ResourceLimit, RestartPolicy, TmpfsConfig,
};
use pollux_libos::{LibosConfig, NicConfig, ResolverConfig, VolumeConfig, layer_disk_bytes};
use pollux_native::Image;
use pollux_types::SlotId;
use std::io::IsTerminal;
use std::ops::Range;
use std::sync::Arc;

/// The base environment, which the image and the specification extend.
const DEFAULT_ENV: [&str; 2] = ["PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "TERM=xterm"];
/// The permissions of a tmpfs without `mode`.
const TMPFS_MODE: u32 = 0o1777;

/// The *root image* of a workload: the root file systems, binds, secrets and host files of its containers and volumes, one
/// after the other. Every host that has the same boot files gets the same bytes.
pub(super) struct BootFiles {
    pub(super) image: Arc<Image>,
    /// In the order in which the files were opened.
    ranges: Vec<Range<usize>>,
    containers: Vec<ContainerFiles>,
    /// For each volume, the archive of the host's files as an index into `ranges`.
    volumes: Vec<Option<usize>>,
}

/// A container, and its files as indices into [`BootFiles::ranges`].
struct ContainerFiles {
    /// A program of the host has its absolute path here.
    container: Container,
    root: usize,
    /// `None` for a bind without an archive, which is not in the root image.
    binds: Vec<Option<usize>>,
    secrets: Vec<usize>,
}

impl BootFiles {
    pub(super) fn open(native: &Native) -> Result<Self> {
        let mut images = Vec::new();
        let mut add = |image| {
            images.push(image);
            images.len() - 1
        };
        let mut containers = Vec::<ContainerFiles>::new();
        for mut container in native.all_containers() {
            let twin = containers.iter().find(|other| has_same_root(&other.container, &container));
            let root = match twin {
                Some(twin) => twin.root,
                None => add(open_root(&mut container)?),
            };
            let mut binds = Vec::new();
            for bind in &container.binds {
                let archive = bind.host.archive.as_ref().map(|path| open_boot_image(path, "archive of a bind"));
                binds.push(archive.transpose()?.map(&mut add));
            }
            let open_secret = |secret| Ok(add(Image::copy(&read_secret(secret)?[..])?));
            let secrets = container.secrets.iter().map(open_secret).collect::<Result<_>>()?;
            containers.push(ContainerFiles { container, root, binds, secrets });
        }
        let mut volumes = Vec::new();
        for volume in &native.volumes {
            let archive = volume.host.as_ref().and_then(|host| host.archive.as_ref());
            volumes.push(archive.map(|path| open_boot_image(path, "archive of a volume")).transpose()?.map(&mut add));
        }
        let (image, ranges) = Image::concat(&images).context("cannot map the root file system")?;
        Ok(Self { image, ranges, containers, volumes })
    }

    fn range(&self, index: usize) -> Range<usize> {
        self.ranges[index].clone()
    }
}

/// Whether two containers can use one part of the root image. Only the paths count, so that all hosts agree.
fn has_same_root(first: &Container, second: &Container) -> bool {
    first.rootfs.is_some() && first.rootfs == second.rootfs && first.overlay == second.overlay
}

/// Returns a container's root file system with its overlay.
fn open_root(container: &mut Container) -> Result<Arc<Image>> {
    let root = open_rootfs(container)?;
    let Some(path) = &container.overlay else { return Ok(root) };
    let overlay = if path.is_dir() { rootfs::pack_directory(path)? } else { read_boot_file(path, "overlay")? };
    let merged = rootfs::apply_overlay((*root).as_ref(), &overlay)
        .with_context(|| format!("cannot use the overlay {}", path.display()))?;
    Ok(Image::copy(&merged[..])?)
}

/// Returns an archive of the files that this host has now. As in Docker, a missing source is an empty directory.
fn pack_bind(host: &HostFiles) -> Result<Vec<u8>> {
    if host.path.try_exists().is_ok_and(|exists| !exists) {
        return Ok(Vec::new());
    }
    Ok(rootfs::pack_host_files(&host.path)?)
}

/// Builds the configuration of the library OS, and its root image.
pub(super) fn libos_config(native: &Native, spec: &Spec, disk_bytes: &[u64]) -> Result<(LibosConfig, Arc<Image>)> {
    let files = BootFiles::open(native)?;
    let hostname = native.hostname.as_ref().unwrap_or(&spec.name);
    let mut containers = Vec::new();
    for own in &files.containers {
        let mut config = container_config(native, &files, own, hostname)?;
        config.mounts = mounts(native, &files, own, disk_bytes.len())?;
        let is_on_stdio = config.name.is_empty() && matches!(spec.console, None | Some(Console::Stdio));
        config.is_terminal |= is_on_stdio && std::io::stdin().is_terminal() && std::io::stdout().is_terminal();
        containers.push(config);
    }
    let volumes = (0..=SlotId::MAX).zip(native.volumes.iter().zip(disk_bytes)).map(|(slot, (volume, &bytes))| {
        let host_files = files.volumes[usize::from(slot)].map(|index| files.range(index));
        let mount_path = volume.mount_point().into_bytes();
        VolumeConfig { slot, bytes, mount_path, host_files, is_ephemeral: volume.ephemeral, is_layer: false }
    });
    let mut volumes = Vec::from_iter(volumes);
    let slot = volumes.len() as SlotId;
    volumes.push(VolumeConfig { slot, bytes: layer_disk_bytes(), is_layer: true, ..VolumeConfig::default() });
    for name in native.sysctls.keys().filter(|name| !spec::sysctl_has_effect(name)) {
        tracing::warn!("the kernel parameter {name} has no effect");
    }
    let nic = |mac| NicConfig { slot: slot + 1, mac, address: None };
    let config = LibosConfig {
        root: files.image.clone(),
        containers,
        epoch_ns: boot_time_ns(spec),
        seed: rng_seed(spec)?,
        hostname: hostname.clone().into_bytes(),
        max_memory: spec.memory_bytes(),
        cpus: native.cpu_count(),
        net: spec
            .nets
            .iter()
            .enumerate()
            .min_by_key(|(_, net)| net.cluster)
            .map(|(index, net)| nic(net.mac(&spec.name, index))),
        resolver: resolver_config(&native.resolver, spec, hostname),
        sysctls: native.sysctls.clone(),
        volumes,
        has_orbit_port: native.orbit,
        no_code_patches: native.no_code_patches,
        log_bytes: native.log_size.map_or(OutputLog::DEFAULT_CAPACITY as u32, |size| size.0 as u32),
    };
    Ok((config, files.image))
}

/// Returns a container's configuration without its mounts. The specification overrides the image's configuration.
fn container_config(
    native: &Native,
    files: &BootFiles,
    own: &ContainerFiles,
    hostname: &str,
) -> Result<ContainerConfig> {
    let container = &own.container;
    let root = &(*files.image).as_ref()[files.range(own.root)];
    let image = ImageConfig::from_archive(root);
    let args = argv(container, &image);
    ensure!(!args.is_empty(), no_program());
    let mut env = DEFAULT_ENV.map(str::to_owned).to_vec();
    // The entry points of some images rely on it.
    env.extend(container.image.as_ref().map(|_| format!("HOSTNAME={hostname}")));
    for entry in image.env.into_iter().chain(container.env.clone()) {
        set_variable(&mut env, entry);
    }
    let runtime = &container.runtime;
    let capabilities = runtime.capability_changes();
    let limit = |(name, limit): (&String, &spec::Ulimit)| {
        let resource = spec::resource_number(name)?;
        Some(ResourceLimit { resource, soft: limit.soft.cast_unsigned(), hard: limit.hard.cast_unsigned() })
    };
    let dependency = |(name, condition): (&String, &spec::Condition)| {
        let condition = match condition {
            spec::Condition::Started => Condition::Started,
            spec::Condition::Healthy => Condition::Healthy,
            spec::Condition::CompletedSuccessfully => Condition::CompletedSuccessfully,
        };
        Some(Dependency { container: native.containers.iter().position(|other| other.name == *name)?, condition })
    };
    Ok(ContainerConfig {
        name: container.name.clone(),
        root: files.range(own.root),
        args: args.into_iter().map(String::into_bytes).collect(),
        env: env.into_iter().map(String::into_bytes).collect(),
        working_dir: container.workdir.clone().unwrap_or(image.workdir).into_bytes(),
        user: container.user.clone().unwrap_or(image.user).into_bytes(),
        groups: runtime.group_add.iter().cloned().map(String::into_bytes).collect(),
        is_terminal: runtime.tty,
        keeps_input_open: runtime.stdin_open,
        is_read_only: runtime.read_only,
        reaps_orphans: runtime.init,
        no_new_privileges: runtime.no_new_privileges,
        dropped_capabilities: capabilities.dropped,
        added_capabilities: capabilities.added,
        max_tasks: runtime.pids_limit,
        limits: runtime.ulimits.iter().filter_map(limit).collect(),
        mounts: Vec::new(),
        restart: match container.restart {
            None | Some(Restart::No) => RestartPolicy::No,
            Some(Restart::OnFailure) => RestartPolicy::OnFailure,
            Some(Restart::Always) => RestartPolicy::Always,
        },
        stop_signal: container.stop_signal.map(|signal| signal.0),
        post_start: container.post_start.as_ref().map(hook_config),
        pre_stop: container.pre_stop.as_ref().map(hook_config),
        dependencies: container.depends_on.iter().filter_map(dependency).collect(),
    })
}

fn hook_config(hook: &spec::Hook) -> Hook {
    match hook.sleep {
        Some(sleep) => Hook::Sleep { duration_ns: sleep.0.as_nanos().try_into().unwrap_or(u64::MAX) },
        None => Hook::Command(hook.command.iter().cloned().map(String::into_bytes).collect()),
    }
}

/// Returns a container's mounts. Only the first `disk_count` volumes have a disk.
fn mounts(native: &Native, files: &BootFiles, own: &ContainerFiles, disk_count: usize) -> Result<Vec<MountConfig>> {
    let container = &own.container;
    let mut mounts = Vec::new();
    let mut add = |target: &str, source, is_read_only| {
        mounts.push(MountConfig { target: normalize_target(target).into_bytes(), source, is_read_only });
    };
    for (index, volume) in native.volumes.iter().enumerate().take(disk_count) {
        for mount in volume.all_mounts() {
            if mount.container.unwrap_or_default() == container.name {
                let subpath = normalize_target(&mount.subpath.unwrap_or_default()).trim_start_matches('/').into();
                let seeds = !mount.no_copy && volume.host.is_none();
                add(&mount.target, MountSource::Volume { index, subpath, seeds }, mount.read_only);
            }
        }
    }
    for (bind, &index) in container.binds.iter().zip(&own.binds) {
        let source = match index {
            Some(index) => MountSource::Archive(files.range(index)),
            None => MountSource::Copy(pack_bind(&bind.host)?),
        };
        add(&bind.target, source, true);
    }
    for (secret, &index) in container.secrets.iter().zip(&own.secrets) {
        add(&format!("{}/{}", Secret::DIRECTORY, secret.name), MountSource::File(files.range(index)), true);
    }
    for tmpfs in &container.tmpfs {
        let config = TmpfsConfig {
            max_bytes: tmpfs.size.map(|size| size.0),
            mode: tmpfs.mode.unwrap_or(TMPFS_MODE),
            uid: tmpfs.uid,
            gid: tmpfs.gid,
            allows_exec: tmpfs.exec,
        };
        add(&tmpfs.target, MountSource::Tmpfs(config), tmpfs.read_only);
    }
    Ok(mounts)
}

/// On the cluster network, the gateway stays the first name server, and forwards other names to one of `servers`.
fn resolver_config(resolver: &spec::Resolver, spec: &Spec, hostname: &str) -> ResolverConfig {
    let is_in_cluster = spec.cluster_net().is_some();
    let mut hosts = Vec::from_iter(resolver.hosts.iter().filter_map(|entry| entry.split_once('=')));
    // Another machine may have the same first label, so the address must match too.
    let is_own_fqdn = |&(name, ip): &(&str, &str)| {
        let mut own_addresses = spec.nets.iter().filter_map(|net| net.ip);
        name.starts_with(&format!("{hostname}.")) && own_addresses.any(|address| ip.parse() == Ok(address.ip))
    };
    let mut own_host = String::new();
    if let Some(index) = hosts.iter().position(is_own_fqdn) {
        let (name, ip) = hosts.remove(index);
        own_host = format!("{ip}\t{name}\t{hostname}\n");
    }
    let forwarded = if is_in_cluster { resolver.forwarded_server() } else { None };
    let servers = resolver.servers.iter().filter(|ip| Some(ip.to_canonical()) != forwarded);
    let mut settings: String = servers.map(|ip| format!("nameserver {ip}\n")).collect();
    for (keyword, words) in [("search", &resolver.search), ("options", &resolver.options)] {
        if !words.is_empty() {
            settings += &format!("{keyword} {}\n", words.join(" "));
        }
    }
    ResolverConfig {
        own_host,
        hosts: hosts.iter().map(|(name, ip)| format!("{ip}\t{name}\n")).collect(),
        settings,
        ignores_dhcp: !is_in_cluster && !resolver.servers.is_empty(),
    }
}

/// Combines entry point and command as Docker does: a new entry point also drops the image's command.
fn argv(container: &Container, image: &ImageConfig) -> Vec<String> {
    match (&container.entrypoint[..], &container.command[..]) {
        ([], []) => [&image.entrypoint[..], &image.command].concat(),
        ([], command) => [&image.entrypoint[..], command].concat(),
        ([empty], command) if empty.is_empty() => command.into(),
        (entrypoint, command) => [entrypoint, command].concat(),
    }
}

fn set_variable(env: &mut Vec<String>, entry: String) {
    env.retain(|old| old.split('=').next() != entry.split('=').next());
    env.push(entry);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split_words(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn host_name_gets_the_fqdn_that_has_the_own_address() {
        let net = spec::Net { ip: Some("10.0.0.2/24".parse().unwrap()), ..Default::default() };
        let spec = Spec { nets: vec![net], ..Spec::default() };
        let hosts = split_words("db.other=10.0.0.9 db2.own=10.0.0.2 db.own=10.0.0.2");
        let config = resolver_config(&spec::Resolver { hosts, ..Default::default() }, &spec, "db");
        assert_eq!(config.own_host, "10.0.0.2\tdb.own\tdb\n");
        assert_eq!(config.hosts, "10.0.0.9\tdb.other\n10.0.0.2\tdb2.own\n");
    }

    #[test]
    fn containers_share_a_root_file_system_with_the_same_path() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(4096).unwrap();
        let container = Container { rootfs: Some(file.path().into()), ..Container::default() };
        let files = BootFiles::open(&Native { containers: vec![container; 2], ..Native::default() }).unwrap();
        assert_eq!((*files.image).as_ref().len(), 4096);
        assert_eq!(files.containers[0].root, files.containers[1].root);
    }

    #[test]
    fn specification_overrides_image() {
        let image = ImageConfig {
            entrypoint: split_words("entry"),
            command: split_words("server --all"),
            ..Default::default()
        };
        for (entrypoint, command, expected) in
            [("", "", "entry server --all"), ("", "cli", "entry cli"), ("own", "", "own"), ("own", "-x", "own -x")]
        {
            let container = Container {
                entrypoint: split_words(entrypoint),
                command: split_words(command),
                ..Container::default()
            };
            assert_eq!(argv(&container, &image), split_words(expected));
        }
        let mut env = split_words("A=1 B=2");
        for entry in split_words("A=3 C=") {
            set_variable(&mut env, entry);
        }
        assert_eq!(env, split_words("B=2 A=3 C="));
    }
}
