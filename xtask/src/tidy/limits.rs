//! Fills in the values of the limits page from the constants that its rows name.
//!
//! A row is ``| description | value | `path`: `NAME` |``, where NAME is a constant, or a field that is given its default
//! in that file. The unit of the existing value selects bytes, a duration or a plain number.

use super::Source;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use syn::visit::{self, Visit};

pub(super) const PAGE: &str = "docs/reference/limits.md";

const BYTE_UNITS: [(&str, u128); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("bytes", 1)];
const TIME_UNITS: [(&str, u128); 4] = [("s", 1_000_000_000), ("ms", 1_000_000), ("µs", 1_000), ("ns", 1)];

/// Returns `page` with the current values. Fails if a row names an unknown constant.
pub(super) fn update(sources: &[Source], page: &str) -> Result<String> {
    let mut result = String::new();
    for line in page.lines() {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        if let ["", description, old, location, ""] = cells[..]
            && let [path, name] = location.split('`').skip(1).step_by(2).collect::<Vec<_>>()[..]
        {
            let source = sources.iter().find(|source| source.path == path);
            let value = source.and_then(|source| NamedValues::of(&source.file).0.remove(name));
            let value = value.with_context(|| format!("{PAGE}: {path} has no constant {name}"))?;
            result += &format!("| {description} | {} | {location} |\n", format_like(old, value));
        } else {
            result.extend([line, "\n"]);
        }
    }
    Ok(result)
}

/// Formats `value` with the largest fitting unit of the same dimension as in `old`.
fn format_like(old: &str, value: u128) -> String {
    let old_unit = old.rsplit(' ').next();
    let units =
        [BYTE_UNITS, TIME_UNITS].into_iter().find(|units| units.iter().any(|(unit, _)| Some(*unit) == old_unit));
    let unit = units.into_iter().flatten().find(|(_, scale)| value.is_multiple_of(*scale));
    unit.map_or_else(|| value.to_string(), |(unit, scale)| format!("{} {unit}", value / scale))
}

/// The values of a file's constants and field initializers, by name.
#[derive(Default)]
struct NamedValues(BTreeMap<String, u128>);

impl NamedValues {
    fn of(file: &syn::File) -> Self {
        let mut values = Self::default();
        values.visit_file(file);
        values
    }

    fn record(&mut self, name: &syn::Ident, value: &syn::Expr) {
        if let Some(mut value) = self.eval(value) {
            let name = name.to_string();
            // A name that ends in `_ms` holds milliseconds, so convert its value to nanoseconds.
            if name.to_lowercase().ends_with("_ms") {
                value *= 1_000_000;
            }
            self.0.insert(name, value);
        }
    }

    fn eval(&self, value: &syn::Expr) -> Option<u128> {
        match value {
            syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Int(int), .. }) => int.base10_parse().ok(),
            syn::Expr::Paren(inner) => self.eval(&inner.expr),
            syn::Expr::Cast(inner) => self.eval(&inner.expr),
            syn::Expr::Path(path) => self.0.get(&path.path.segments.last()?.ident.to_string()).copied(),
            syn::Expr::Binary(binary) => {
                let left = self.eval(&binary.left)?;
                let right = self.eval(&binary.right)?;
                match binary.op {
                    syn::BinOp::Mul(_) => left.checked_mul(right),
                    syn::BinOp::Add(_) => left.checked_add(right),
                    syn::BinOp::Sub(_) => left.checked_sub(right),
                    syn::BinOp::Shl(_) => left.checked_shl(right.try_into().ok()?),
                    _ => None,
                }
            }
            syn::Expr::Call(call) => {
                let syn::Expr::Path(path) = &*call.func else { return None };
                let number = self.eval(call.args.first()?)?;
                match path.path.segments.last()?.ident.to_string().as_str() {
                    "from_secs" => Some(number * 1_000_000_000),
                    "from_millis" => Some(number * 1_000_000),
                    "from_micros" => Some(number * 1_000),
                    "from_nanos" | "Some" => Some(number),
                    _ => None,
                }
            }
            _ => None,
        }
    }
}

impl<'a> Visit<'a> for NamedValues {
    fn visit_item_const(&mut self, item: &'a syn::ItemConst) {
        self.record(&item.ident, &item.expr);
    }

    fn visit_impl_item_const(&mut self, item: &'a syn::ImplItemConst) {
        self.record(&item.ident, &item.expr);
    }

    fn visit_field_value(&mut self, field: &'a syn::FieldValue) {
        if let syn::Member::Named(name) = &field.member {
            self.record(name, &field.expr);
        }
        visit::visit_field_value(self, field);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_values_are_replaced() {
        let code = "//! Head.\nconst A_MAX: u64 = 2 << 20;\nconst B: Duration = Duration::from_millis(300);\n\
            const C_MAX: usize = 2 * D_MAX as usize;\nconst D_MAX: usize = 1_000;\n\
            impl Default for S { fn default() -> Self { Self { wait_ns: 5_000_000_000 } } }";
        let source = Source::parse("a.rs", code).expect("parse the test source");
        let row = |value: &str, name: &str| format!("| it | {value} | `a.rs`: `{name}` |\n");
        let stale = [row("3 KiB", "A_MAX"), row("1 s", "B"), row("1", "D_MAX"), row("5 s", "wait_ns")];
        let current = [row("2 MiB", "A_MAX"), row("300 ms", "B"), row("1000", "D_MAX"), row("5 s", "wait_ns")];
        let sources = [source];
        assert_eq!(update(&sources, &stale.concat()).unwrap(), current.concat());
        assert!(update(&sources, &row("1", "E_MAX")).is_err());
    }
}
