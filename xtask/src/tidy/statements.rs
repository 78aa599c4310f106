//! Rule: one statement binds or assigns one value.
//!
//! `let (a, b) = (x, y);` and `(a, b) = (x, y);` use a tuple only to save a line. Clippy has no lint for either.

use super::{Problems, Source};
use syn::visit::Visit;
use syn::{Expr, Pat};

/// Finds tuples that are built only to be taken apart.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for source in sources {
        let mut finder = TupleFinder::default();
        finder.visit_file(&source.file);
        for line in finder.lines {
            problems
                .push(format!("{}:{line}: a tuple joins unrelated values; write one statement for each", source.path));
        }
    }
    problems
}

#[derive(Default)]
struct TupleFinder {
    lines: Vec<usize>,
}

/// Returns whether `value` is a tuple expression or `Default::default()`.
fn is_made_up(value: &Expr) -> bool {
    match value {
        Expr::Tuple(tuple) => tuple.elems.len() > 1,
        Expr::Call(call) => matches!(&*call.func, Expr::Path(function) if function.path.segments[0].ident == "Default"),
        _ => false,
    }
}

impl Visit<'_> for TupleFinder {
    fn visit_local(&mut self, local: &syn::Local) {
        let pattern = match &local.pat {
            Pat::Type(typed) => &*typed.pat,
            pattern => pattern,
        };
        // With `else`, the tuple expresses one condition.
        if let Some(init) = &local.init
            && init.diverge.is_none()
            && matches!(pattern, Pat::Tuple(_))
            && is_made_up(&init.expr)
        {
            self.lines.push(local.let_token.span.start().line);
        }
        syn::visit::visit_local(self, local);
    }

    fn visit_expr_assign(&mut self, assignment: &syn::ExprAssign) {
        if matches!(*assignment.left, Expr::Tuple(_)) && is_made_up(&assignment.right) {
            self.lines.push(assignment.eq_token.spans[0].start().line);
        }
        syn::visit::visit_expr_assign(self, assignment);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_tuples_that_save_a_line_are_found() {
        let count = |body: &str| check(&[Source::parse("a.rs", &format!("fn f() {{ {body} }}")).unwrap()]).len();
        assert_eq!(count("let (a, b) = (1, 2); (a, b) = (3, 4); let (c, d): (u8, u8) = Default::default();"), 3);
        assert_eq!(count("let (a, b) = pair(); let c = (1, 2); let (Some(d), Some(e)) = (a, b) else { return };"), 0);
    }
}
