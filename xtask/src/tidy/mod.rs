//! `cargo xtask tidy`: the project rules that the compiler and clippy do not check.
//!
//! Each rule is a module with a function from the source tree to a list of problems. All rules run, so one
//! run shows every problem.

mod closures;
mod conditions;
mod deps;
mod doctests;
mod formats;
mod graph;
mod headers;
mod hints;
mod ignored;
mod invariants;
mod layers;
mod limits;
mod lines;
mod markers;
mod module_cycles;
mod paths;
mod purity;
mod schemas;
mod source;
mod speed_chart;
mod statements;
mod tables;
mod test_modules;
mod test_references;
mod tree;
mod unsafe_code;
mod vocabulary;
mod wire;

pub(crate) use formats::release as release_formats;
pub(crate) use purity::PURE;

use anyhow::{Context, Result, bail};
use source::Source;
use std::path::Path;
use tree::Tree;

/// A rule's findings, each of the form `path:line: what to do`.
type Problems = Vec<String>;

/// Rewrites the generated tables of the documentation.
pub(crate) fn write_tables(root: &Path) -> Result<()> {
    let tree = Tree::read(root)?;
    for (path, text) in tables::generate(&tree, &Source::parse_all(&tree, &mut Problems::new()))? {
        std::fs::write(root.join(&path), text).with_context(|| format!("cannot write {path}"))?;
    }
    Ok(())
}

/// Runs every rule. Fails if any rule has found a problem.
pub(crate) fn run(root: &Path) -> Result<()> {
    let tree = Tree::read(root)?;
    let metadata = graph::metadata(root)?;
    let mut problems = Problems::new();
    let sources = Source::parse_all(&tree, &mut problems);
    problems.extend(headers::check(&sources));
    problems.extend(ignored::check(&sources));
    problems.extend(test_modules::check(&tree));
    problems.extend(statements::check(&sources));
    problems.extend(closures::check(&sources));
    problems.extend(conditions::check(&sources));
    problems.extend(doctests::check(&sources));
    problems.extend(hints::check(&tree));
    problems.extend(unsafe_code::check(&sources));
    problems.extend(purity::check(&sources));
    problems.extend(graph::check_layers(&metadata));
    problems.extend(module_cycles::check(&sources));
    problems.extend(layers::check(&tree));
    problems.extend(markers::check(&tree));
    problems.extend(vocabulary::check(&tree)?);
    problems.extend(paths::check(&tree));
    let pages = || tree.texts().filter(|(path, _)| path.ends_with(".md"));
    // The long names on these pages are constants, fields and syscalls, not tests.
    let prose_pages = || pages().filter(|(path, _)| ![limits::PAGE, "docs/reference/syscalls.md"].contains(path));
    problems.extend(test_references::check(&sources, prose_pages()));
    problems.extend(invariants::check(tree.text(invariants::PAGE).context("cannot read the invariants")?));
    problems.extend(lines::check(pages()));
    problems.extend(tables::check(&tree, &sources));
    problems.extend(formats::check(root, &tree, &sources)?);
    problems.extend(wire::check(&sources, tree.text("docs/internals/wire.md").unwrap_or_default()));
    let manifest = tree.text("Cargo.toml");
    let table = tree.text("docs/internals/dependencies.md");
    problems.extend(deps::check(&metadata, &sources, manifest.unwrap_or_default(), table.unwrap_or_default())?);
    if problems.is_empty() {
        println!("tidy: {} files, {} of them Rust: all good", tree.len(), sources.len());
        return Ok(());
    }
    for problem in &problems {
        eprintln!("tidy: {problem}");
    }
    bail!("tidy: {} problems", problems.len())
}
