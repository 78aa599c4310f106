//! Validates the containers of a native workload, with their mounts and runtime settings.

use super::runtime::{RESOURCES, capability_set, check_sysctl, resource_number};
use super::validate::{ValidationResult, ensure};
use super::{Condition, Container, Native, RESERVED_MOUNTS, Resolver, Runtime, Secret, Spec, Ulimit, check_env};
use super::{HealthCheck, Hook, normalize_target};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::Path;

/// The limits of the library OS.
const MAX_CONTAINERS: usize = 32;
const MAX_VOLUMES: usize = 128;
const MAX_MOUNTS: usize = 256;
/// The most root file systems, binds, secrets and volumes with `host`, all of which a replica maps.
const MAX_MAPPED_FILES: usize = 250;
/// `MAXNS` of resolv.conf(5).
const MAX_NAME_SERVERS: usize = 3;
const NAME_HINT: &str = "use letters, digits, '-', '_' and '.'";
const SHM_PATH: &str = "/dev/shm";

impl Container {
    /// The health check, unless it is disabled.
    #[must_use]
    pub fn health_check(&self) -> Option<&HealthCheck> {
        self.health.as_ref().filter(|health| !health.disable)
    }
}

impl Spec {
    /// The `container` tables of a native workload. A workload without them has none.
    #[must_use]
    pub fn containers(&self) -> &[Container] {
        if let super::Machine::Native(native) = &self.machine { &native.containers } else { &[] }
    }

    pub(super) fn validate_containers(&self, native: &Native) -> ValidationResult {
        let containers = native.all_containers();
        if !native.containers.is_empty() {
            self.validate_pod(native)?;
        }
        validate_volume_mounts(native)?;
        for container in &containers {
            let table = if native.containers.is_empty() { "machine.native" } else { "machine.native.container" };
            validate_container(native, container, table).map_err(|mut error| {
                if !container.name.is_empty() {
                    error.cause += &format!(" (container {})", container.name);
                }
                error
            })?;
        }
        let own_files: usize =
            containers.iter().map(|container| 1 + container.binds.len() + container.secrets.len()).sum();
        let files = own_files + native.volumes.iter().filter(|volume| volume.host.is_some()).count();
        let cause = format!("more than {MAX_MAPPED_FILES} images, binds and secrets");
        ensure(files <= MAX_MAPPED_FILES, "machine.native.bind", cause, "mount a directory instead of its files")?;
        for (name, value) in &native.sysctls {
            if let Err(cause) = check_sysctl(name, value) {
                let hint =
                    "as in Docker, the parameters are net.*, fs.mqueue.*, kernel.domainname and those of System V IPC";
                ensure(false, "machine.native.sysctls", cause, hint)?;
            }
        }
        validate_resolver(&native.resolver)
    }

    /// Checks the rules that apply only with `container` tables.
    fn validate_pod(&self, native: &Native) -> ValidationResult {
        for (is_set, key) in [
            (native.image.is_some(), "machine.native.image"),
            (native.rootfs.is_some(), "machine.native.rootfs"),
            (native.overlay.is_some(), "machine.native.overlay"),
            (!native.entrypoint.is_empty(), "machine.native.entrypoint"),
            (!native.command.is_empty(), "machine.native.command"),
            (!native.env.is_empty(), "machine.native.env"),
            (native.user.is_some(), "machine.native.user"),
            (native.workdir.is_some(), "machine.native.workdir"),
            (native.runtime != Runtime::default(), "machine.native.runtime"),
            (!native.binds.is_empty(), "machine.native.bind"),
            (!native.tmpfs.is_empty(), "machine.native.tmpfs"),
            (!native.secrets.is_empty(), "machine.native.secret"),
            (self.stop_signal.is_some(), "stop-signal"),
            (self.health.is_some(), "health"),
        ] {
            ensure(!is_set, key, "each `container` table has its own", "move it into a container")?;
        }
        let containers = &native.containers;
        let cause = format!("more than {MAX_CONTAINERS} containers");
        ensure(containers.len() <= MAX_CONTAINERS, "machine.native.container", cause, "split the workload")?;
        for (index, Container { name, depends_on, .. }) in containers.iter().enumerate() {
            let is_unique = containers[..index].iter().all(|other| other.name != *name);
            let is_valid = is_unique && pollux_arbiter::validate_name(name).is_ok();
            ensure(is_valid, "machine.native.container.name", format!("{name:?} is not a unique name"), NAME_HINT)?;
            for (other, condition) in depends_on {
                let key = "machine.native.container.depends-on";
                let found = containers.iter().find(|container| container.name == *other);
                let cause = format!("{name} depends on {other:?}, which is no container");
                ensure(found.is_some(), key, cause, "name a container of this workload")?;
                let can_be_met =
                    *condition != Condition::Healthy || found.is_some_and(|it| it.health_check().is_some());
                let cause = format!("{name} waits until {other} is healthy, which has no health check");
                ensure(can_be_met, key, cause, "give it one, or wait until it has `started`")?;
            }
        }
        let mut blocked = Vec::from_iter(containers);
        while let Some(index) = blocked
            .iter()
            .position(|container| blocked.iter().all(|other| !container.depends_on.contains_key(&other.name)))
        {
            blocked.remove(index);
        }
        let names = Vec::from_iter(blocked.iter().map(|container| container.name.as_str())).join(", ");
        let cause = format!("a cycle keeps these containers from starting: {names}");
        ensure(blocked.is_empty(), "machine.native.container.depends-on", cause, "remove a dependency")
    }
}

