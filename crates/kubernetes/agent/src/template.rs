//! Completes the operator's specification with what only the pod knows: each container's files, command, environment and
//! user, and the resolver.
//!
//! Sources: resolv.conf(5); Kubernetes, "Define a Command and Arguments for a Container", "DNS for Services and Pods".

use crate::container::{self, Process};
use crate::{Pod, image};
use anyhow::{Context, Result, bail};
use pollux_api::spec::{Container, Machine, Native, Resolver};
use pollux_api::{Error, ErrorCode, Spec};
use pollux_image::rootfs::EmptyDirectory;
use pollux_kubernetes::pod::{self, ContainerConfig, ImageCommand};
use std::path::Path;
use tempfile::NamedTempFile;

/// The first container has the revision in this variable. A new label alone would not restart the workload.
const REVISION_VARIABLE: &str = "POLLUX_REVISION";
/// Applies if the search list lacks the cluster's own, as with `dnsPolicy: Default`.
const DEFAULT_SERVICE_DOMAIN: &str = "svc.cluster.local";

/// A specification, and the archive of the first container that it names.
pub(crate) struct Workload {
    pub(crate) spec: Spec,
    _rootfs: NamedTempFile,
}

/// Completes the operator's specification, and packs the agent's image.
pub(crate) fn build_workload(pod: &Pod) -> Result<Workload> {
    let config = &pod.config;
    let mut spec = config.spec.clone();
    spec.labels.insert(pod::REVISION_LABEL.into(), config.revision.clone());
    let Machine::Native(native) = &mut spec.machine else { bail!("the workload is not a native one") };
    let first = config.containers.first().context("the template has no container")?;
    let first_process = Process::current(pod.args.clone())?;
    let rootfs = NamedTempFile::new_in(pod::TEMP_DIR).context("cannot create the archive of the image")?;
    let hostname = native.hostname.clone().unwrap_or_else(|| config.spec.name.clone());
    assert_eq!(native.containers.len(), config.containers.len(), "the operator describes each container twice");
    for (container, settings) in native.containers.iter_mut().zip(&config.containers) {
        assert_eq!(container.name, settings.name, "both descriptions have the same order");
        let is_first = settings.name == first.name;
        let process = if is_first { first_process.clone() } else { Process::recorded(&settings.name)? };
        complete_container(container, settings, process, image::command_of(settings, &pod.name)?, &hostname)?;
        let root_of = settings.root_of.as_ref().unwrap_or(&settings.name);
        container.rootfs =
            Some(if *root_of == first.name { rootfs.path().into() } else { container::root_path(root_of) });
    }
    native.containers[0].env.push(format!("{REVISION_VARIABLE}={}", config.revision));

    let resolv_conf = std::fs::read_to_string("/etc/resolv.conf").context("cannot read /etc/resolv.conf")?;
    copy_resolver_settings(&resolv_conf, &mut native.resolver);
    if let Some(subdomain) = &config.subdomain {
        add_own_name(&format!("{hostname}.{subdomain}.{}", pod.store.namespace), &mut native.resolver);
    }
    for volume in native.volumes.iter_mut().filter(|volume| volume.ephemeral) {
        // Only an anonymous volume goes with its workload, even if no pod has a copy of it.
        volume.name = None;
    }
    let directories = seed_volumes(native, &first_process, config.fs_group);
    container::pack_root(&directories, rootfs.as_file())?;
    Ok(Workload { spec, _rootfs: rootfs })
}

fn complete_container(
    container: &mut Container,
    settings: &ContainerConfig,
    process: Process,
    image: ImageCommand,
    hostname: &str,
) -> Result<(), Error> {
    container.stop_signal = container.stop_signal.or(image.stop_signal.parse().ok());
    container.command = if settings.has_command {
        process.args
    } else if process.args.is_empty() {
        [image.entrypoint, image.command].concat()
    } else {
        [image.entrypoint, process.args].concat()
    };
    if container.command.is_empty() {
        let error = Error::new(ErrorCode::Failed, format!("the image {} has no command", settings.image));
        return Err(error.hint(format!("set the command of the container {}", settings.name)));
    }
    container.env = process.env;
    for entry in container.env.iter_mut().filter(|entry| entry.starts_with("HOSTNAME=")) {
        *entry = format!("HOSTNAME={hostname}");
    }
    container.workdir = Some(process.workdir);
    container.user = Some(format!("{}:{}", process.uid, process.gid));
    container.runtime.group_add = process.groups.iter().map(u32::to_string).collect();
    Ok(())
}

