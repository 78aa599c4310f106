//! Rule: code has no markers of unfinished work, and no file has the host name of a package registry.
//!
//! The package source is a local setting of each build machine. `Cargo.lock` is exempt. The words are
//! concatenated from parts, so that this file passes the rule.

use super::Problems;
use super::tree::Tree;

/// The markers of unfinished work.
const UNFINISHED: [&str; 4] = [concat!("TO", "DO"), concat!("FIX", "ME"), concat!("to", "do!("), concat!("XX", "X")];
/// The host names of package registries.
const HOSTS: [&str; 7] = [
    concat!("crates", ".io"),
    concat!("pypi", ".org"),
    concat!("python", "hosted.org"),
    concat!("npm", "js.org"),
    concat!("npm", "js.com"),
    concat!("deb.debian", ".org"),
    concat!("proxy.golang", ".org"),
];

/// Finds lines with a marker or a host name.
pub(crate) fn check(tree: &Tree) -> Problems {
    let mut problems = Problems::new();
    for (path, text) in tree.texts().filter(|(path, _)| !path.ends_with("Cargo.lock")) {
        let is_code = path.ends_with(".rs") || path.ends_with(".sh") || path.ends_with(".S") || path.ends_with(".c");
        for (index, line) in text.lines().enumerate() {
            let location = format!("{path}:{}", index + 1);
            if let Some(word) = UNFINISHED.iter().find(|word| is_code && contains_word(line, word)) {
                problems.push(format!("{location}: `{word}`: finish it, or say in docs/ that it is not done"));
            }
            if let Some(host) = HOSTS.iter().find(|host| line.contains(*host)) {
                problems.push(format!("{location}: names the package registry host {host}; leave it out"));
            }
        }
    }
    problems
}

/// Returns whether `word` occurs in `line` and is not part of a longer identifier.
fn contains_word(line: &str, word: &str) -> bool {
    line.match_indices(word).any(|(index, _)| {
        let is_identifier_char = |c: Option<char>| c.is_some_and(|c| c.is_alphanumeric() || c == '_');
        let before = line[..index].chars().next_back();
        let after = line[index + word.len()..].chars().next();
        !is_identifier_char(before) && (word.ends_with('(') || !is_identifier_char(after))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_code_and_registry_hosts_are_found() {
        let [marker, _, call, _] = UNFINISHED;
        let text = format!("// {marker}: later\nfn f() {{ {call}) }}\nlet {marker}S_MAX = 1;\n");
        assert_eq!(check(&Tree::of(&[("a.rs", &text)])).len(), 2);
        assert!(check(&Tree::of(&[("notes.md", &text)])).is_empty());
        let text = format!("see {}\n", HOSTS[0]);
        assert_eq!(check(&Tree::of(&[("README.md", &text), ("Cargo.lock", &text)])).len(), 1);
    }
}
