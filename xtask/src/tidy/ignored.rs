//! Rule: a test runs or is reported as ignored, with a reason. Test code never prints that it skipped something.

use super::{Problems, Source};
use proc_macro2::{Delimiter, TokenStream, TokenTree};

const PRINT_MACROS: [&str; 5] = ["print", "println", "eprint", "eprintln", "writeln"];

/// Finds `ignore` attributes without a reason, and test code that prints "skipped" or "skipping".
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for source in sources {
        let is_test_file = source.path.split('/').any(|part| part == "tests" || part.ends_with("tests.rs"));
        let inline_tests = || source.text.lines().position(|line| line.trim() == "#[cfg(test)]");
        let tests_from = if is_test_file { 0 } else { inline_tests().unwrap_or(usize::MAX) };
        scan(source.tokens.clone(), tests_from, &mut |line, problem| {
            problems.push(format!("{}:{line}: {problem}", source.path));
        });
    }
    problems
}

/// Reports the problems in `tokens`. Lines after `tests_from` are test code.
fn scan(tokens: TokenStream, tests_from: usize, report: &mut impl FnMut(usize, &str)) {
    let tokens: Vec<TokenTree> = tokens.into_iter().collect();
    for (index, token) in tokens.iter().enumerate() {
        let TokenTree::Group(group) = token else { continue };
        let line = group.span().start().line;
        let is_attribute = group.delimiter() == Delimiter::Bracket
            && matches!(&tokens[..index], [.., TokenTree::Punct(hash)] if hash.as_char() == '#');
        if is_attribute && ignores_without_reason(group.stream()) {
            report(line, "`ignore` has no reason; write `ignore = \"needs X\"`");
        }
        let is_print = matches!(&tokens[..index], [.., TokenTree::Ident(name), TokenTree::Punct(bang)]
            if bang.as_char() == '!' && PRINT_MACROS.iter().any(|known| name == known));
        if is_print && line > tests_from && group.to_string().to_lowercase().contains("skipp") {
            report(line, "a test must not skip its checks; use `#[ignore = \"needs X\"]` and `require!`");
        }
        scan(group.stream(), tests_from, report);
    }
}

/// Returns whether `attribute` is an `ignore` without a reason. `attribute` is the inside of `#[...]`, or the arguments
/// of a `cfg_attr`.
fn ignores_without_reason(attribute: TokenStream) -> bool {
    let tokens: Vec<TokenTree> = attribute.into_iter().collect();
    tokens.split(|token| matches!(token, TokenTree::Punct(comma) if comma.as_char() == ',')).any(|part| match part {
        [TokenTree::Ident(name)] => name == "ignore",
        [TokenTree::Ident(name), _, TokenTree::Literal(reason)] => name == "ignore" && reason.to_string() == "\"\"",
        [TokenTree::Ident(name), TokenTree::Group(args)] => name == "cfg_attr" && ignores_without_reason(args.stream()),
        _ => false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(path: &str, text: &str) -> usize {
        check(&[Source::parse(path, text).expect("parse the test source")]).len()
    }

    #[test]
    fn ignored_test_needs_a_reason() {
        for attribute in ["ignore", "ignore = \"\"", "cfg_attr(unix, ignore)"] {
            assert_eq!(count("a.rs", &format!("mod m {{ #[{attribute}] fn f() {{}} }}")), 1, "{attribute}");
        }
        assert_eq!(count("a.rs", "#[ignore = \"needs gdb\"] #[cfg_attr(unix, ignore = \"needs X\")] fn f() {}"), 0);
    }

    #[test]
    fn only_test_code_must_not_print_skipped() {
        let text = "fn f() { eprintln!(\"SKIPPED: no gdb\"); }";
        assert_eq!(count("a/tests/b.rs", text), 1);
        assert_eq!(count("a/src/b_tests.rs", text), 1);
        assert_eq!(count("a/src/b.rs", text), 0);
        assert_eq!(count("a/src/b.rs", &format!("{text}\n#[cfg(test)]\nmod tests {{ {text} }}")), 1);
    }
}
