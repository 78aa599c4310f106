//! Rule: a line of Markdown has at most 119 characters, so that a diff shows which sentence has changed.
//!
//! Tables, code blocks and lines that consist of one word, such as a link, are exempt.

use super::Problems;

const MAX_LINE_CHARS: usize = 119;

/// Finds lines of prose that are too long.
pub(crate) fn check<'a>(pages: impl Iterator<Item = (&'a str, &'a str)>) -> Problems {
    let mut problems = Problems::new();
    for (path, text) in pages {
        let mut fenced = false;
        for (number, line) in text.lines().enumerate() {
            let trimmed = line.trim_start();
            if trimmed.starts_with("```") || trimmed.starts_with("~~~") {
                fenced = !fenced;
            }
            let is_verbatim = fenced || line.starts_with("    ") || trimmed.starts_with('|');
            let length = line.chars().count();
            if !is_verbatim && length > MAX_LINE_CHARS && trimmed.trim_end().contains(' ') {
                problems.push(format!(
                    "{path}:{}: {length} characters, {MAX_LINE_CHARS} are the limit: wrap it",
                    number + 1
                ));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_lines_of_prose_are_found() {
        let long = "word ".repeat(30);
        let found = |page: &str| check([("p.md", page)].into_iter());
        assert_eq!(found(&long), ["p.md:1: 150 characters, 119 are the limit: wrap it"]);
        assert_eq!(found(&format!("```\n{long}\n```\n| {long} |\n    {long}\n{}", "x".repeat(150))), [""; 0]);
        assert_eq!(found(&format!("```\n```\n{long}")).len(), 1, "after a fence it is prose again");
        assert_eq!(found(&"ä".repeat(119)), [""; 0], "characters are counted, not bytes");
    }
}
