//! A service's `configs` and `secrets`, which are read-only files.

use crate::draft::{Draft, Scope};
use crate::project::GeneratedFile;
use crate::yaml::{Node, Parsed};
use pollux_api::spec::{Bind, HostFiles, Secret};
use std::path::{Path, PathBuf};

/// A directory that cannot exist, below which generated files have their paths.
const GENERATED_DIRECTORY: &str = "/dev/null";
const DEFAULT_MODE: u32 = 0o444;

pub(crate) fn read_config<'a>(scope: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    read_file(scope, draft, node, "configs", "/")
}

pub(crate) fn read_secret<'a>(scope: Scope<'a>, draft: &mut Draft<'a>, node: &'a Node) -> Parsed<()> {
    read_file(scope, draft, node, "secrets", Secret::DIRECTORY)
}

/// Reads an entry of the key `kind`, whose relative targets start at `directory`.
fn read_file(scope: Scope<'_>, draft: &mut Draft<'_>, node: &Node, kind: &str, directory: &str) -> Parsed<()> {
    if node.is_map() {
        node.check_keys(&["source", "target", "uid", "gid", "mode"])?;
    }
    let name = if node.is_map() { node.require("source")? } else { node }.text()?;
    let definition = scope.definition(kind, &name, node)?;
    if let Some(external) = definition.get("external").filter(|external| !matches!(external.flag(), Ok(false))) {
        return Err(external.invalid("only Docker Swarm keeps such files", "use `file` or `environment`"));
    }
    definition.check_keys(&["name", "file", "content", "environment", "external", "labels"])?;
    let target = Path::new(directory).join(node.parse_key("target")?.unwrap_or(name));
    let container = &mut draft.container;
    container.binds.retain(|earlier| Path::new(&earlier.target) != target);
    let path = match definition.get("file") {
        // As under Docker, a file of the host keeps its owner and its mode.
        Some(file) => existing_path(file)?,
        None => {
            let path =
                Path::new(GENERATED_DIRECTORY).join(&container.name).join(target.strip_prefix("/").unwrap_or(&target));
            draft.generated_files.insert(path.clone(), generated_file(node, definition)?);
            path
        }
    };
    container.binds.push(Bind { target: target.display().to_string(), host: HostFiles::new(path) });
    Ok(())
}

fn existing_path(node: &Node) -> Parsed<PathBuf> {
    let path = node.host_path()?;
    if path.is_file() || path.is_dir() {
        Ok(path)
    } else {
        Err(node.invalid(format!("{} is no file", path.display()), "check the path"))
    }
}

fn generated_file(node: &Node, definition: &Node) -> Parsed<GeneratedFile> {
    let content = match (definition.get("content"), definition.get("environment")) {
        (Some(content), _) => content.text()?,
        (None, Some(variable)) => {
            let name = variable.text()?;
            let unset = || variable.invalid(format!("the variable {name} is not set"), "set it, for example in .env");
            variable.origin.variables.get(&name).ok_or_else(unset)?.into()
        }
        (None, None) => return Err(definition.invalid("it has no content", "add `file`, `content` or `environment`")),
    };
    let mode = node.get("mode").map_or(Ok(DEFAULT_MODE), Node::mode)?;
    Ok(GeneratedFile {
        content,
        mode,
        uid: node.parse_key("uid")?.unwrap_or(0),
        gid: node.parse_key("gid")?.unwrap_or(0),
    })
}
