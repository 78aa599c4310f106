//! Rule: `docs/internals/wire.md` is reviewed whenever the codec changes.
//!
//! The page contains a hash of the codec's source, without comments and layout. A change to the code fails
//! this rule until the hash is updated.

use super::source::each_token;
use super::{Problems, Source};
use proc_macro2::{Delimiter, TokenStream, TokenTree};
use xxhash_rust::xxh3::Xxh3;

/// The directory of the codec's source.
const CODEC: &str = "crates/core/codec/src/";
/// The text before the hash on the page.
const HASH_PREFIX: &str = "Codec sources: `";

/// Reports a problem if the page has a different hash.
pub(crate) fn check(sources: &[Source], page: &str) -> Problems {
    let hash = hash(sources);
    let line = format!("{HASH_PREFIX}{hash:016x}`");
    if page.lines().any(|found| found == line) {
        return Problems::new();
    }
    vec![format!("docs/internals/wire.md: the codec has changed; update the page, and then set its line `{line}`")]
}

/// Hashes the tokens of all codec files, in the order of their paths.
fn hash(sources: &[Source]) -> u64 {
    let mut hasher = Xxh3::new();
    for source in sources.iter().filter(|source| source.path.starts_with(CODEC)) {
        hasher.update(source.path.as_bytes());
        each_token(&without_docs(&source.tokens), &mut |token| {
            match token {
                TokenTree::Group(group) => hasher.update(match group.delimiter() {
                    Delimiter::Parenthesis => b"(",
                    Delimiter::Brace => b"{",
                    Delimiter::Bracket => b"[",
                    Delimiter::None => b" ",
                }),
                other => hasher.update(other.to_string().as_bytes()),
            }
            hasher.update(b"\n");
        });
    }
    hasher.digest()
}

/// Removes the `doc` attributes, which represent doc comments.
fn without_docs(tokens: &TokenStream) -> TokenStream {
    let mut kept: Vec<TokenTree> = Vec::new();
    for token in tokens.clone() {
        let TokenTree::Group(group) = &token else {
            kept.push(token);
            continue;
        };
        let first = group.stream().into_iter().next();
        let is_doc = matches!(first, Some(TokenTree::Ident(ident)) if ident == "doc");
        if group.delimiter() == Delimiter::Bracket && is_doc {
            while kept.last().is_some_and(|t| matches!(t, TokenTree::Punct(p) if "#!".contains(p.as_char()))) {
                kept.pop();
            }
        } else {
            kept.push(proc_macro2::Group::new(group.delimiter(), without_docs(&group.stream())).into());
        }
    }
    kept.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_ignores_comments_and_layout() {
        let hash_of = |text| hash(&[Source::parse("crates/core/codec/src/a.rs", text).expect("parse the test source")]);
        let code = hash_of("//! Head.\n/// Doc.\nconst A: u8 = 1;");
        assert_eq!(code, hash_of("//! Other head.\n// Why.\n/// Other\n/// doc.\nconst A: u8\n    = 1;"));
        assert_ne!(code, hash_of("//! Head.\n/// Doc.\nconst A: u8 = 2;"));
        assert_ne!(hash_of("fn f() { g(!a[0]) }"), hash_of("fn f() { g(a[0]) }"));
    }

    #[test]
    fn page_must_contain_the_hash() {
        let sources = [Source::parse("crates/core/codec/src/a.rs", "const A: u8 = 1;").expect("parse the test source")];
        let line = format!("{HASH_PREFIX}{:016x}`", hash(&sources));
        assert!(check(&sources, &format!("# Wire\n\n{line}\n")).is_empty());
        assert_eq!(check(&sources, "# Wire\n").len(), 1);
    }
}
