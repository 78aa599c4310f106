//! Rule: no doc comment has a block of Rust code.
//!
//! The crates set `doctest = false`, because a run of rustdoc takes about a second for each, even without a test. Such
//! a block would therefore never be compiled.

use super::{Problems, Source};

/// The languages of the blocks that rustdoc does not take for Rust.
const OTHER_LANGUAGES: [&str; 5] = ["text", "console", "sh", "toml", "json"];
/// Markdown takes a paragraph with this indentation for code. The first space belongs to the comment's marker.
const CODE_INDENT: &str = "     ";

/// Finds the blocks that rustdoc would run.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for source in sources {
        for line in rust_blocks(&source.text) {
            problems.push(format!("{}:{line}: no doctest is run; write a test, or fence this as `text`", source.path));
        }
    }
    problems
}

/// Returns the first line of each block.
fn rust_blocks(text: &str) -> Vec<usize> {
    let mut lines = Vec::new();
    let mut is_fenced = false;
    let mut follows_blank = false;
    for (number, line) in (1..).zip(text.lines().map(str::trim_start)) {
        let Some(comment) = line.strip_prefix("///").or(line.strip_prefix("//!")) else { continue };
        if let Some(language) = comment.trim_start().strip_prefix("```") {
            if !is_fenced && !OTHER_LANGUAGES.contains(&language) {
                lines.push(number);
            }
            is_fenced = !is_fenced;
        } else if !is_fenced && follows_blank && comment.starts_with(CODE_INDENT) {
            lines.push(number);
        }
        follows_blank = comment.is_empty();
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fenced_and_indented_rust_is_found() {
        assert_eq!(rust_blocks("/// ```\n/// f();\n/// ```\n//! ```no_run\n//! ```"), [1, 4]);
        assert_eq!(rust_blocks("/// Text.\n///\n///     f();"), [3]);
        assert_eq!(rust_blocks("/// ```text\n///\n///     a picture\n/// ```"), [0; 0]);
    }
}
