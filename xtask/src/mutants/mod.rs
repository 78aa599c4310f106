//! `cargo xtask mutants`: mutation testing of the protocol. Each mutant removes one rule, and each of its
//! checkers must detect that.
//!
//! The mutants are applied to a copy of the workspace in the target directory, so the shipped code needs no
//! switches for them. A mutant must compile, and the checker must then exit with its status for a violation.
//! Without a mutant, the checker must pass.
//!
//! `table`, `backups`, `start`, `disks`, `takeover`, `pipeline`, `strategies`, `remus` and `cluster` list the mutants. The checkers are
//! mostly in `crates/dev/sim`.

mod backups;
mod cluster;
mod disks;
mod pipeline;
mod remus;
mod start;
mod strategies;
mod table;
mod takeover;

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;
use table::{CHECKERS, Checker, MODEL_ONLY, MUTANTS, Mutant};

/// The files and directories that the copy needs to build.
const COPIED_PATHS: [&str; 7] = ["Cargo.toml", "Cargo.lock", ".cargo", "crates", "guests", "tests", "xtask"];

/// Runs the named mutants against the named checkers. The default for both is all.
pub(crate) fn run(root: &Path, names: &[&str]) -> Result<()> {
    for name in names {
        let is_known = |(mutants, checkers): &Group| {
            mutants.iter().any(|m| m.name == *name) || checkers.iter().any(|checker| checker.name == *name)
        };
        ensure!(GROUPS.iter().any(is_known), "cannot find a mutant or a checker named {name}");
    }
    let workspace = WorkspaceCopy::create(root)?;
    let mut progress = Progress::default();
    println!("| mutant | removed rule | checker | detected | s |\n|---|---|---|---|---|");
    for group in GROUPS.iter().filter(|group| names.is_empty() || is_named(group, names)) {
        run_group(&workspace, group, names, &mut progress)?;
    }
    ensure!(progress.missed.is_empty(), "mutants: not detected: {}", progress.missed.join(", "));
    println!("mutants: all {} checks have detected their mutant", progress.checks);
    Ok(())
}

#[derive(Default)]
struct Progress {
    /// The checkers that have passed on the unchanged code.
    verified_checkers: BTreeSet<&'static str>,
    checks: usize,
    missed: Vec<String>,
}

/// Mutants, and the checkers that must each detect all of them.
type Group = (&'static [Mutant], &'static [Checker]);

const GROUPS: [Group; 15] = [
    (&MUTANTS, &CHECKERS),
    (&MODEL_ONLY, &[CHECKERS[0]]),
    (&backups::MUTANTS, &[CHECKERS[0]]),
    (&backups::TESTED_MUTANTS, &[backups::TESTS]),
    (&start::MUTANTS, &start::CHECKERS),
    (&disks::MUTANTS, &disks::CHECKERS),
    (&takeover::MUTANTS, &[table::SIM]),
    (&takeover::TESTED_MUTANTS, &strategies::CHECKERS),
    (&pipeline::MUTANTS, &[table::SIM]),
    (&strategies::MUTANTS, &strategies::CHECKERS),
    (&remus::MUTANTS, &[remus::MODEL, remus::SIM]),
    (&remus::JOIN_MUTANTS, &[remus::MODEL, remus::JOIN_SIM]),
    (&remus::MODEL_ONLY, &[remus::MODEL]),
    (&remus::SIM_ONLY, &[remus::SIM]),
    (&cluster::MUTANTS, &[cluster::CHECKER]),
];

#[cfg(test)]
pub(crate) fn checker_names() -> BTreeSet<&'static str> {
    GROUPS.iter().flat_map(|(_, checkers)| checkers.iter().map(|checker| checker.name)).collect()
}

fn is_named((mutants, checkers): &Group, names: &[&str]) -> bool {
    mutants.iter().any(|m| names.contains(&m.name)) || checkers.iter().any(|checker| names.contains(&checker.name))
}

