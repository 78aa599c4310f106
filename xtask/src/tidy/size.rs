//! Rule: a function has at most 70 lines and a file at most 600, unless `xtask/ratchet.toml` exempts it.
//!
//! A function is measured from `fn` to its closing brace, without its documentation.

use super::size_exemptions::{ExemptionTracker, SizeExemptions};
use super::{Problems, Source};
use anyhow::Result;
use syn::visit::{self, Visit};

const MAX_FUNCTION_LINES: usize = 70;
const MAX_FILE_LINES: usize = 600;

/// Finds items that are too long, and exemptions that are no longer needed.
pub(crate) fn check(sources: &[Source], exemptions: &str) -> Result<Problems> {
    let exemptions = SizeExemptions::parse(exemptions)?;
    let mut files = ExemptionTracker::new(&exemptions.file, MAX_FILE_LINES);
    let mut functions = ExemptionTracker::new(&exemptions.function, MAX_FUNCTION_LINES);
    let mut problems = Problems::new();
    for Source { path, text, file, .. } in sources {
        let problem = files.check(path, "", text.lines().count());
        problems.extend(problem.map(|problem_text| format!("{path}:1: the file {problem_text}")));
        let mut found = Functions::default();
        found.visit_file(file);
        for Function { name, line, lines } in found.0 {
            let problem = functions.check(path, &name, lines);
            problems.extend(problem.map(|problem_text| format!("{path}:{line}: function `{name}` {problem_text}")));
        }
    }
    problems.extend(files.stale_entries());
    problems.extend(functions.stale_entries());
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

    fn source_with_function(lines: usize) -> Source {
        let body = "    g();\n".repeat(lines - 2);
        Source::parse("a.rs", &format!("//! Head of the file.\nfn f() {{\n{body}}}\n")).expect("parse the test source")
    }

    #[test]
    fn long_function_is_found_unless_exempt() {
        assert!(check(&[source_with_function(70)], "").expect("run the check").is_empty());
        let found = check(&[source_with_function(71)], "").expect("run the check");
        assert_eq!(found, ["a.rs:2: function `f` has 71 lines, more than 70; split it"]);
        let entry =
            |lines| format!("[[function]]\npath = 'a.rs'\nname = 'f'\nlines = {lines}\nreason = 'a table of cases'");
        assert!(check(&[source_with_function(80)], &entry(80)).expect("parse the exemptions").is_empty());
        assert!(check(&[source_with_function(80)], &entry(79)).expect("parse the exemptions")[0].contains("grew"));
        assert!(check(&[source_with_function(80)], &entry(101)).expect("parse the exemptions")[0].contains("shrank"));
        assert!(check(&[source_with_function(70)], &entry(95)).expect("parse the exemptions")[0].contains("remove"));
        assert!(
            check(&[source_with_function(80)], &entry(80).replace("a table of cases", ""))
                .expect("parse the exemptions")
                .len()
                == 1
        );
    }

    #[test]
    fn long_file_is_found() {
        let source = Source::parse("a.rs", &"//! Line of a long head.\n".repeat(601)).expect("parse the test source");
        assert!(check(&[source], "").expect("run the check")[0].contains("601 lines"));
    }
}
