//! A service's `volumes` and `secrets`.
//!
//! A workload can move to another host, so nothing is mounted from this one. A writable directory becomes a volume with
//! a copy of its content. A file or a read-only directory is copied into the root file system.

use crate::yaml::{Node, Parsed};
use crate::{Scope, VOLUME_LABEL_PREFIX};
use pollux_api::ByteSize;
use pollux_api::spec::{Native, Secret, Volume};
use std::collections::BTreeMap;
use std::path::{Component, Path, PathBuf};

enum Source {
    Anonymous,
    Named(String),
    Host(PathBuf),
}

struct Mount {
    source: Source,
    target: PathBuf,
    is_read_only: bool,
}

fn target(node: &Node, text: &str) -> Parsed<PathBuf> {
    let path: PathBuf = Path::new(text).components().collect();
    match path.is_absolute() && path.parent().is_some() && !path.components().any(|part| part == Component::ParentDir) {
        true => Ok(path),
        false => Err(node.invalid(format!("{text:?} is not an absolute path below /"), "write a path such as /data")),
    }
}

/// The value of `x-pollux.volume-size` in `node`.
fn volume_size(node: &Node) -> Parsed<Option<ByteSize>> {
    node.get("x-pollux").map_or(Ok(None), |settings| settings.parse_key("volume-size"))
}

