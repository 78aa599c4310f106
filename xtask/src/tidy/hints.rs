//! Rule: a hint is a field or a method, never a line in an error's text, and each public type that implements `Hint`
//! is named in the list of known errors. Otherwise its hint would be lost in a `dyn Error`.

use super::{Problems, tree::Tree};

/// The list of the types that have hints.
const LIST: &str = "crates/host/replica/src/errors.rs";
/// The CLI's output of errors. It also looks up the types of the crates that `replica` does not use.
const PRINTER: &str = "crates/apps/cli/src/errors.rs";
/// These print their text directly, or check such output.
const EXEMPT: [&str; 4] =
    [PRINTER, "crates/apps/cli/tests/", "crates/dev/", "crates/native/libos/src/fs/volume/host_files.rs"];

pub(crate) fn check(tree: &Tree) -> Problems {
    let mut problems = Problems::new();
    for (path, text) in tree.texts() {
        let is_exempt = EXEMPT.iter().any(|prefix| path.starts_with(prefix));
        if is_exempt || !path.starts_with("crates/") || !path.ends_with(".rs") {
            continue;
        }
        let crate_name = path.split('/').nth(2).unwrap_or_default();
        let mut follows_newline = false;
        for (number, line) in (1..).zip(text.lines()) {
            if line.contains(r"\nhint:") || (follows_newline && line.trim_start().starts_with("hint:")) {
                problems
                    .push(format!("{path}:{number}: a hint is in the text; implement `Hint`, or call `Error::hint`"));
            }
            follows_newline = line.ends_with(r"\n\");
            let Some(name) = hinted_type(line) else { continue };
            let is_public = text.contains(&format!("pub enum {name}")) || text.contains(&format!("pub struct {name}"));
            if is_public && !is_listed(tree, crate_name, name) {
                problems.push(format!("{path}:{number}: add `{name}` to the list in {LIST}"));
            }
        }
    }
    problems
}

/// The type for which `line` begins an implementation of `Hint`.
fn hinted_type(line: &str) -> Option<&str> {
    let (_, rest) = line.strip_prefix("impl")?.split_once("Hint for ")?;
    rest.split([' ', '<']).next()
}

fn is_listed(tree: &Tree, crate_name: &str, name: &str) -> bool {
    let start = format!("::<pollux_{}::", crate_name.replace('-', "_"));
    let end = format!("::{name}>");
    for path in [LIST, PRINTER] {
        let text = tree.text(path).unwrap_or_default();
        if text.lines().any(|line| line.contains(&start) && line.contains(&end)) {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(text: &str, list: &str) -> usize {
        check(&Tree::of(&[("crates/host/io/src/a.rs", text), (LIST, list)])).len()
    }

    #[test]
    fn hint_in_a_text_is_found() {
        assert_eq!(count(r"locked\nhint: wait", ""), 1);
        assert_eq!(count("locked\\n\\\n    hint: wait", ""), 1);
        assert_eq!(count("struct A {\n    hint: String,\n}", ""), 0);
    }

    #[test]
    fn type_must_be_listed_with_its_crate() {
        let text = "pub enum A {}\nimpl Hint for A {}";
        assert_eq!(count(text, "known::<pollux_io::a::A>(None),"), 0);
        assert_eq!(count(text, "known::<pollux_kvm::A>(None),"), 1);
    }
}
