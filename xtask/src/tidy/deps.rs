//! Rule: every dependency has its line in `docs/dependencies.md`, with the crates that use it, and every line its
//! dependency; and what a manifest names, the crate's sources name.

use super::graph::{Metadata, short};
use super::{Problems, Source};
use anyhow::{Context, Result};
use std::collections::{BTreeMap, BTreeSet};

const PAGE: &str = "docs/dependencies.md";

/// Dependencies without a line or with a wrong one, lines without a dependency, dependencies that nobody uses.
pub(crate) fn check(metadata: &Metadata, sources: &[Source], manifest: &str, page: &str) -> Result<Problems> {
    let manifest: toml::Table = toml::from_str(manifest).context("Cargo.toml")?;
    let workspace = manifest.get("workspace").and_then(|w| w.get("dependencies")).and_then(|d| d.as_table());
    let foreign = |(_, value): &(&String, &toml::Value)| value.get("path").is_none();
    let declared: BTreeSet<&str> =
        workspace.into_iter().flatten().filter(foreign).map(|(name, _)| name.as_str()).collect();
    let used = users(metadata);
    let described: BTreeMap<&str, &str> = page.lines().filter_map(described).collect();
    let mut problems = unnamed(metadata, sources);
    for name in used.keys().chain(&declared).collect::<BTreeSet<_>>() {
        if !described.contains_key(name) {
            problems.push(format!(
                "{PAGE}: {name} has no line; say what it is for, why this one, licence, upkeep"
            ));
        }
    }
    for (name, said) in &described {
        match used.get(name) {
            None => problems.push(format!("{PAGE}: {name} is no longer a dependency; remove its line")),
            Some(crates) if crates != said => {
                problems.push(format!("{PAGE}: {name} is used in {crates:?}, the line says {said:?}"));
            }
            Some(_) => {}
        }
    }
    for name in declared.iter().filter(|name| !used.contains_key(*name)) {
        problems.push(format!("Cargo.toml: nobody uses the workspace dependency {name}; remove it"));
    }
    Ok(problems)
}

/// The crates that use each foreign dependency, as the page writes them.
fn users(metadata: &Metadata) -> BTreeMap<&str, String> {
    let mut used: BTreeMap<&str, BTreeMap<&str, bool>> = BTreeMap::new();
    for package in &metadata.packages {
        for dependency in package.dependencies.iter().filter(|d| d.source.is_some()) {
            let crates = used.entry(&dependency.name).or_default();
            *crates.entry(short(&package.name)).or_default() |= dependency.kind.as_deref() != Some("dev");
        }
    }
    let shown = |(name, beyond_tests): (&str, bool)| format!("{name}{}", if beyond_tests { "" } else { "*" });
    used.into_iter()
        .map(|(name, crates)| (name, crates.into_iter().map(shown).collect::<Vec<_>>().join(" ")))
        .collect()
}

/// What a manifest names and no source of its crate does.
fn unnamed(metadata: &Metadata, sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for package in &metadata.packages {
        let crate_name = short(&package.name);
        let inside = |source: &&Source| {
            // A crate is at `NAME`, `crates/NAME` or `crates/GROUP/NAME`.
            let parts: Vec<&str> = source.path.split('/').collect();
            match parts[..] {
                ["crates", "cli", ..] => crate_name == "cli",
                ["crates", _, name, ..] | [name, ..] => name == crate_name,
                [] => false,
            }
        };
        let texts: Vec<&str> = sources.iter().filter(inside).map(|source| source.text.as_str()).collect();
        for dependency in &package.dependencies {
            let name = dependency.name.replace('-', "_");
            if !texts.iter().any(|text| has_word(text, &name)) {
                let what = &dependency.name;
                problems
                    .push(format!("the manifest of {crate_name} names {what}, no source does; remove it"));
            }
        }
    }
    problems
}

fn has_word(text: &str, word: &str) -> bool {
    let in_name = |c: Option<char>| c.is_some_and(|c| c == '_' || c.is_alphanumeric());
    text.match_indices(word).any(|(at, _)| {
        !in_name(text[..at].chars().next_back()) && !in_name(text[at + word.len()..].chars().next())
    })
}

/// The dependency that a line of the page's table is about, and where it says that this is used.
fn described(line: &str) -> Option<(&str, &str)> {
    let (name, rest) = line.strip_prefix("| `")?.split_once('`')?;
    let (users, _) = rest.trim_start().strip_prefix('|')?.split_once('|')?;
    Some((name, users.trim()))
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
        Metadata { packages: vec![Package { name: "pollux-codec".into(), dependencies }] }
    }

    fn source(text: &str) -> Source {
        Source::parse("crates/core/codec/src/lib.rs", text).expect("Rust")
    }

    #[test]
    fn a_dependency_without_its_line_is_found_and_so_is_a_line_without_its_dependency() {
        let metadata = metadata(&[("crc", None), ("stray", None)]);
        let manifest = "[workspace.dependencies]\ncrc = '3'\nidle = '1'\npollux-types = { path = 'v' }";
        let page = "| `crc` | codec | checksums |\n| `gone` | codec | nothing |\n";
        let found =
            check(&metadata, &[source("use crc::Crc;\nuse stray::A;")], manifest, page).expect("TOML");
        let about = |name: &str| found.iter().filter(|problem| problem.contains(name)).count();
        // No line; no line and not used; a line and not used.
        assert_eq!((about("stray"), about("idle"), about("gone"), about("crc")), (1, 2, 1, 0), "{found:?}");
    }

    #[test]
    fn a_dependency_that_no_source_names_is_found_and_so_is_a_line_with_the_wrong_crates() {
        let metadata = metadata(&[("signal-hook", None), ("proptest", Some("dev"))]);
        let found = |text: &str, users: [&str; 2]| {
            let page = format!("| `signal-hook` | {} | x |\n| `proptest` | {} | x |\n", users[0], users[1]);
            check(&metadata, &[source(text)], "", &page).expect("TOML")
        };
        let text = "fn f() { signal_hook::flag(); proptest::run(); }";
        assert_eq!(found(text, ["codec", "codec*"]), [""; 0]);
        assert_eq!(found(text, ["codec host", "codec"]).len(), 2);
        assert_eq!(found("fn f() { signal_hooks(); proptest::run(); }", ["codec", "codec*"]).len(), 1);
    }
}
