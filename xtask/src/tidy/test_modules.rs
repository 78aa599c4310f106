//! Rule: a crate's `tests/all.rs` declares every file in its directory as a module. The tests of an
//! undeclared file would never run.

use super::{Problems, tree::Tree};

/// Finds test files that are not declared.
pub(crate) fn check(tree: &Tree) -> Problems {
    let mut problems = Problems::new();
    for (root, text) in tree.texts().filter(|(path, _)| path.ends_with("/tests/all.rs")) {
        let directory = root.trim_end_matches("all.rs");
        for (path, _) in tree.texts() {
            let Some(name) = path.strip_prefix(directory).and_then(|rest| rest.strip_suffix(".rs")) else {
                continue;
            };
            let module = name.trim_end_matches("/mod").trim_end_matches("/main");
            if module.contains('/') || module == "all" || text.contains(&format!("\nmod {module};")) {
                continue;
            }
            problems.push(format!("{path}:1: its tests never run; add `mod {module};` to {root}"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undeclared_test_file_is_found() {
        let tree = |all| {
            let siblings = ["c/tests/one.rs", "c/tests/two/main.rs", "c/tests/two/part.rs", "d/tests/alone.rs"];
            let mut files = vec![("c/tests/all.rs", all)];
            files.extend(siblings.map(|path| (path, "")));
            Tree::of(&files)
        };
        assert!(check(&tree("//! Head.\n\nmod one;\nmod two;\n")).is_empty());
        assert_eq!(check(&tree("//! Head.\n\nmod two;\n")).len(), 1);
        assert_eq!(check(&tree("//! Head.\n")).len(), 2);
    }
}
