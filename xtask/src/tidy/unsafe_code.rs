//! Rule: `unsafe` appears only in the allowlisted files.

use super::source::each_token;
use super::{Problems, Source};
use proc_macro2::TokenTree;

/// The allowlist: files, and directories with a trailing `/`.
const ALLOWED: [&str; 9] = [
    "crates/base/sandbox/src/sys.rs",
    "crates/host/io/src/sys/",
    "crates/host/replica/src/sys/",
    "crates/vm/jit/src/memory.rs",
    "crates/vm/jit/src/enter.rs",
    "crates/native/worker/src/sys/",
    "crates/native/runner-interface/src/sys/",
    "crates/vm/kvm/src/sys/",
    "guests/orbit/orbit.rs",
];

/// Finds `unsafe` in any other file, also inside macros.
pub(crate) fn check(sources: &[Source]) -> Problems {
    let allowed = |path: &str| ALLOWED.iter().any(|&a| path == a || (a.ends_with('/') && path.starts_with(a)));
    let mut problems = Problems::new();
    for source in sources.iter().filter(|source| !allowed(&source.path)) {
        each_token(&source.tokens, &mut |token| {
            if let TokenTree::Ident(ident) = token
                && ident == "unsafe"
            {
                let line = ident.span().start().line;
                problems.push(format!("{}:{line}: `unsafe` outside the allowlist ({ALLOWED:?})", source.path));
            }
        });
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsafe_is_found_inside_a_macro() {
        let source = |path, text| Source::parse(path, text).expect("parse the test source");
        let bad = "fn f() {\n    m!(unsafe { g() });\n}";
        assert_eq!(check(&[source("crates/host/io/src/net.rs", bad)]).len(), 1);
        assert!(check(&[source("crates/host/io/src/sys/tap.rs", bad)]).is_empty());
        assert!(check(&[source("a.rs", "//! unsafe\n#![forbid(unsafe_code)]")]).is_empty());
    }
}
