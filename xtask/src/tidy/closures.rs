//! Rule: the closure of a `filter` looks at its item, and no closure has a parameter named `own`.
//!
//! The rule reads lines, because a syntax tree does not have the closures in macros.

use super::{Problems, Source};
use regex_lite::Regex;

/// These files have such code in strings.
const EXEMPT: [&str; 2] = ["xtask/src/mutants/", "xtask/src/tidy/closures.rs"];

pub(crate) fn check(sources: &[Source]) -> Problems {
    let vague_parameter = Regex::new(r"[ (]\|([&(\w][&(\w ,]*)?\bown[|:,)]").expect("the pattern is valid");
    let mut problems = Problems::new();
    for source in sources.iter().filter(|source| !EXEMPT.iter().any(|prefix| source.path.starts_with(prefix))) {
        for (number, line) in (1..).zip(source.text.lines()) {
            if line.contains(".filter(|_|") {
                problems.push(format!("{}:{number}: the filter ignores its item; write an `if`", source.path));
            }
            if line.contains("own") && vague_parameter.is_match(line) {
                problems.push(format!("{}:{number}: name the parameter `own` after what it is", source.path));
            }
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_without_an_item_and_vague_parameters_are_found() {
        let count = |body: &str| check(&[Source::parse("a.rs", &format!("fn f() {{ {body} }}")).unwrap()]).len();
        for body in ["a.filter(|_| b)", "a.map(|own| 1)", "a.map(|(_, own)| 1)", "let a = |own: u8| 1;"] {
            assert_eq!(count(body), 1, "{body}");
        }
        assert_eq!(count("a.filter(|known| f(known, own) || g(own)).map(|_| own)"), 0);
    }
}
