//! Rule: the dependencies between the workspace's crates are exactly the edges that
//! `docs/internals/layout.md` lists.
//!
//! Dev-dependencies are not restricted.

use super::Problems;
use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

/// The page that lists the edges.
const PAGE: &str = "docs/internals/layout.md";
/// Crates that are not part of the product, and may depend on any crate.
const EXEMPT: [&str; 2] = ["tests", "xtask"];

/// For each crate, the crates that it depends on.
type Edges = BTreeMap<String, BTreeSet<String>>;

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

/// Runs `cargo metadata`.
pub(crate) fn metadata(root: &Path) -> Result<Metadata> {
    let mut command = crate::ci::cargo_command(root);
    let output = command.args(["metadata", "--format-version", "1", "--no-deps"]).output()?;
    ensure!(output.status.success(), "cargo metadata failed: {}", String::from_utf8_lossy(&output.stderr));
    serde_json::from_slice(&output.stdout).context("cannot parse the output of cargo metadata")
}

/// Finds undocumented edges, stale edges and cycles.
pub(crate) fn check(metadata: &Metadata, page: &str) -> Result<Problems> {
    let documented = parse_edges(page)?;
    let mut problems = Problems::new();
    if let Some(name) = find_cycle(&documented) {
        problems.push(format!("{PAGE}: the graph has a cycle through {name}"));
    }
    let mut missing = documented.clone();
    for package in metadata.packages.iter().filter(|p| !EXEMPT.contains(&short_name(&p.name))) {
        let from = short_name(&package.name);
        let Some(allowed) = documented.get(from) else {
            problems.push(format!("{PAGE}: the crate {from} is not in the graph; add it"));
            continue;
        };
        let is_internal = |d: &&Dependency| d.source.is_none() && d.kind.as_deref() != Some("dev");
        let actual: BTreeSet<_> =
            package.dependencies.iter().filter(is_internal).map(|d| short_name(&d.name).to_owned()).collect();
        for to in actual.difference(allowed) {
            problems.push(format!("crates: {from} must not depend on {to}: {PAGE} has no such edge"));
        }
        for to in allowed.difference(&actual) {
            problems.push(format!("{PAGE}: {from} -> {to} is listed, but the manifest has no such dependency"));
        }
        missing.remove(from);
    }
    problems.extend(missing.keys().map(|name| format!("{PAGE}: there is no crate {name}")));
    Ok(problems)
}

/// Reads the block of the page that is fenced as `edges`.
fn parse_edges(page: &str) -> Result<Edges> {
    let block = page.split_once("```edges\n").and_then(|(_, rest)| rest.split_once("```"));
    let (block, _) = block.with_context(|| format!("{PAGE} has no block fenced as `edges`"))?;
    let line = |line: &str| {
        let (from, to) = line.split_once("->").with_context(|| format!("{PAGE}: no arrow in {line:?}"))?;
        Ok((from.trim().to_owned(), to.split_whitespace().map(str::to_owned).collect()))
    };
    block.lines().map(line).collect()
}

/// Returns a crate that is part of a cycle.
fn find_cycle(edges: &Edges) -> Option<&str> {
    edges.keys().map(String::as_str).find(|name| {
        let (mut stack, mut visited) = (vec![*name], BTreeSet::new());
        while let Some(current) = stack.pop() {
            for next in edges.get(current).into_iter().flatten() {
                if next == name {
                    return true;
                }
                if visited.insert(next.as_str()) {
                    stack.push(next);
                }
            }
        }
        false
    })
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
        Metadata { packages: vec![Package { name: from.into(), dependencies: vec![dependency] }] }
    }

    const PAGE: &str = "text\n```edges\nreplica -> machine\nmachine ->\n```\nmore";

    fn problems(from: &str, to: &str, kind: Option<&str>) -> String {
        check(&metadata(from, to, kind), PAGE).expect("run the check").join("\n")
    }

    #[test]
    fn undocumented_edge_is_found() {
        assert!(!problems("pollux-replica", "pollux-machine", None).contains("must not"));
        assert!(problems("pollux-machine", "pollux-replica", None).contains("must not depend on replica"));
        assert!(!problems("pollux-machine", "pollux-replica", Some("dev")).contains("must not"));
        assert!(!problems("pollux-tests", "pollux-host", None).contains("host"));
        assert!(problems("pollux-novelty", "pollux-machine", None).contains("novelty is not in the graph"));
    }

    #[test]
    fn stale_edge_or_crate_is_found() {
        assert!(problems("pollux-replica", "pollux-machine", Some("dev")).contains("replica -> machine is listed"));
        assert!(problems("pollux-replica", "pollux-machine", None).contains("there is no crate machine"));
    }

    #[test]
    fn cycle_is_found() {
        let page = "```edges\na -> b\nb -> c\nc -> b\n```";
        assert_eq!(find_cycle(&parse_edges(page).expect("parse the edges")), Some("b"));
        assert_eq!(find_cycle(&parse_edges(PAGE).expect("parse the edges")), None);
    }

    #[test]
    fn page_without_a_graph_is_an_error() {
        assert!(parse_edges("no graph").is_err());
        assert!(parse_edges("```edges\nnonsense\n```").is_err());
    }
}
