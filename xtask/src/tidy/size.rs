//! Rule: a function has at most 70 lines and a file at most 600, unless `xtask/ratchet.toml` exempts it.
//!
//! A function is measured from `fn` to its closing brace, without its documentation.

use super::ratchet::{Exemptions, Ratchet};
use super::{Problems, Source};
use anyhow::Result;
use syn::visit::{self, Visit};

const MAX_FUNCTION_LINES: usize = 70;
const MAX_FILE_LINES: usize = 600;

/// Finds items that are too long, and exemptions that are no longer needed.
pub(crate) fn check(sources: &[Source], ratchet: &str) -> Result<Problems> {
    let ratchet = Ratchet::parse(ratchet)?;
    let mut files = Exemptions::new(&ratchet.file, MAX_FILE_LINES);
    let mut functions = Exemptions::new(&ratchet.function, MAX_FUNCTION_LINES);
    let mut problems = Problems::new();
    for Source { path, text, file, .. } in sources {
        let problem = files.check(path, "", text.lines().count());
        problems.extend(problem.map(|description| format!("{path}:1: the file {description}")));
        let mut found = Functions::default();
        found.visit_file(file);
        for Function { name, line, lines } in found.0 {
            let problem = functions.check(path, &name, lines);
            problems.extend(problem.map(|description| format!("{path}:{line}: function `{name}` {description}")));
        }
    }
    problems.extend(files.stale());
    problems.extend(functions.stale());
    Ok(problems)
}

struct Function {
    name: String,
    line: usize,
    lines: usize,
}

#[derive(Default)]
struct Functions(Vec<Function>);

impl Functions {
    fn add(&mut self, signature: &syn::Signature, block: &syn::Block) {
        let start = signature.fn_token.span.start().line;
        let end = block.brace_token.span.close().end().line;
        self.0.push(Function { name: signature.ident.to_string(), line: start, lines: end + 1 - start });
    }
}

impl<'ast> Visit<'ast> for Functions {
    fn visit_item_fn(&mut self, item: &'ast syn::ItemFn) {
        self.add(&item.sig, &item.block);
        visit::visit_item_fn(self, item);
    }
    fn visit_impl_item_fn(&mut self, item: &'ast syn::ImplItemFn) {
        self.add(&item.sig, &item.block);
        visit::visit_impl_item_fn(self, item);
    }
    fn visit_trait_item_fn(&mut self, item: &'ast syn::TraitItemFn) {
        if let Some(block) = &item.default {
            self.add(&item.sig, block);
        }
        visit::visit_trait_item_fn(self, item);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn long(lines: usize) -> Source {
        let body = "    g();\n".repeat(lines - 2);
        Source::parse("a.rs", &format!("//! Head of the file.\nfn f() {{\n{body}}}\n")).expect("Rust")
    }

    #[test]
    fn long_function_is_found_unless_exempt() {
        assert!(check(&[long(70)], "").expect("no ratchet").is_empty());
        let found = check(&[long(71)], "").expect("no ratchet");
        assert_eq!(found, ["a.rs:2: function `f` has 71 lines, more than 70; split it"]);
        let entry =
            |lines| format!("[[function]]\npath = 'a.rs'\nname = 'f'\nlines = {lines}\nreason = 'a table of cases'");
        assert!(check(&[long(80)], &entry(80)).expect("ratchet").is_empty());
        assert!(check(&[long(80)], &entry(79)).expect("ratchet")[0].contains("grew"));
        assert!(check(&[long(80)], &entry(101)).expect("ratchet")[0].contains("shrank"));
        assert!(check(&[long(70)], &entry(95)).expect("ratchet")[0].contains("remove"));
        assert!(check(&[long(80)], &entry(80).replace("a table of cases", "")).expect("ratchet").len() == 1);
    }

    #[test]
    fn long_file_is_found() {
        let source = Source::parse("a.rs", &"//! Line of a long head.\n".repeat(601)).expect("Rust");
        assert!(check(&[source], "").expect("no ratchet")[0].contains("601 lines"));
    }
}
