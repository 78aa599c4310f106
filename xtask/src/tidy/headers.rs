//! Rule: every Rust file starts with a `//!` comment.

use super::{Problems, Source};

/// Finds files whose first line is not a meaningful `//!` comment.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let lacks_header = |source: &&Source| {
        let first = source.text.lines().next().unwrap_or_default();
        first.strip_prefix("//!").is_none_or(|header| header.trim().len() < 10 || header.trim() == "placeholder")
    };
    let problem =
        |source: &Source| format!("{}:1: the file has no `//!` header; say what it contains and why", source.path);
    sources.iter().filter(lacks_header).map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_without_a_header_is_found() {
        let source = |text| Source::parse("a.rs", text).expect("parse the test source");
        assert!(check(&[source("//! What this is and why.\nfn f() {}")]).is_empty());
        assert_eq!(check(&[source("fn f() {}"), source("//!\n"), source("//! placeholder\n")]).len(), 3);
    }
}
