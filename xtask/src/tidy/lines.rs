//! Rule: a line of Markdown has at most 119 characters, so that a diff shows which sentence has changed.
//!
//! Tables, code blocks and lines that consist of one word, such as a link, are exempt.

use super::Problems;

const MAX_LINE_CHARS: usize = 119;

/// Finds lines of prose that are too long.
pub(crate) fn check<'a>(pages: impl Iterator<Item = (&'a str, &'a str)>) -> Problems {
    let mut problems = Problems::new();
    for (path, text) in pages {
        let mut in_code_block = false;
        for (number, line) in text.lines().enumerate() {
            let trimmed = line.trim_start();
            if trimmed.starts_with("```") || trimmed.starts_with("~~~") {
                in_code_block = !in_code_block;
            }
            let is_verbatim = in_code_block || line.starts_with("    ") || trimmed.starts_with('|');
            let length = line.chars().count();
            if !is_verbatim && length > MAX_LINE_CHARS && trimmed.trim_end().contains(' ') {
                problems.push(format!(
                    "{path}:{}: the line has {length} characters, but the limit is {MAX_LINE_CHARS}; wrap it",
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
        assert_eq!(found(&long), ["p.md:1: the line has 150 characters, but the limit is 119; wrap it"]);
        assert_eq!(found(&format!("```\n{long}\n```\n| {long} |\n    {long}\n{}", "x".repeat(150))), [""; 0]);
        assert_eq!(found(&format!("```\n```\n{long}")).len(), 1, "text after a code block must be checked");
        assert_eq!(found(&"ä".repeat(119)), [""; 0], "characters are counted, not bytes");
    }
}
