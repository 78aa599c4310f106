//! Rule: `docs/internals/dependencies.md` has exactly one row per external dependency, and every dependency in a
//! manifest is used by the crate's sources.

use super::graph::{Metadata, short_name};
use super::{Problems, Source};
use anyhow::{Context, Result};
use std::collections::BTreeSet;

const PAGE: &str = "docs/internals/dependencies.md";
/// Has no items. A dependency on it only makes Cargo compile it first.
const BUILD_GUARD: &str = "pollux_linux_only";

/// Finds missing and stale rows, and unused dependencies.
pub(crate) fn check(metadata: &Metadata, sources: &[Source], manifest: &str, page: &str) -> Result<Problems> {
    let manifest: toml::Table = toml::from_str(manifest).context("Cargo.toml")?;
    let workspace = manifest.get("workspace").and_then(|w| w.get("dependencies")).and_then(|d| d.as_table());
    let is_external = |(_, value): &(&String, &toml::Value)| value.get("path").is_none();
    let declared: BTreeSet<&str> =
        workspace.into_iter().flatten().filter(is_external).map(|(name, _)| name.as_str()).collect();
    let dependencies = metadata.packages.iter().flat_map(|package| &package.dependencies);
    let external = dependencies.filter(|dependency| dependency.source.is_some());
    let used: BTreeSet<&str> = external.map(|dependency| dependency.name.as_str()).collect();
    let documented: BTreeSet<&str> = page.lines().filter_map(parse_row).collect();
    let mut problems = unused_dependencies(metadata, sources);
    for name in used.union(&declared) {
        if !documented.contains(name) {
            problems.push(format!(
                "{PAGE}: {name} has no row; give its purpose, the reason for the choice, its \
                 licence and its maintenance status"
            ));
        }
    }
    for name in documented.difference(&used) {
        problems.push(format!("{PAGE}: {name} is no longer a dependency; remove its row"));
    }
    for name in declared.difference(&used) {
        problems.push(format!("Cargo.toml: no crate uses the workspace dependency {name}; remove it"));
    }
    Ok(problems)
}

/// Finds dependencies that no source file of their crate mentions.
fn unused_dependencies(metadata: &Metadata, sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for package in &metadata.packages {
        let crate_name = short_name(&package.name);
        let is_in_crate = |source: &&Source| {
            // A crate is at `NAME`, `crates/NAME` or `crates/GROUP/NAME`.
            let parts: Vec<&str> = source.path.split('/').collect();
            match parts[..] {
                ["crates", "cli", ..] => crate_name == "cli",
                ["crates", _, name, ..] | [name, ..] => name == crate_name,
                [] => false,
            }
        };
        let texts: Vec<&str> = sources.iter().filter(is_in_crate).map(|source| source.text.as_str()).collect();
        for dependency in &package.dependencies {
            let name = dependency.name.replace('-', "_");
            if name != BUILD_GUARD && !texts.iter().any(|text| has_word(text, &name)) {
                let dependency_name = &dependency.name;
                problems.push(format!("{crate_name} depends on {dependency_name}, but does not use it; remove it"));
            }
        }
    }
    problems
}

fn has_word(text: &str, word: &str) -> bool {
    let is_identifier_char = |c: Option<char>| c.is_some_and(|c| c == '_' || c.is_alphanumeric());
    text.match_indices(word).any(|(index, _)| {
        !is_identifier_char(text[..index].chars().next_back())
            && !is_identifier_char(text[index + word.len()..].chars().next())
    })
}

/// Returns the name of the dependency in a table row.
fn parse_row(line: &str) -> Option<&str> {
    Some(line.strip_prefix("| `")?.split_once('`')?.0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tidy::graph::{Dependency, Package};

    fn metadata(names: &[(&str, Option<&str>)]) -> Metadata {
        let dependency = |(name, kind): &(&str, Option<&str>)| Dependency {
            name: (*name).into(),
            source: Some("registry".into()),
            kind: kind.map(Into::into),
        };
        let dependencies = names.iter().map(dependency).collect();
        Metadata {
            packages: vec![Package { name: "pollux-codec".into(), manifest_path: Default::default(), dependencies }],
        }
    }

    fn source(text: &str) -> Source {
        Source::parse("crates/core/codec/src/lib.rs", text).expect("parse the test source")
    }

    #[test]
    fn missing_and_stale_rows_are_found() {
        let metadata = metadata(&[("crc", None), ("stray", None)]);
        let manifest = "[workspace.dependencies]\ncrc = '3'\nidle = '1'\npollux-types = { path = 'v' }";
        let page = "| `crc` | checksums |\n| `gone` | nothing |\n";
        let found = check(&metadata, &[source("use crc::Crc;\nuse stray::A;")], manifest, page).expect("run the check");
        let count_mentions = |name: &str| found.iter().filter(|problem| problem.contains(name)).count();
        // `stray` has no row, `idle` has no row and no user, and `gone` has a row but no user.
        assert_eq!(
            (count_mentions("stray"), count_mentions("idle"), count_mentions("gone"), count_mentions("crc")),
            (1, 2, 1, 0),
            "{found:?}"
        );
    }

    #[test]
    fn unused_dependency_is_found() {
        let metadata = metadata(&[("signal-hook", None), ("proptest", Some("dev"))]);
        let page = "| `signal-hook` | x |\n| `proptest` | x |\n";
        let found = |text: &str| check(&metadata, &[source(text)], "", page).expect("run the check");
        assert_eq!(found("fn f() { signal_hook::flag(); proptest::run(); }"), [""; 0]);
        assert_eq!(found("fn f() { signal_hooks(); proptest::run(); }").len(), 1);
    }
}
