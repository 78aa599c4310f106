//! Rule: every test that a Markdown page names exists, because the documentation cites tests as evidence for its
//! invariants.
//!
//! A lower-case name in backticks with at least three underscores counts as a test name, unless it starts with
//! `pollux_`, like a metric, or with `serde_`, like a crate.

use super::{Problems, Source};
use std::collections::BTreeSet;

/// Finds test names on `pages` that no source file defines.
pub(crate) fn check<'a>(sources: &[Source], pages: impl Iterator<Item = (&'a str, &'a str)>) -> Problems {
    let defined: BTreeSet<&str> = sources.iter().flat_map(|s| function_names(&s.text)).collect();
    let mut problems = Problems::new();
    for (path, text) in pages {
        for (number, line) in text.lines().enumerate() {
            for name in referenced_tests(line).filter(|name| !defined.contains(name)) {
                problems.push(format!("{path}:{}: there is no test `{name}`", number + 1));
            }
        }
    }
    problems
}

fn referenced_tests(line: &str) -> impl Iterator<Item = &str> {
    let is_test_name = |name: &&str| {
        name.bytes().all(|b| b == b'_' || b.is_ascii_lowercase() || b.is_ascii_digit())
            && name.matches('_').count() >= 3
            && !name.starts_with("pollux_")
            && !name.starts_with("serde_")
    };
    line.split('`').skip(1).step_by(2).filter(is_test_name)
}

fn function_names(text: &str) -> impl Iterator<Item = &str> {
    let name_len = |rest: &'_ str| rest.find(|c: char| c != '_' && !c.is_ascii_alphanumeric()).unwrap_or(rest.len());
    text.split("fn ").skip(1).map(move |rest| &rest[..name_len(rest)])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_to_a_missing_test_is_found() {
        let source =
            Source::parse("a.rs", "//! Head.\nfn the_first_of_the_two_holds() {}").expect("parse the test source");
        let page = "see `the_first_of_the_two_holds` and\n`the_second_of_the_two_holds`, `max_len`, `a_b_c`, `pollux_sent_bytes_total`";
        let found = check(&[source], [("p.md", page)].into_iter());
        assert_eq!(found, ["p.md:2: there is no test `the_second_of_the_two_holds`"]);
    }
}
