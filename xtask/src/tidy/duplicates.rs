//! Rule: a Markdown page has no duplicate lines. A merge that keeps both sides of a conflict leaves the old
//! and the new version of a line.
//!
//! Two lines of prose count as duplicates if they start with the same text, and two rows of a table if their
//! first cell is the same code span. Code blocks and lines that start with a code span are exempt.

use super::Problems;
use std::collections::BTreeMap;

/// Two lines with a common prefix of this length count as duplicates.
const PREFIX_CHARS: usize = 48;

/// Finds duplicate lines and rows.
pub(crate) fn check<'a>(pages: impl Iterator<Item = (&'a str, &'a str)>) -> Problems {
    pages.flat_map(|(path, text)| check_page(path, text)).collect()
}

fn check_page(path: &str, text: &str) -> Problems {
    let mut problems = Problems::new();
    let (mut lines, mut rows) = (BTreeMap::<String, usize>::new(), BTreeMap::<String, usize>::new());
    let mut in_code_block = false;
    for (number, line) in (1..).zip(text.lines()) {
        let trimmed = line.trim_start();
        in_code_block ^= trimmed.starts_with("```") || trimmed.starts_with("~~~");
        if !trimmed.starts_with('|') {
            rows.clear();
        }
        let earlier_line = match name_of_row(trimmed) {
            _ if in_code_block || line.starts_with("    ") => None,
            Some(name) => rows.insert(name.to_owned(), number),
            None if trimmed.starts_with(['|', '`']) || trimmed.chars().count() < PREFIX_CHARS => None,
            None => lines.insert(trimmed.chars().take(PREFIX_CHARS).collect(), number),
        };
        if let Some(earlier_line) = earlier_line {
            problems.push(format!("{path}:{number}: starts like line {earlier_line}; remove or reword one of them"));
        }
    }
    problems
}

/// Returns the first cell of a table row, if it is a single code span.
fn name_of_row(line: &str) -> Option<&str> {
    let cell = line.strip_prefix('|')?.split('|').next()?.trim();
    let name = cell.strip_prefix('`')?.strip_suffix('`')?;
    (!name.contains('`')).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_lines_and_rows_are_found() {
        let found = |page: &str| check([("p.md", page)].into_iter());
        let prose = "- What happens in one turn of a replica's main loop? ";
        assert_eq!(
            found(&format!("{prose}This.\n\n{prose}That.")),
            ["p.md:3: starts like line 1; remove or reword one of them"]
        );
        let table = "| crate | what |\n|---|---|\n| `replica` | a loop |\n| `replica` | the loop |\n";
        assert_eq!(found(table).len(), 1);
        assert_eq!(found("| `a` | b |\n\n| `a` | c |"), [""; 0], "rows of separate tables are not duplicates");
        assert_eq!(found(&format!("```\n{prose}\n{prose}\n```\n`{prose}`\n`{prose}`\nab\nab")), [""; 0]);
    }
}
