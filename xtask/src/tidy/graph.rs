//! Rule: no crate depends on one in a higher layer.
//!
//! Dev-dependencies are not restricted.

use super::Problems;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::{Path, PathBuf};

/// Crates that are not part of the product, and may depend on any crate.
const EXEMPT: [&str; 2] = ["tests", "xtask"];

/// The generated crate that unifies features.
const WORKSPACE_HACK: &str = "pollux-workspace-hack";
/// The directories below `crates/`, from the lowest layer to the highest.
const LAYERS: [&str; 9] = ["core", "base", "native", "vm", "observe", "host", "apps", "kubernetes", "dev"];
/// The one dependency on a later layer: the `pollux` command contains the processes of a pod.
const EXCEPTION: (&str, &str) = ("pollux", "pollux-agent");

/// For each module, those that it depends on.
pub(super) type Edges = BTreeMap<String, BTreeSet<String>>;

/// The relevant part of the output of `cargo metadata`.
#[derive(Debug, Deserialize)]
pub(crate) struct Metadata {
    /// The workspace's crates.
    pub(crate) packages: Vec<Package>,
}

/// One crate of the workspace.
#[derive(Debug, Deserialize)]
pub(crate) struct Package {
    pub(crate) name: String,
    pub(crate) manifest_path: PathBuf,
    pub(crate) dependencies: Vec<Dependency>,
}

/// A dependency of a crate.
#[derive(Debug, Deserialize)]
pub(crate) struct Dependency {
    pub(crate) name: String,
    /// The registry, or `None` for a crate of the workspace.
    pub(crate) source: Option<String>,
    /// `None` for a normal dependency, or else `dev` or `build`.
    pub(crate) kind: Option<String>,
}

/// Runs `cargo metadata`, and leaves out the dependencies that only turn features on.
pub(crate) fn metadata(root: &Path) -> Result<Metadata> {
    let mut command = crate::ci::cargo_command(root);
    let output = command.args(["metadata", "--format-version", "1", "--no-deps"]).output()?;
    ensure!(output.status.success(), "cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr));
    let mut metadata: Metadata =
        serde_json::from_slice(&output.stdout).context("cannot parse the output of cargo metadata")?;
    metadata.packages.retain(|package| package.name != WORKSPACE_HACK);
    for package in &mut metadata.packages {
        let is_for_features =
            |dependency: &Dependency| dependency.name == WORKSPACE_HACK || dependency.name == package.name;
        package.dependencies.retain(|dependency| dependency.kind.is_none() || !is_for_features(dependency));
    }
    Ok(metadata)
}

/// Returns the index in [`LAYERS`] of the directory that contains the crate.
fn layer(package: &Package) -> Option<usize> {
    let directory = package.manifest_path.parent()?.parent()?;
    LAYERS.iter().position(|layer| directory.ends_with(Path::new("crates").join(layer)))
}

/// Finds crates that are in no layer, and dependencies on a higher layer.
pub(crate) fn check_layers(metadata: &Metadata) -> Problems {
    let mut problems = Problems::new();
    for package in metadata.packages.iter().filter(|package| !EXEMPT.contains(&short_name(&package.name))) {
        let Some(own_layer) = layer(package) else {
            problems.push(format!("{}: move the crate to one of the layers {LAYERS:?}", package.name));
            continue;
        };
        for dependency in package.dependencies.iter().filter(|dependency| dependency.kind.as_deref() != Some("dev")) {
            let other = metadata.packages.iter().find(|other| other.name == dependency.name);
            if let Some(other_layer) = other.and_then(layer)
                && other_layer > own_layer
                && (package.name.as_str(), dependency.name.as_str()) != EXCEPTION
            {
                problems.push(format!(
                    "{}: a crate in `{}` must not depend on {}, which is in the higher layer `{}`",
                    package.name, LAYERS[own_layer], dependency.name, LAYERS[other_layer]
                ));
            }
        }
    }
    problems
}

/// Returns the names along a shortest cycle through one of the nodes. The first and the last are equal.
pub(super) fn find_cycle(edges: &Edges) -> Option<Vec<&str>> {
    for start in edges.keys() {
        let mut paths = VecDeque::from([vec![start.as_str()]]);
        let mut visited = BTreeSet::new();
        while let Some(path) = paths.pop_front() {
            for next in edges.get(path[path.len() - 1]).into_iter().flatten() {
                let longer = [&path[..], &[next.as_str()]].concat();
                if next == start {
                    return Some(longer);
                }
                if visited.insert(next) {
                    paths.push_back(longer);
                }
            }
        }
    }
    None
}

/// Returns a crate's name without the prefix `pollux-`.
pub(crate) fn short_name(name: &str) -> &str {
    name.strip_prefix("pollux-").unwrap_or(if name == "pollux" { "cli" } else { name })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn metadata(from: &str, to: &str, kind: Option<&str>) -> Metadata {
        let dependency = Dependency { name: to.into(), source: None, kind: kind.map(Into::into) };
        Metadata {
            packages: vec![Package {
                name: from.into(),
                manifest_path: PathBuf::new(),
                dependencies: vec![dependency],
            }],
        }
    }

    #[test]
    fn dependency_on_a_higher_layer_is_found() {
        let count = |from_layer: &str, to_layer: &str, kind| {
            let mut all = metadata("a", "b", kind);
            all.packages.extend(metadata("b", "serde", None).packages);
            all.packages[0].manifest_path = format!("/x/crates/{from_layer}/a/Cargo.toml").into();
            all.packages[1].manifest_path = format!("/x/crates/{to_layer}/b/Cargo.toml").into();
            check_layers(&all).len()
        };
        assert_eq!(count("host", "base", None), 0);
        assert_eq!(count("host", "host", None), 0);
        assert_eq!(count("base", "host", None), 1);
        assert_eq!(count("base", "host", Some("dev")), 0);
        assert_eq!(count("misc", "core", None), 1);
    }

    #[test]
    fn cycle_is_found() {
        let edges = |pairs: &[(&str, &str)]| {
            Edges::from_iter(pairs.iter().map(|&(from, to)| (from.to_owned(), BTreeSet::from([to.to_owned()]))))
        };
        assert_eq!(find_cycle(&edges(&[("a", "b"), ("b", "c"), ("c", "b")])), Some(vec!["b", "c", "b"]));
        assert_eq!(find_cycle(&edges(&[("a", "b"), ("b", "c")])), None);
    }
}
