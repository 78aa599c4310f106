//! Parsed Rust files, which most rules work on.

use super::Problems;
use super::tree::Tree;
use proc_macro2::{TokenStream, TokenTree};

/// A parsed Rust file.
pub(crate) struct Source {
    /// Its path, relative to the root.
    pub(crate) path: String,
    pub(crate) text: String,
    pub(crate) file: syn::File,
    /// Its tokens; doc comments are `doc` attributes.
    pub(crate) tokens: TokenStream,
}

impl Source {
    /// Parses all Rust files of the tree, and adds a problem for each that does not parse.
    pub(crate) fn parse_all(tree: &Tree, problems: &mut Problems) -> Vec<Self> {
        let rust = tree.texts().filter(|(path, _)| path.ends_with(".rs"));
        rust.filter_map(|(path, text)| match Self::parse(path, text) {
            Ok(source) => Some(source),
            Err(error) => {
                let line = error.span().start().line;
                problems.push(format!("{path}:{line}: does not parse: {error}"));
                None
            }
        })
        .collect()
    }

    /// Parses one file.
    pub(crate) fn parse(path: &str, text: &str) -> syn::Result<Self> {
        let tokens: TokenStream = text.parse().map_err(syn::Error::from)?;
        Ok(Self { path: path.into(), text: text.into(), file: syn::parse2(tokens.clone())?, tokens })
    }
}

/// Calls `visit` with every token, depth first. A group is visited before its contents.
pub(crate) fn each_token(tokens: &TokenStream, visit: &mut impl FnMut(&TokenTree)) {
    for token in tokens.clone() {
        visit(&token);
        if let TokenTree::Group(group) = &token {
            each_token(&group.stream(), visit);
        }
    }
}
