//! Rule: a crate's `tests/all.rs` or `tests/end_to_end.rs` declares every file in its directory as a module, unless the
//! manifest names that file as a target. The tests of an undeclared file would never run.

use super::{Problems, tree::Tree};

/// Finds test files that are not declared.
pub(crate) fn check(tree: &Tree) -> Problems {
    let mut problems = Problems::new();
    for (root, text) in tree.texts() {
        let Some((package, "all.rs" | "end_to_end.rs")) = root.split_once("/tests/") else { continue };
        let directory = &format!("{package}/tests/");
        let manifest = tree.texts().find(|(path, _)| *path == format!("{package}/Cargo.toml"));
        for (path, _) in tree.texts() {
            let Some(name) = path.strip_prefix(directory).and_then(|rest| rest.strip_suffix(".rs")) else {
                continue;
            };
            let module = name.trim_end_matches("/mod").trim_end_matches("/main");
            let is_target = manifest.is_some_and(|(_, text)| text.contains(&format!("[[test]]\nname = \"{module}\"")));
            if module.contains('/') || path == root || is_target || text.contains(&format!("\nmod {module};")) {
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
