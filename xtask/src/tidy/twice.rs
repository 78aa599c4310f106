//! Rule: a Markdown page says a thing once. A merge that keeps both sides of a change leaves a line twice, in its old and
//! its new words, and nobody sees that in the difference.
//!
//! What begins alike is taken for the same: two lines of prose by their first words, two rows of one table by the name
//! in code that they explain. Left alone: listings, and lines that begin with a command.

use super::Problems;
use std::collections::BTreeMap;

/// So many characters that begin two lines are no chance.
const ALIKE: usize = 48;

/// Lines and rows that a page has twice.
pub(crate) fn check<'a>(pages: impl Iterator<Item = (&'a str, &'a str)>) -> Problems {
    pages.flat_map(|(path, text)| check_page(path, text)).collect()
}

fn check_page(path: &str, text: &str) -> Problems {
    let mut problems = Problems::new();
    let (mut lines, mut rows) = (BTreeMap::<String, usize>::new(), BTreeMap::<String, usize>::new());
    let mut fenced = false;
    for (number, line) in (1..).zip(text.lines()) {
        let words = line.trim_start();
        fenced ^= words.starts_with("```") || words.starts_with("~~~");
        if !words.starts_with('|') {
            rows.clear();
        }
        let before = match name_of_row(words) {
            _ if fenced || line.starts_with("    ") => None,
            Some(name) => rows.insert(name.to_owned(), number),
            None if words.starts_with(['|', '`']) || words.chars().count() < ALIKE => None,
            None => lines.insert(words.chars().take(ALIKE).collect(), number),
        };
        if let Some(before) = before {
            problems
                .push(format!("{path}:{number}: begins like line {before}: say it once, or in other words"));
        }
    }
    problems
}

/// What a row explains, if that is one name in code.
fn name_of_row(line: &str) -> Option<&str> {
    let cell = line.strip_prefix('|')?.split('|').next()?.trim();
    let name = cell.strip_prefix('`')?.strip_suffix('`')?;
    (!name.contains('`')).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_merge_left_twice_is_found_in_prose_and_tables() {
        let found = |page: &str| check([("p.md", page)].into_iter());
        let prose = "- What happens in one turn of a replica's main loop? ";
        assert_eq!(
            found(&format!("{prose}This.\n\n{prose}That.")),
            ["p.md:3: begins like line 1: say it once, or in other words"]
        );
        let table = "| crate | what |\n|---|---|\n| `replica` | a loop |\n| `replica` | the loop |\n";
        assert_eq!(found(table).len(), 1);
        assert_eq!(found("| `a` | b |\n\n| `a` | c |"), [""; 0], "two tables");
        assert_eq!(found(&format!("```\n{prose}\n{prose}\n```\n`{prose}`\n`{prose}`\nab\nab")), [""; 0]);
    }
}
