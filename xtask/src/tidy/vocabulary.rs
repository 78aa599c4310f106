//! Rule: file names, identifiers, messages, comments and documents contain none of the words in `xtask/words.txt`.
//!
//! That file has one case-insensitive regular expression per line. Each matches a whole word, or a whole part of a
//! `snake_case` or `CamelCase` identifier.

use super::Problems;
use super::tree::Tree;
use anyhow::{Context, Result};
use regex_lite::Regex;

const WORDS: &str = "xtask/words.txt";
/// Lines of the form `PATH TEXT`: in that file, the text is a legitimate use of a listed word.
const ALLOWED: &str = "xtask/words-allowed.txt";

/// Finds uses of listed words, and allowlist entries that match nothing.
pub(crate) fn check(tree: &Tree) -> Result<Problems> {
    let patterns = tree.text(WORDS).context("cannot read xtask/words.txt")?.lines().collect::<Vec<_>>().join("|");
    let listed = Regex::new(&format!("^(?:{patterns})$")).context("cannot parse xtask/words.txt")?;
    let allowed = tree.text(ALLOWED).unwrap_or_default().lines().filter(|line| !line.starts_with('#'));
    let allowed: Vec<_> = allowed.filter_map(|line| line.split_once(' ')).collect();
    let is_unused = |(path, text): &&(&str, &str)| !tree.text(path).is_some_and(|file| file.contains(text));
    let mut problems: Problems =
        allowed.iter().filter(is_unused).map(|(path, text)| format!("{ALLOWED}: {path} has no `{text}`")).collect();
    let mut cache = std::collections::HashMap::new();
    let mut is_listed = |word: &String| *cache.entry(word.clone()).or_insert_with(|| listed.is_match(word));
    for (path, text) in tree.texts().filter(|(path, _)| ![WORDS, ALLOWED].contains(path)) {
        let exceptions = allowed.iter().filter(|(file, _)| *file == path);
        let text = exceptions.fold(text.to_owned(), |text, (_, exception)| text.replace(exception, ""));
        // Line 0 is the file's name.
        for (number, line) in std::iter::once(path).chain(text.lines()).enumerate() {
            if let Some(word) = words(line).into_iter().find(&mut is_listed) {
                problems.push(format!("{path}:{number}: `{word}` is not a standard term; see docs/internals/style.md"));
            }
        }
    }
    Ok(problems)
}

/// The lower-case words of a line, with identifiers split into their parts.
fn words(line: &str) -> Vec<String> {
    let mut words = Vec::<String>::new();
    let mut previous = ' ';
    for letter in line.replace("\\n", " ").chars() {
        let continues = previous.is_ascii_uppercase() || (previous.is_ascii_lowercase() && letter.is_ascii_lowercase());
        match words.last_mut() {
            _ if !letter.is_ascii_alphabetic() => {}
            Some(word) if continues => word.push(letter.to_ascii_lowercase()),
            _ => words.push(letter.to_ascii_lowercase().into()),
        }
        previous = letter;
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_words_are_found_in_names_and_prose_unless_allowed() {
        let code = "struct BigGizmo;\nconst GIZMOS_MAX: u8 = 1;\n// Gizmotron, the gizmo user\n";
        let files = [(WORDS, "gizmos?\n"), (ALLOWED, "a.rs gizmo user\nb.rs x\n"), ("a.rs", code), ("gizmo.md", "")];
        let problems = check(&Tree::of(&files)).unwrap();
        let locations: Vec<_> = problems.iter().map(|problem| problem.split(' ').next().unwrap()).collect();
        assert_eq!(locations, ["xtask/words-allowed.txt:", "a.rs:1:", "a.rs:2:", "gizmo.md:0:"]);
    }
}