impl Scope<'_> {
    /// Parses `[SOURCE:]TARGET[:ro|:rw]`.
    fn short_mount(&self, node: &Node) -> Parsed<Mount> {
        let text = node.text()?;
        let (source, path, mode) = match text.split(':').collect::<Vec<_>>()[..] {
            [path] => ("", path, "rw"),
            [path, mode @ ("rw" | "ro")] => ("", path, mode),
            [source, path] => (source, path, "rw"),
            [source, path, mode @ ("rw" | "ro")] => (source, path, mode),
            _ => {
                return Err(
                    node.invalid(format!("{text:?} is not [SOURCE:]TARGET[:ro|:rw]"), "remove the other options")
                );
            }
        };
        let source = match source {
            "" => Source::Anonymous,
            path if path.starts_with(['.', '/', '~']) => Source::Host(self.host_path(path)),
            name => Source::Named(name.into()),
        };
        Ok(Mount { source, target: target(node, path)?, is_read_only: mode == "ro" })
    }

    fn long_mount(&self, node: &Node) -> Parsed<Mount> {
        node.check_keys(|key| ["type", "source", "target", "read_only", "bind", "volume"].contains(&key))?;
        node.get("volume").map(|options| options.check_keys(|_| false)).transpose()?;
        if let Some(options) = node.get("bind") {
            options.check_keys(|key| key == "create_host_path")?;
            options.require_default("create_host_path", "true")?;
        }
        let kind = node.require("type")?;
        let source = match &*kind.text()? {
            "volume" => node.parse_key("source")?.map_or(Source::Anonymous, Source::Named),
            "bind" => Source::Host(self.host_path(&node.require("source")?.text()?)),
            other => {
                return Err(kind.invalid(
                    format!("{other:?} is not supported"),
                    "use volume or bind; all other files are in memory",
                ));
            }
        };
        let is_read_only = node.parse_key("read_only")?.unwrap_or(false);
        Ok(Mount { source, target: target(node, &node.require("target")?.text()?)?, is_read_only })
    }

    /// Fails if another service writes to the volume or directory `name`.
    fn claim(&mut self, name: String, service: &str, node: &Node) -> Parsed<()> {
        let hint = "a volume belongs to one workload and moves with it; share the data through the network";
        match self.volume_users.insert(name.clone(), service.into()) {
            Some(other) => Err(node.invalid(format!("{name} is also a volume of {other}"), hint)),
            None => Ok(()),
        }
    }

    pub(crate) fn default_volume_size(&self, service: &Node) -> Parsed<Option<ByteSize>> {
        Ok(volume_size(service)?.or(volume_size(self.top)?))
    }

    /// Adds the volumes and the secrets of a service to `native`, and the volumes' names to `labels`. Returns the paths to copy.
    pub(crate) fn add_mounts(
        &mut self,
        name: &str,
        service: &Node,
        native: &mut Native,
        labels: &mut BTreeMap<String, String>,
    ) -> Parsed<Vec<(PathBuf, PathBuf)>> {
        let mut copies = Vec::new();
        let default_size = self.default_volume_size(service)?;
        for node in service.get("volumes").map(Node::items).transpose()?.unwrap_or_default() {
            let Mount { source, target, is_read_only } =
                if node.is_map() { self.long_mount(node) } else { self.short_mount(node) }?;
            let mut volume = Volume { target: target.display().to_string(), size: default_size, ..Volume::default() };
            match source {
                Source::Host(path) if path.exists() && !path.is_dir() && !path.is_file() => {
                    return Err(node.invalid(
                        format!("{} is a socket or a device, and cannot be copied", path.display()),
                        "remove it",
                    ));
                }
                Source::Host(path) if path.is_file() || is_read_only => {
                    path.metadata()
                        .map_err(|error| node.invalid(format!("{}: {error}", path.display()), "check the path"))?;
                    let from = path.display();
                    let to = target.display();
                    self.notes.push(format!("{name}: {from} is not mounted, but copied to {to} by each `up`; the copy is writable until the next start"));
                    copies.push((path, target));
                    continue;
                }
                _ if is_read_only => return Err(node.invalid("a volume cannot be read-only", "remove `ro`")),
                Source::Host(path) => {
                    self.claim(path.display().to_string(), name, node)?;
                    let from = path.display();
                    let to = target.display();
                    self.notes.push(match path.exists() {
                        true => format!("{name}: {from} is not mounted, but copied once into a new volume at {to}"),
                        false => format!("{name}: {from} does not exist, so {to} is a volume that starts empty"),
                    });
                    volume.source = if path.exists() { path } else { PathBuf::new() };
                }
                Source::Named(volume_name) => {
                    let definition = Self::definition(self.top, "volumes", &volume_name, node)?;
                    definition
                        .get("x-pollux")
                        .map(|settings| settings.check_keys(|key| key == "volume-size"))
                        .transpose()?;
                    volume.size = volume_size(definition)?.or(default_size);
                    labels.insert(format!("{VOLUME_LABEL_PREFIX}{volume_name}"), volume.target.clone());
                    self.claim(volume_name, name, node)?;
                }
                Source::Anonymous => {}
            }
            native.volumes.push(volume);
        }
        for node in service.get("secrets").map(Node::items).transpose()?.unwrap_or_default() {
            let (source, path) = self.secret(node)?;
            match path.strip_prefix(Secret::DIRECTORY).ok().filter(|name| name.iter().count() == 1) {
                Some(name) => native.secrets.push(Secret { name: name.display().to_string(), source }),
                None => copies.push((source, path)),
            }
        }
        // The order in the file has no meaning, and must not make a volume another one.
        native.volumes.sort_by(|a, b| a.target.cmp(&b.target));
        native.secrets.sort_by(|a, b| a.name.cmp(&b.name));
        copies.sort_by(|a, b| a.1.cmp(&b.1));
        Ok(copies)
    }

    /// Returns a secret's file on the host, and its path in the workload.
    fn secret(&self, node: &Node) -> Parsed<(PathBuf, PathBuf)> {
        if node.is_map() {
            node.check_keys(|key| ["source", "target"].contains(&key))?;
        }
        let name = if node.is_map() { node.require("source")? } else { node }.text()?;
        let file = Self::definition(self.top, "secrets", &name, node)?.require("file")?;
        let source = self.host_path(&file.text()?);
        if !source.is_file() {
            return Err(file.invalid(format!("{} is no file", source.display()), "check the path"));
        }
        let path = Path::new(Secret::DIRECTORY).join(node.parse_key("target")?.unwrap_or(name));
        Ok((source, target(node, &path.to_string_lossy())?))
    }
}