fn validate_container(native: &Native, container: &Container, table: &str) -> ValidationResult {
    let key = |name: &str| format!("{table}.{name}");
    let hint = "start the workload with `pollux run`";
    ensure(container.image.is_none() || container.rootfs.is_some(), &key("image"), "it has not been pulled", hint)?;
    ensure(
        container.rootfs.is_some()
            || native.snapshot.is_some()
            || !container.command.is_empty()
            || !container.entrypoint.is_empty(),
        &key("command"),
        "there is nothing to run",
        "name an image, a program after `--`, a root file system with --rootfs, or a VM's kernel with --kernel",
    )?;
    if let Err(cause) = check_env(&container.env) {
        ensure(false, &key("env"), cause, "write NAME=VALUE")?;
    }
    for (index, Secret { name, .. }) in container.secrets.iter().enumerate() {
        let is_unique = container.secrets[..index].iter().all(|other| other.name != *name);
        let is_valid = is_unique && pollux_arbiter::validate_name(name).is_ok();
        ensure(is_valid, &key("secret.name"), format!("{name:?} is not a unique file name"), NAME_HINT)?;
    }
    if let Some(health) = &container.health {
        health.validate(&key("health"))?;
    }
    for (hook, name) in [(&container.post_start, "post-start"), (&container.pre_stop, "pre-stop")] {
        if let Some(Hook { command, sleep }) = hook {
            let cause = "it needs exactly one of `command` and `sleep`";
            ensure(command.is_empty() == sleep.is_some(), &key(name), cause, "choose one kind of hook")?;
        }
    }
    for tmpfs in &container.tmpfs {
        let is_valid = tmpfs.mode.is_none_or(|mode| mode <= 0o7777);
        ensure(is_valid, &key("tmpfs.mode"), "more than 0o7777", "write an octal number such as 0o1777")?;
        ensure(tmpfs.size.is_none_or(|size| size.0 > 0), &key("tmpfs.size"), "zero", "leave it out for no limit")?;
    }
    validate_runtime(&container.runtime, &key("runtime"))?;
    validate_mount_points(native, container, table)
}

fn validate_runtime(runtime: &Runtime, table: &str) -> ValidationResult {
    let key = |name: &str| format!("{table}.{name}");
    for (names, name) in [(&runtime.cap_add, "cap-add"), (&runtime.cap_drop, "cap-drop")] {
        if let Err(unknown) = capability_set(names) {
            ensure(
                false,
                &key(name),
                format!("{unknown:?} is no capability"),
                "write a name from capabilities(7), or ALL",
            )?;
        }
    }
    let has_names = runtime.group_add.iter().all(|group| !group.is_empty());
    ensure(has_names, &key("group-add"), "a group has no name", "write a name or a number")?;
    ensure(runtime.pids_limit != Some(0), &key("pids-limit"), "zero", "leave it out for no limit")?;
    for (name, &Ulimit { soft, hard }) in &runtime.ulimits {
        let hint = format!("write one of: {RESOURCES}");
        ensure(resource_number(name).is_some(), &key("ulimits"), format!("{name:?} is no resource"), hint)?;
        let is_ordered = soft >= -1 && hard >= -1 && soft.cast_unsigned() <= hard.cast_unsigned();
        let cause = format!("{name} is not from 0 to its hard limit");
        ensure(is_ordered, &key("ulimits"), cause, "lower `soft`; -1 means no limit")?;
    }
    Ok(())
}

