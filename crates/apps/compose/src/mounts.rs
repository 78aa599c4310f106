//! A service's `volumes`, `tmpfs` and `volumes_from`, and the top-level `volumes`.

use crate::draft::{Draft, Reference, Scope, host_access};
use crate::project::{PROJECT_LABEL, ProjectVolume};
use crate::settings;
use crate::yaml::{Findings, Node, Parsed};
use pollux_api::VolumeSettings;
use pollux_api::spec::{MountRequest, MountSource, Tmpfs};
use std::collections::BTreeMap;
use std::path::PathBuf;

const HOST_HINT: &str = "remove it, or run this service with Docker on that host";
/// Images mount these in case their host lacks a module. Nothing can load one here, so a copy would only waste space.
const KERNEL_MODULES: [&str; 2] = ["/lib/modules", "/usr/lib/modules"];

pub(crate) fn read_volume<'a>(scope: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    let mut request = match node.is_map() {
        true => long_mount(node)?,
        false => MountRequest::parse_volume(&node.text()?).map_err(|cause| node.invalid(cause, "correct it"))?,
    };
    request.size = request.size.or(draft.service.volume_size);
    match &request.source {
        MountSource::Host(path) => request.source = MountSource::Host(node.resolve(path)),
        MountSource::Named(key) => {
            let definition = scope.definition("volumes", key, node)?;
            let volume = project_volume(scope, key, definition)?;
            request.size = if volume.is_external { None } else { volume.settings.size.or(request.size) };
            request.source =
                bound_path(definition)?.map_or(MountSource::Named(volume.settings.name), MountSource::Host);
        }
        _ => {}
    }
    request.resolve_path(scope.directory);
    if matches!(&request.source, MountSource::Host(path) if KERNEL_MODULES.iter().any(|modules| path.starts_with(modules)))
    {
        draft
            .note(format_args!("{} is empty; the service cannot load the host's kernel modules", request.mount.target));
        request.source = MountSource::Tmpfs(Tmpfs::default());
    }
    if let Some(what) = request.host_access() {
        return Err(host_access(node, &what, HOST_HINT));
    }
    draft.add_mount(request);
    Ok(())
}

fn long_mount(node: &Node) -> Parsed<MountRequest> {
    node.check_keys(&["type", "source", "target", "read_only", "bind", "volume", "tmpfs", "consistency"])?;
    let mut request = MountRequest::new(MountSource::Anonymous, &node.require("target")?.text()?);
    request.mount.read_only = node.is_set("read_only")?;
    let kind = node.require("type")?;
    let kind_name = kind.text()?;
    let options = node.get(&kind_name).cloned().unwrap_or_else(|| node.with_value(crate::yaml::Value::Map(Vec::new())));
    match &*kind_name {
        "volume" => {
            options.check_keys(&["nocopy", "subpath"])?;
            request.source = node.parse_key("source")?.map_or(MountSource::Anonymous, MountSource::Named);
            request.mount.no_copy = options.is_set("nocopy")?;
            request.mount.subpath = options.parse_key("subpath")?;
        }
        "bind" => {
            options.check_keys(&["create_host_path", "propagation", "selinux", "recursive"])?;
            let source = node.require("source")?;
            let path = source.host_path()?;
            // `docker compose config` writes the short syntax as an empty table `bind`.
            let may_be_missing =
                options.get("create_host_path").map_or(Ok(node.entry("bind").is_some()), Node::flag)?;
            request.source = MountSource::Host(path.clone());
            if !may_be_missing && !path.exists() && request.host_access().is_none() {
                return Err(source.invalid(format!("{} does not exist", path.display()), "check the path"));
            }
        }
        "tmpfs" => {
            options.check_keys(&["size", "mode"])?;
            let size = options.get("size").map(Node::size).transpose()?;
            let mode = options.get("mode").map(Node::mode).transpose()?;
            request.source = MountSource::Tmpfs(Tmpfs { size, mode, ..Tmpfs::default() });
        }
        other => return Err(kind.invalid(format!("{other:?} is not supported"), "use volume, bind or tmpfs")),
    }
    Ok(request)
}

pub(crate) fn read_tmpfs<'a>(_: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    draft.add_mount(MountRequest::parse_tmpfs(&node.text()?).map_err(|cause| node.invalid(cause, "correct it"))?);
    Ok(())
}

pub(crate) fn read_volumes_from<'a>(_: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    let text = node.text()?;
    let (service, is_read_only) = match text.split(':').collect::<Vec<_>>()[..] {
        ["container", name] if !["ro", "rw"].contains(&name) => (name, false),
        [service] => (service, false),
        [service, mode @ ("ro" | "rw")] | ["container", service, mode @ ("ro" | "rw")] => (service, mode == "ro"),
        _ => return Err(node.invalid(format!("{text:?} is not SERVICE[:ro]"), "correct it")),
    };
    let other = Reference { service: service.into(), node };
    draft.start_after(other.clone());
    draft.volumes_from.push((other, is_read_only));
    draft
        .note(format_args!("it gets the volumes that the file gives {service}, and not those that the image declares"));
    Ok(())
}

/// Returns the directory of the host that the options of the driver `local` bind, if they do.
fn bound_path(definition: &Node) -> Parsed<Option<PathBuf>> {
    let Some(options) =
        definition.get("driver_opts").filter(|options| options.entries().is_ok_and(|all| !all.is_empty()))
    else {
        return Ok(None);
    };
    let flags = options.parse_key::<String>("o")?.unwrap_or_default();
    if flags.split(',').any(|flag| flag == "bind" || flag == "rbind") {
        return Ok(Some(options.require("device")?.host_path()?));
    }
    Err(host_access(
        options,
        "it is a file system that the host mounts",
        "remove the options; Pollux replicates the volume",
    ))
}

fn project_volume(scope: Scope<'_>, key: &str, definition: &Node) -> Parsed<ProjectVolume> {
    definition.check_keys(&["name", "external", "labels", "driver", "driver_opts"])?;
    if let Some(driver) = definition.get("driver")
        && driver.text()? != "local"
    {
        return Err(host_access(driver, "it is a plug-in of the host", "remove it; Pollux replicates the volume"));
    }
    let (name, is_external) = scope.external_name(key, definition)?;
    let mut labels = BTreeMap::from([(PROJECT_LABEL.into(), scope.project.into())]);
    for (label, value) in definition.get("labels").map(Node::assignments).transpose()?.unwrap_or_default() {
        labels.insert(label, value.unwrap_or_default());
    }
    let size = settings::own_volume_size(definition)?;
    Ok(ProjectVolume { settings: VolumeSettings { name, size, labels }, is_external })
}

/// Returns the top-level volumes, except those that stand for a directory of the host.
pub(crate) fn project_volumes(scope: Scope<'_>, findings: &mut Findings) -> Vec<ProjectVolume> {
    let definitions = scope.top.get("volumes").and_then(|all| findings.check(all.entries())).unwrap_or_default();
    let mut volumes = Vec::new();
    for (key, definition) in definitions {
        let volume = findings.check(project_volume(scope, key, definition));
        if matches!(bound_path(definition), Ok(None)) {
            volumes.extend(volume);
        }
    }
    volumes.sort_by(|a, b| a.settings.name.cmp(&b.settings.name));
    volumes
}
