//! Rule: the pure crates (those that must do no I/O) are `no_std` and forbid unsafe code, so the compiler enforces the
//! restriction.

use super::{Problems, Source};

/// The directories of the pure crates, below `crates/`.
pub(crate) const PURE: &[&str] = &[
    "core/types",
    "core/codec",
    "core/machine",
    "core/persist",
    "core/virtio",
    "core/protocol",
    "core/arbiter",
    "core/replication",
    "vm/isa",
    "vm/riscv",
    "vm/codegen",
    "native/libos",
    "native/volume",
    "core/cluster",
    "observe/observer",
    "core/view",
    "observe/replay",
];

/// Finds pure crates whose root lacks one of the two attributes.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let mut problems = Problems::new();
    for name in PURE {
        let path = format!("crates/{name}/src/lib.rs");
        let Some(source) = sources.iter().find(|source| source.path == path) else {
            problems.push(format!("{path}: not found; update the list of pure crates"));
            continue;
        };
        if !source.file.attrs.iter().any(|attr| attr.path().is_ident("no_std")) {
            problems.push(format!("{path}:1: lacks `#![no_std]`; this crate is pure"));
        }
        if !forbids_unsafe(&source.file) {
            problems.push(format!("{path}:1: lacks `#![forbid(unsafe_code)]`; this crate is pure"));
        }
    }
    problems
}

fn forbids_unsafe(file: &syn::File) -> bool {
    let lints = file.attrs.iter().filter(|attr| attr.path().is_ident("forbid"));
    let mut lists = lints.filter_map(|attr| attr.meta.require_list().ok());
    lists.any(|list| list.tokens.to_string().contains("unsafe_code"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pure_crate_without_its_attributes_is_found() {
        let check = |name: &str, text| {
            super::check(&[Source::parse(&format!("crates/{name}/src/lib.rs"), text).expect("parse the test source")])
                .iter()
                .filter(|problem| problem.contains("lacks"))
                .count()
        };
        assert_eq!(check("core/types", "#![no_std]\n#![forbid(unsafe_code)]"), 0);
        assert_eq!(check("core/types", "#![cfg_attr(not(test), no_std)]\n#![deny(unsafe_code)]"), 2);
        assert_eq!(check("host/gateway", ""), 0);
    }
}