/// Checks what does not depend on the other mounts of a container.
fn validate_volume_mounts(native: &Native) -> ValidationResult {
    let key = |name: &str| format!("machine.native.volume.{name}");
    let cause = format!("more than {MAX_VOLUMES} volumes");
    ensure(native.volumes.len() <= MAX_VOLUMES, "machine.native.volume", cause, "use subpaths of fewer volumes")?;
    for volume in &native.volumes {
        let has_target = !volume.target.is_empty();
        let cause = "a volume needs exactly one of `target` and `mount`";
        ensure(has_target == volume.mounts.is_empty(), &key("target"), cause, "write a path such as /data")?;
        let hint = "write a `mount` table with `container` for each container that uses the volume";
        ensure(!has_target || native.containers.is_empty(), &key("target"), "it names no container", hint)?;
        let cause = "it would erase the data of a volume with `host`";
        ensure(!volume.ephemeral || volume.host.is_none(), &key("ephemeral"), cause, "remove one of the two")?;
        for mount in &volume.mounts {
            let is_known = match &mount.container {
                Some(name) => native.containers.iter().any(|container| container.name == *name),
                None => native.containers.is_empty(),
            };
            let cause = format!("the mount at {} names no container of this workload", mount.target);
            let hint = "write the `name` of a `container` table, or leave it out if there are none";
            // A snapshot has its own containers.
            ensure(is_known || native.snapshot.is_some(), &key("mount.container"), cause, hint)?;
            let subpath = mount.subpath.as_deref().unwrap_or_default();
            let is_inside =
                !subpath.starts_with('/') && !subpath.contains('\0') && !subpath.split('/').any(|part| part == "..");
            let cause = format!("{subpath:?} is not a relative path inside the volume");
            ensure(is_inside, &key("mount.subpath"), cause, "write a path such as app/data")?;
        }
    }
    Ok(())
}

fn validate_mount_points(native: &Native, container: &Container, table: &str) -> ValidationResult {
    let mut targets = Vec::new();
    for secret in &container.secrets {
        targets.push((format!("{table}.secret.name"), format!("{}/{}", Secret::DIRECTORY, secret.name)));
    }
    for volume in &native.volumes {
        if !volume.target.is_empty() {
            targets.push(("machine.native.volume.target".into(), volume.target.clone()));
        }
        for mount in
            volume.mounts.iter().filter(|mount| mount.container.as_deref().unwrap_or_default() == container.name)
        {
            targets.push(("machine.native.volume.mount.target".into(), mount.target.clone()));
        }
    }
    targets.extend(container.binds.iter().map(|bind| (format!("{table}.bind.target"), bind.target.clone())));
    targets.extend(container.tmpfs.iter().map(|tmpfs| (format!("{table}.tmpfs.target"), tmpfs.target.clone())));
    let mut used = BTreeSet::new();
    for (key, target) in targets {
        let path = normalize_target(&target);
        let is_plain = !path.is_empty() && !path.contains('\0') && !path.split('/').any(|part| part == "..");
        let cause = format!("{target:?} is not an absolute path below /");
        ensure(target.starts_with('/') && is_plain, &key, cause, "write a path such as /data")?;
        let is_below = |directory: &&str| Path::new(&path).starts_with(directory);
        if let Some(reserved) = RESERVED_MOUNTS.into_iter().find(is_below)
            && !is_below(&SHM_PATH)
        {
            ensure(
                false,
                &key,
                format!("{path} is in {reserved}, which Pollux provides"),
                "choose another mount point",
            )?;
        }
        let cause = format!("{path} has two mounts");
        ensure(used.insert(path), &key, cause, "choose another mount point")?;
        ensure(used.len() <= MAX_MOUNTS, &key, format!("more than {MAX_MOUNTS} mounts"), "remove some")?;
    }
    Ok(())
}

fn validate_resolver(resolver: &Resolver) -> ValidationResult {
    let key = |name: &str| format!("machine.native.resolver.{name}");
    let is_word = |word: &str| !word.is_empty() && word.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'#');
    for entry in &resolver.hosts {
        let is_valid = entry.split_once('=').is_some_and(|(name, ip)| is_word(name) && ip.parse::<IpAddr>().is_ok());
        ensure(is_valid, &key("hosts"), format!("{entry:?} is not NAME=IP"), "write an entry such as db=10.0.0.5")?;
    }
    ensure(resolver.servers.len() <= MAX_NAME_SERVERS, &key("servers"), "more than three servers", "remove some")?;
    for (words, name) in [(&resolver.search, "search"), (&resolver.options, "options")] {
        if let Some(word) = words.iter().find(|word| !is_word(word)) {
            ensure(false, &key(name), format!("{word:?} is not one word"), "write each entry on its own")?;
        }
    }
    Ok(())
}