fn run_group(
    workspace: &WorkspaceCopy,
    (mutants, checkers): &Group,
    names: &[&str],
    progress: &mut Progress,
) -> Result<()> {
    let checkers = select(checkers, names, |checker| checker.name);
    let mutants = select(mutants, names, |mutant| mutant.name);
    for checker in &checkers {
        if progress.verified_checkers.contains(checker.name) {
            continue;
        }
        let (status, output) = workspace.run_checker(checker)?;
        ensure!(status == Some(0), "{} fails on the unchanged code ({status:?}):\n{output}", checker.name);
        progress.verified_checkers.insert(checker.name);
    }
    for mutant in &mutants {
        let path = workspace.tree.join(mutant.file);
        let original = fs::read_to_string(&path)?;
        fs::write(&path, mutate(&original, mutant)?)?;
        for checker in &checkers {
            let start = Instant::now();
            let (status, output) = workspace.run_checker(checker).with_context(|| format!("mutant {}", mutant.name))?;
            let detection = match status {
                Some(code) if code == checker.violation_status => {
                    output.lines().find_map(|line| line.strip_prefix("broken ")).unwrap_or("yes").to_owned()
                }
                Some(0) => {
                    progress.missed.push(format!("{} by {}", mutant.name, checker.name));
                    "**no**".to_owned()
                }
                other => bail!("{} failed on mutant {} ({other:?}):\n{output}", checker.name, mutant.name),
            };
            progress.checks += 1;
            let name = mutant.name;
            let rule = mutant.rule;
            let seconds = start.elapsed().as_secs();
            println!("| `{name}` | {rule} | {} | {detection} | {seconds} |", checker.name);
        }
        fs::write(&path, original)?;
    }
    Ok(())
}

/// Returns the named items, or all if none of them is named.
fn select<T: Copy>(all: &[T], names: &[&str], name: fn(&T) -> &'static str) -> Vec<T> {
    let named: Vec<T> = all.iter().filter(|item| names.contains(&name(item))).copied().collect();
    if named.is_empty() { all.to_vec() } else { named }
}

/// Applies a mutant to the text of its file.
fn mutate(text: &str, mutant: &Mutant) -> Result<String> {
    let matches = text.matches(mutant.old).count();
    ensure!(matches == 1, "mutant {}: its text occurs {matches} times in {}, not once", mutant.name, mutant.file);
    Ok(text.replace(mutant.old, mutant.new))
}

/// A copy of the workspace, and its build directory.
struct WorkspaceCopy {
    tree: PathBuf,
    target: PathBuf,
}

impl WorkspaceCopy {
    fn create(root: &Path) -> Result<Self> {
        let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root.join("target"), PathBuf::from);
        let target = root.join(target).join("mutants");
        let tree = target.join("tree");
        if tree.exists() {
            fs::remove_dir_all(&tree)?;
        }
        fs::create_dir_all(&tree)?;
        for name in COPIED_PATHS {
            copy(&root.join(name), &tree.join(name)).with_context(|| format!("mutants: cannot copy {name}"))?;
        }
        Ok(Self { tree, target: target.join("build") })
    }

    /// Builds and runs a checker. Returns its exit status and its output.
    fn run_checker(&self, checker: &Checker) -> Result<(Option<i32>, String)> {
        let built = self.cargo(checker.build)?;
        ensure!(built.0 == Some(0), "cannot build {}:\n{}", checker.name, built.1);
        self.cargo(checker.run)
    }

    fn cargo(&self, arguments: &[&str]) -> Result<(Option<i32>, String)> {
        let mut command: Command = crate::ci::cargo_command(&self.tree);
        command.args(arguments).env("CARGO_TARGET_DIR", &self.target);
        // A mutant changes one function, so most of the compiler's work can be reused.
        command.env("CARGO_INCREMENTAL", "1").env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "256");
        let output = command.output()?;
        let text = [output.stdout, output.stderr].concat();
        Ok((output.status.code(), String::from_utf8_lossy(&text).into_owned()))
    }
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    if !from.is_dir() {
        fs::copy(from, to)?;
        return Ok(());
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        copy(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mutant_matches_exactly_once() {
        let root = crate::root().expect("find the workspace root");
        for mutant in GROUPS.iter().flat_map(|(mutants, _)| mutants.iter()) {
            let text = fs::read_to_string(root.join(mutant.file)).expect(mutant.file);
            let mutated = mutate(&text, mutant).expect("the mutant's text occurs exactly once");
            assert_ne!(mutated, text, "{} must change the file", mutant.name);
            syn::parse_file(&mutated).unwrap_or_else(|error| panic!("{} is not valid Rust: {error}", mutant.name));
        }
    }

    #[test]
    fn mutant_and_checker_names_are_unique() {
        let mut names = checker_names();
        let mut mutants = GROUPS.iter().flat_map(|(mutants, _)| mutants.iter().map(|mutant| mutant.name));
        assert!(mutants.all(|name| names.insert(name)));
    }
}
