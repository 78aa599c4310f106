//! Rule: a released format does not change. See `docs/reference/stability.md`.
//!
//! [`RELEASED`] has a hash of each golden file of a release. Tests compare the code with the golden files of each format's
//! current version, so a change of the code needs a new version. The golden files of an extensible format are its
//! [`schemas`] in each release. None of these files exists before the first tag.

use super::schemas::{self, SCHEMAS};
use super::{Problems, Source, Tree};
use anyhow::{Context, Result};
use std::collections::BTreeSet;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

/// Each line is a hash in hexadecimal, a space and a path.
const RELEASED: &str = "tests/released-formats.txt";
const SCHEMA_DIRECTORY: &str = "tests/golden/schemas";
/// The golden files of features in preview: the observers and RISC-V VMs.
const PREVIEW_DIRECTORIES: [&str; 2] = ["crates/core/view/", "crates/vm/riscv/"];

fn is_stable_golden_file(path: &str) -> bool {
    path.contains("tests/golden/") && !PREVIEW_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
}

fn line_for(root: &Path, path: &str) -> Option<String> {
    Some(format!("{:016x} {path}", xxh3_64(&std::fs::read(root.join(path)).ok()?)))
}

fn check_hashes(root: &Path, released: &str) -> Problems {
    let mut problems = Problems::new();
    for line in released.lines() {
        let path = line.split_once(' ').map_or(line, |(_, path)| path);
        if line_for(root, path).as_deref() != Some(line) {
            problems.push(format!("{path}: this file is released; restore it, and give its format a new version"));
        }
    }
    problems
}

pub(super) fn check(root: &Path, tree: &Tree, sources: &[Source]) -> Result<Problems> {
    let mut problems = check_hashes(root, tree.text(RELEASED).unwrap_or_default());
    for schema in &SCHEMAS {
        let directory = format!("{SCHEMA_DIRECTORY}/{}/v{}/", schema.name, schema.version(tree)?);
        let current = schema.lines(tree, sources)?;
        for (path, text) in tree.texts().filter(|(path, _)| path.starts_with(&directory)) {
            for cause in schemas::incompatibilities(&text.lines().map(String::from).collect(), &current) {
                problems.push(format!("{path}: {cause}; undo that, or give the format a new version"));
            }
        }
    }
    Ok(problems)
}

/// Records the schemas of this version of Pollux, and adds the stable golden files to [`RELEASED`].
pub(crate) fn release(root: &Path) -> Result<()> {
    let tree = Tree::read(root)?;
    let sources = Source::parse_all(&tree, &mut Problems::new());
    for schema in &SCHEMAS {
        let directory = root.join(format!("{SCHEMA_DIRECTORY}/{}/v{}", schema.name, schema.version(&tree)?));
        let path = directory.join(concat!(env!("CARGO_PKG_VERSION"), ".txt"));
        if !path.exists() {
            let text: String = schema.lines(&tree, &sources)?.into_iter().map(|line| line + "\n").collect();
            std::fs::create_dir_all(&directory)?;
            std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))?;
        }
    }
    let mut released = tree.text(RELEASED).unwrap_or_default().to_owned();
    let listed = BTreeSet::from_iter(released.lines().filter_map(|line| Some(line.split_once(' ')?.1.to_owned())));
    for path in Tree::read(root)?.paths().filter(|path| is_stable_golden_file(path) && !listed.contains(*path)) {
        released += &line_for(root, path).with_context(|| format!("cannot read {path}"))?;
        released.push('\n');
    }
    std::fs::write(root.join(RELEASED), released).with_context(|| format!("cannot write {RELEASED}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_file_may_neither_change_nor_disappear() {
        let root = tempfile::tempdir().expect("create a temporary directory");
        let file = root.path().join("golden");
        std::fs::write(&file, "1").expect("write the file");
        let released = line_for(root.path(), "golden").expect("hash the file");
        assert!(check_hashes(root.path(), &released).is_empty());
        std::fs::write(&file, "2").expect("write the file");
        assert_eq!(check_hashes(root.path(), &released).len(), 1);
        std::fs::remove_file(&file).expect("remove the file");
        assert_eq!(check_hashes(root.path(), &released).len(), 1);
    }
}
