//! Rule: a path such as `crates/…` or `docs/…` in a document, comment or message exists.

use super::Problems;
use super::tree::Tree;

/// These pages leave out `crates/`.
const PAGES_RELATIVE_TO_CRATES: [&str; 2] = ["ARCHITECTURE.md", super::invariants::PAGE];

/// Paths that name no file or directory. Paths with a wildcard or a brace list are checked up to that point.
pub(crate) fn check(tree: &Tree) -> Problems {
    let is_path_char = |c: char| c.is_ascii_alphanumeric() || "/_-.".contains(c);
    let mut problems = Problems::new();
    // The tests of these rules use invented paths.
    for (file, text) in tree.texts().filter(|(file, _)| !file.starts_with("xtask/src/tidy/")) {
        for (number, line) in (1..).zip(text.lines()) {
            for path in line.split(|c| !is_path_char(c)).map(|word| word.trim_end_matches('.')) {
                let in_crates = format!("crates/{path}");
                let path = match path.split_once('/') {
                    Some(("crates" | "docs", _)) => path,
                    Some(_) if PAGES_RELATIVE_TO_CRATES.contains(&file) && path.ends_with(".rs") => &in_crates,
                    _ => continue,
                };
                if !tree.has_prefix(path) {
                    problems.push(format!("{file}:{number}: {path} does not exist"));
                }
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_paths_are_reported() {
        let page = "See `crates/a/{b,c}.rs`, crates/a/b.rs and docs/gone.md.";
        let tree = Tree::of(&[("crates/a/b.rs", ""), ("README.md", page)]);
        assert_eq!(check(&tree), ["README.md:1: docs/gone.md does not exist"]);
    }
}
