//! Rule: CI runs a test for each invariant. The rules `paths` and `test_references` check that its file and its test
//! exist.

use super::Problems;

/// The tables of all invariants.
pub(super) const PAGE: &str = "docs/internals/invariants.md";

/// Finds the rows of `page` that name no test, or one that only the soak runs.
pub(super) fn check(page: &str) -> Problems {
    let mut problems = Problems::new();
    for (number, line) in (1..).zip(page.lines()) {
        if !line.starts_with("| ") || line.starts_with("| Invariant |") {
            continue;
        }
        let test = line.rsplit('|').nth(1).unwrap_or_default();
        if !test.contains('`') || test.contains("`soak_") {
            problems.push(format!("{PAGE}:{number}: name a test that CI runs"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_without_a_test_in_ci_is_reported() {
        let page = "| Invariant | File | Test |\n|---|---|---|\n\
                    | A | `a.rs` | `holds` |\n| B | `b.rs` | `soak_holds` |\n| C | `c.rs` | none |\n";
        assert_eq!(check(page), [4, 5].map(|line| format!("{PAGE}:{line}: name a test that CI runs")));
    }
}