/// The name server needs no copy: the pod's gateway forwards the guest's queries to the pod's own.
fn copy_resolver_settings(resolv_conf: &str, resolver: &mut Resolver) {
    for line in resolv_conf.lines() {
        let mut words = line.split_whitespace().map(str::to_owned);
        match words.next().as_deref() {
            Some("search") => resolver.search = words.map(|domain| domain.trim_end_matches('.').into()).collect(),
            Some("options") => resolver.options.extend(words),
            _ => {}
        }
    }
    resolver.search.retain(|domain| !domain.is_empty());
}

/// Makes the workload's DNS name, of which `name` is `HOSTNAME.SUBDOMAIN.NAMESPACE`, lead to the guest's own address.
fn add_own_name(name: &str, resolver: &mut Resolver) {
    // If the namespace is called `svc`, the entry before this one starts with that too.
    let domains = resolver.search.iter().filter(|domain| domain.starts_with("svc."));
    let domain = domains.min_by_key(|domain| domain.len()).map_or(DEFAULT_SERVICE_DOMAIN, String::as_str);
    resolver.hosts.insert(0, format!("{name}.{domain}={}", pod::GUEST_ADDRESS));
}

/// Returns the directories of the first container that give each new volume its root's owner and mode. A volume takes
/// them from its first mount, so this moves the one below [`pod::VOLUMES_DIR`] to the front.
fn seed_volumes(native: &mut Native, first: &Process, fs_group: Option<u32>) -> Vec<EmptyDirectory> {
    let mut directories = Vec::new();
    for volume in &mut native.volumes {
        let is_whole = |target: &str| Path::new(target).starts_with(pod::VOLUMES_DIR);
        let Some(index) = volume.mounts.iter().position(|mount| is_whole(&mount.target)) else { continue };
        volume.mounts[..=index].rotate_right(1);
        let name = volume.mounts[0].target.trim_start_matches('/').into();
        directories.push(match (volume.ephemeral, fs_group) {
            (true, None) => EmptyDirectory { name, uid: 0, gid: 0, mode: 0o777 },
            (true, Some(gid)) => EmptyDirectory { name, uid: 0, gid, mode: 0o2777 },
            (false, None) => EmptyDirectory { name, uid: first.uid, gid: first.gid, mode: 0o755 },
            (false, Some(gid)) => EmptyDirectory { name, uid: first.uid, gid, mode: 0o2775 },
        });
    }
    directories
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{config, make_ephemeral};

    #[test]
    fn command_and_arguments_replace_those_of_the_image_as_in_kubernetes() {
        let complete = |has_command, args: &[&str]| {
            let image = ImageCommand { entrypoint: vec!["e".into()], command: vec!["c".into()], ..Default::default() };
            let process = Process { args: args.iter().map(ToString::to_string).collect(), ..Process::default() };
            let settings = ContainerConfig { has_command, ..ContainerConfig::default() };
            let mut container = Container::default();
            complete_container(&mut container, &settings, process, image, "db-0").unwrap();
            container.command
        };
        assert_eq!(complete(false, &[]), ["e", "c"]);
        assert_eq!(complete(false, &["a"]), ["e", "a"]);
        assert_eq!(complete(true, &["a"]), ["a"]);
    }

    #[test]
    fn search_list_and_options_are_copied_and_give_the_domain_of_the_own_name() {
        let mut resolver = Resolver::default();
        copy_resolver_settings(
            "search svc.svc.k8s. svc.k8s .\nnameserver 10.96.0.10\noptions ndots:5\n",
            &mut resolver,
        );
        assert_eq!(resolver.search, ["svc.svc.k8s", "svc.k8s"]);
        assert_eq!(resolver.options, ["ndots:5"]);
        add_own_name("db-0.db.svc", &mut resolver);
        assert_eq!(resolver.hosts, ["db-0.db.svc.svc.k8s=198.18.0.15"]);
    }

    #[test]
    fn root_of_a_volume_has_the_mode_of_a_claim_or_of_an_empty_dir() {
        for (is_ephemeral, fs_group, mode) in
            [(false, None, 0o755), (false, Some(7), 0o2775), (true, None, 0o777), (true, Some(7), 0o2777)]
        {
            let mut spec = config().spec;
            if is_ephemeral {
                make_ephemeral(&mut spec);
            }
            let Machine::Native(native) = &mut spec.machine else { unreachable!() };
            let expected =
                EmptyDirectory { name: ".pollux/volumes/data".into(), uid: 0, gid: fs_group.unwrap_or(0), mode };
            assert_eq!(seed_volumes(native, &Process::default(), fs_group), [expected]);
            assert_eq!(native.volumes[0].mount_point(), "/.pollux/volumes/data");
        }
    }
}
