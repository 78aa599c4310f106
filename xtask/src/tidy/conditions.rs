//! Rule: a condition does not rely on the precedence of `&&` over `||`.
//!
//! Clippy's `precedence` lints cover only arithmetic and bit operators.

use super::{Problems, Source};
use syn::punctuated::Punctuated;
use syn::spanned::Spanned;
use syn::visit::Visit;
use syn::{BinOp, Expr, Token};

/// Finds each `&&` that is an operand of `||` without parentheses.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for source in sources {
        let mut finder = OperandFinder::default();
        finder.visit_file(&source.file);
        for span in finder.operands {
            let start = span.start();
            let end = span.end();
            problems.push(format!(
                "{}:{}:{}-{}:{}: `&&` is mixed with `||`; name this operand, write a guard, or add parentheses",
                source.path,
                start.line,
                start.column + 1,
                end.line,
                end.column
            ));
        }
    }
    problems
}

#[derive(Default)]
struct OperandFinder {
    operands: Vec<proc_macro2::Span>,
}

impl Visit<'_> for OperandFinder {
    fn visit_expr_binary(&mut self, binary: &syn::ExprBinary) {
        if matches!(binary.op, BinOp::Or(_)) {
            for operand in [&*binary.left, &*binary.right] {
                if matches!(operand, Expr::Binary(inner) if matches!(inner.op, BinOp::And(_))) {
                    self.operands.push(operand.span());
                }
            }
        }
        syn::visit::visit_expr_binary(self, binary);
    }

    /// Covers the macros whose arguments are expressions, such as `assert!`.
    fn visit_macro(&mut self, call: &syn::Macro) {
        let Ok(arguments) = call.parse_body_with(Punctuated::<Expr, Token![,]>::parse_terminated) else { return };
        for argument in &arguments {
            self.visit_expr(argument);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_operands_without_parentheses_are_found() {
        let count = |body: &str| check(&[Source::parse("a.rs", &format!("fn f() {{ {body} }}")).unwrap()]).len();
        assert_eq!(count("a && b || c && d; assert!(a || b && c, \"text\");"), 3);
        assert_eq!(count("(a && b) || c; a && (b || c); a && f(|| b);"), 0);
    }
}
