//! Makes a specification from a daemon safe as the base of a change.
//!
//! Sending a specification reads the local files that it names, and its author may have fewer rights here than this user.
//!
//! Invariant: after [`restrict`], a specification leads to no file, program or image of this machine, except for the
//! mounts in the workload's [allowlist](pollux_api::allowlist).

use pollux_api::allowlist::{Allowlist, Entry};
use pollux_api::spec::{HostFiles, Machine};
use pollux_api::{Error, ErrorCode, Spec};
use std::path::{Path, PathBuf};

/// A directory that cannot exist. The files that the cluster has are resolved against it, so that no file of this host
/// with the same name replaces them.
pub const CLUSTER_COPIES: &str = "/dev/null/cluster";

/// Moves the path of each mount that `allowlist` lacks below [`CLUSTER_COPIES`]. The workload then keeps those files.
///
/// Fails if `spec` is not that of the workload `name`, or if it needs any other file of this machine. A daemon stores
/// no such specification.
pub fn restrict(spec: &mut Spec, name: &str, allowlist: &Allowlist) -> Result<(), Error> {
    let refusal = |cause: String| {
        Error::new(ErrorCode::InvalidSpec, format!("cannot use the cluster's specification of {name}: {cause}"))
            .hint("check the daemon, which may be compromised; `pollux apply FILE` replaces the specification")
    };
    if spec.name != name {
        return Err(refusal(format!("it is for {:?}", spec.name)));
    }
    let mut files = spec.machine.boot_files();
    files.extend(spec.machine.volumes().iter().map(|volume| volume.source.clone()));
    if let Some(path) = files.iter().find(|path| path.is_absolute()) {
        return Err(refusal(format!("it names the local file {path:?}")));
    }
    let Machine::Native(native) = &mut spec.machine else { return Ok(()) };
    for container in native.all_containers().iter().filter(|container| container.rootfs.is_none()) {
        if let Some(source) = container.image.iter().chain(&container.entrypoint).chain(&container.command).next() {
            return Err(refusal(format!("it takes {source:?} from this machine")));
        }
    }
    for volume in &mut native.volumes {
        let Some(files) = &mut volume.host else { continue };
        // A volume without a name would get an image beside its path.
        if volume.name.is_none() || !allowlist.contains(&Entry::Volume(files.path.clone())) {
            mask(files);
        }
    }
    let container_binds = native.containers.iter_mut().flat_map(|container| &mut container.binds);
    for bind in native.binds.iter_mut().chain(container_binds) {
        if !allowlist.contains(&Entry::Bind(bind.host.path.clone())) {
            mask(&mut bind.host);
        }
    }
    Ok(())
}

fn mask(files: &mut HostFiles) {
    files.path = Path::new(CLUSTER_COPIES).join(files.path.strip_prefix("/").unwrap_or(&files.path));
}

/// Returns the original path of a mount that [`restrict`] has moved.
pub fn masked_path(files: &HostFiles) -> Option<PathBuf> {
    Some(Path::new("/").join(files.path.strip_prefix(CLUSTER_COPIES).ok()?))
}

/// Gives the mounts their original paths. Call it only after the files have been read.
pub fn unmask(spec: &mut Spec) {
    let Machine::Native(native) = &mut spec.machine else { return };
    for files in native.host_files_mut() {
        if let Some(path) = masked_path(files) {
            files.path = path;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host_files::{Packing, pack, this_machine};
    use serde_json::{Value, json};

    fn spec_with(machine: Value) -> Spec {
        serde_json::from_value(json!({ "name": "web", "machine": machine })).unwrap()
    }

    #[test]
    fn specification_that_needs_a_local_file_program_or_image_is_refused() {
        let files = json!({ "path": "/srv", "archive": "/etc/shadow" });
        let mut machines = Vec::new();
        for keys in [
            json!({ "rootfs": "/root" }),
            json!({ "overlay": "/root" }),
            json!({ "secret": [{ "name": "a", "source": "/etc/shadow" }] }),
            json!({ "bind": [{ "target": "/a", "host": files }] }),
            json!({ "command": ["/root/program"] }),
            json!({ "entrypoint": ["program"] }),
            json!({ "image": "private" }),
        ] {
            machines.push(json!({ "native": { "container": [{ "name": "a", "rootfs": "rootfs0.tar" }, keys] } }));
            machines.push(json!({ "native": keys }));
        }
        machines.push(json!({ "native": { "volume": [{ "source": "/root/data.img" }] } }));
        machines.push(json!({ "native": { "volume": [{ "host": files }] } }));
        machines.extend(["kernel", "initrd", "bios", "snapshot"].map(|key| json!({ "riscv": { key: "/etc/shadow" } })));
        for machine in machines {
            let result = restrict(&mut spec_with(machine.clone()), "web", &Allowlist::new());
            assert_eq!(result.map_err(|error| error.code), Err(ErrorCode::InvalidSpec), "{machine}");
        }
        let mut stored = spec_with(json!({ "native": { "image": "a", "rootfs": "rootfs.tar", "command": ["/a"] } }));
        assert_eq!(restrict(&mut stored, "web", &Allowlist::new()), Ok(()));
        assert!(restrict(&mut stored, "db", &Allowlist::new()).is_err());
    }

    #[test]
    fn only_mounts_in_the_allowlist_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let [conf, data, private] = ["conf", "data", "private"].map(|name| directory.path().join(name));
        for path in [&conf, &data, &private] {
            std::fs::create_dir(path).unwrap();
        }
        let allowlist = Allowlist::from([Entry::Bind(conf.clone()), Entry::Volume(data.clone())]);
        let bind = |files: &Value| json!({ "bind": [{ "target": "/a", "host": files }] });
        let in_container = |files: &Value| json!({ "container": [{ "name": "a", "bind": bind(files)["bind"] }] });
        let volume = |files: &Value| json!({ "volume": [{ "name": "v", "target": "/a", "host": files }] });
        let unnamed_volume = |files: &Value| json!({ "volume": [{ "target": "/a", "host": files }] });
        let is_read = |native: Value| {
            let stored = spec_with(json!({ "native": native }));
            let mut spec = stored.clone();
            restrict(&mut spec, "web", &allowlist).unwrap();
            let archives = pack(&mut spec, Packing { is_update: true, ..Packing::default() }).unwrap();
            unmask(&mut spec);
            assert!(archives.is_some() || spec == stored, "{spec:?}");
            archives.is_some()
        };
        for (machine, archive) in [(Some(this_machine()), Some("a.tar")), (Some("other".into()), None), (None, None)] {
            let files = |path: &Path| json!({ "path": path, "machine": machine, "archive": archive });
            assert!(is_read(bind(&files(&conf))));
            assert!(is_read(in_container(&files(&conf))));
            assert!(is_read(volume(&files(&data))));
            assert!(!is_read(volume(&files(&conf))));
            assert!(!is_read(unnamed_volume(&files(&data))));
            for path in [&private, &conf.join("../private"), directory.path()] {
                for native in [bind(&files(path)), in_container(&files(path)), volume(&files(path))] {
                    assert!(!is_read(native.clone()), "{native}");
                }
            }
        }
    }
}
