//! Lists the names of which an extensible format or interface consists: the fields and variants of its types, or the names
//! on its reference page. A later version of Pollux may add to such a list.

use super::{Source, Tree};
use anyhow::{Context, Result};
use quote::ToTokens;
use regex_lite::Regex;
use std::collections::BTreeSet;
use syn::{Attribute, Fields, Item};

/// Where the names are.
enum Origin {
    /// The types that derive `Deserialize` or `Serialize`, in the files with these prefixes.
    Types(&'static [&'static str]),
    /// The first column of the tables on a page.
    Table(&'static str),
    /// The commands and flags on a page with help texts.
    Help(&'static str),
}

pub(super) struct Schema {
    pub(super) name: &'static str,
    /// The file and the name of the constant that has its version. Without one, that is the major version of Pollux.
    version: Option<[&'static str; 2]>,
    origin: Origin,
}

pub(super) const SCHEMAS: [Schema; 7] = [
    Schema {
        name: "runner-state",
        version: Some(["crates/machines/native/src/runner.rs", "STATE_VERSION"]),
        origin: Origin::Types(&[
            "crates/core/types/src/",
            "crates/core/view/src/output.rs",
            "crates/machines/libos/src/",
            "crates/machines/native/src/sandbox/",
            "crates/machines/volume/src/",
        ]),
    },
    Schema {
        name: "records",
        version: Some(["crates/core/cluster/src/desired.rs", "RECORD_FORMAT"]),
        origin: Origin::Types(&[
            "crates/core/cluster/src/",
            "crates/apps/daemon/src/store/",
            "crates/apps/daemon/src/network/",
        ]),
    },
    Schema {
        name: "state-directory",
        version: Some(["crates/apps/daemon/src/host/config.rs", "HOST_FORMAT"]),
        origin: Origin::Types(&[
            "crates/apps/daemon/src/host/",
            "crates/apps/daemon/src/http/listener.rs",
            "crates/apps/daemon/src/reconcile/",
            "crates/host/registry/src/",
            "crates/host/storage/src/",
            "crates/host/vmm/src/",
        ]),
    },
    Schema {
        name: "api",
        version: Some(["crates/base/api/src/spec/mod.rs", "VERSION"]),
        origin: Origin::Types(&["crates/base/api/src/", "crates/apps/daemon/src/http/"]),
    },
    Schema { name: "commands", version: None, origin: Origin::Help("docs/reference/commands.md") },
    Schema { name: "errors", version: None, origin: Origin::Table("docs/reference/errors.md") },
    Schema { name: "metrics", version: None, origin: Origin::Table("docs/reference/metrics.md") },
];

impl Schema {
    pub(super) fn version(&self, tree: &Tree) -> Result<String> {
        let Some([path, name]) = self.version else { return Ok(env!("CARGO_PKG_VERSION_MAJOR").into()) };
        let pattern = Regex::new(&format!(r"const {name}: u32 = (\d+);"))?;
        let found = tree.text(path).and_then(|text| pattern.captures(text));
        Ok(found.with_context(|| format!("cannot find {name} in {path}"))?[1].into())
    }

    /// Returns one line for each name. A type's line is `TYPE ATTRIBUTES`, and a field's `TYPE.FIELD: ITS-TYPE ATTRIBUTES`.
    pub(super) fn lines(&self, tree: &Tree, sources: &[Source]) -> Result<BTreeSet<String>> {
        let page = |path| tree.text(path).with_context(|| format!("cannot find {path}"));
        let mut lines = BTreeSet::new();
        match self.origin {
            Origin::Types(prefixes) => {
                let is_included = |source: &&Source| prefixes.iter().any(|prefix| source.path.starts_with(prefix));
                for item in sources.iter().filter(is_included).flat_map(|source| &source.file.items) {
                    add_item(item, &mut lines);
                }
            }
            Origin::Table(path) => {
                let names = page(path)?.lines().filter_map(|line| line.strip_prefix("| `")?.split_once('`'));
                lines.extend(names.map(|(name, _)| name.into()));
            }
            Origin::Help(path) => add_commands(page(path)?, &mut lines)?,
        }
        Ok(lines)
    }
}

fn add_commands(page: &str, lines: &mut BTreeSet<String>) -> Result<()> {
    let option = Regex::new(r"^(?:  (-\w), |      )(--[\w-]+)")?;
    let mut command = "";
    let mut is_global = false;
    for line in page.lines() {
        if line.starts_with("##") {
            command = line.trim_start_matches(['#', ' ']);
            is_global = false;
            lines.insert(command.into());
        }
        is_global |= line == "Global options:" && command != "pollux";
        if let Some(flags) = option.captures(line).filter(|_| !is_global) {
            lines.extend(flags.iter().skip(1).flatten().map(|flag| format!("{command} {}", flag.as_str())));
        }
    }
    Ok(())
}

fn text_of(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().replace(' ', "")
}

/// Returns the `serde` attributes, each after a space.
fn serde_attributes(attributes: &[Attribute]) -> String {
    let own = attributes.iter().filter(|attribute| attribute.path().is_ident("serde"));
    own.map(|attribute| format!(" {}", text_of(&attribute.meta))).collect()
}

fn is_serialized(attributes: &[Attribute]) -> bool {
    let is_derive = |attribute: &&Attribute| attribute.path().is_ident("derive");
    attributes.iter().filter(is_derive).any(|attribute| text_of(attribute).to_lowercase().contains("serialize"))
}

fn add_item(item: &Item, lines: &mut BTreeSet<String>) {
    match item {
        Item::Struct(item) if is_serialized(&item.attrs) => {
            add_fields(&item.ident.to_string(), &item.attrs, &item.fields, lines);
        }
        Item::Enum(item) if is_serialized(&item.attrs) => {
            lines.insert(format!("{}{}", item.ident, serde_attributes(&item.attrs)));
            for variant in &item.variants {
                add_fields(&format!("{}::{}", item.ident, variant.ident), &variant.attrs, &variant.fields, lines);
            }
        }
        _ => {}
    }
}

fn add_fields(owner: &str, attributes: &[Attribute], fields: &Fields, lines: &mut BTreeSet<String>) {
    lines.insert(format!("{owner}{}", serde_attributes(attributes)));
    for (index, field) in fields.iter().enumerate() {
        let name = field.ident.as_ref().map_or_else(|| index.to_string(), ToString::to_string);
        let attributes = serde_attributes(&field.attrs);
        if !attributes.contains("(skip)") && !attributes.contains("(skip,") {
            lines.insert(format!("{owner}.{name}: {}{attributes}", text_of(&field.ty)));
        }
    }
}

/// Returns whether one of the `serde` attributes in a line has the key `key`.
fn has_attribute(line: &str, key: &str) -> bool {
    let attributes = line.split(' ').filter_map(|word| word.strip_prefix("serde(")?.strip_suffix(')'));
    let mut items = attributes.flat_map(|attribute| attribute.split(','));
    items.any(|item| item.split('=').next() == Some(key))
}

/// Returns why `current` cannot read everything that `released` describes, or why `released` cannot read what `current`
/// writes without a new feature.
pub(super) fn incompatibilities(released: &BTreeSet<String>, current: &BTreeSet<String>) -> Vec<String> {
    let mut problems =
        Vec::from_iter(released.difference(current).map(|line| format!("`{line}` has changed or is gone")));
    for line in current.difference(released) {
        let Some((owner, field)) = line.split_once('.') else { continue };
        let is_owner = |other: &&String| other.split(' ').next() == Some(owner);
        let Some(owner_line) = released.iter().find(is_owner) else { continue };
        let is_named = !field.starts_with(|first: char| first.is_ascii_digit());
        let has_default =
            field.contains(": Option<") || has_attribute(field, "default") || has_attribute(owner_line, "default");
        if !is_named || !has_default {
            problems.push(format!("`{line}` is new, and has no default"));
        } else if has_attribute(owner_line, "deny_unknown_fields") && !has_attribute(field, "skip_serializing_if") {
            problems.push(format!("`{line}` is new and always written, and the release refuses unknown fields"));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lines_of(body: &str) -> BTreeSet<String> {
        let text = format!("#[derive(Serialize)] {body}");
        let mut lines = BTreeSet::new();
        for item in &Source::parse("a.rs", &text).expect("parse the test source").file.items {
            add_item(item, &mut lines);
        }
        lines
    }

    #[test]
    fn only_variants_and_fields_with_a_default_may_be_added() {
        let count = |released: &str, current: &str| incompatibilities(&lines_of(released), &lines_of(current)).len();
        let released = "struct A { a: u8, b: Vec<u8> }";
        assert_eq!(count(released, "struct A { /** Text. */ b: Vec<u8>, a: u8, c: Option<u8> }"), 0);
        assert_eq!(count(released, "struct A { a: u8, b: Vec<u8>, #[serde(default)] c: u8, #[serde(skip)] d: u8 }"), 0);
        assert_eq!(count(released, "struct A { a: u8, b: Vec<u8>, c: u8 }"), 1);
        assert_eq!(count(released, "struct A { a: u8, b: Vec<u8>, default_route: u8 }"), 1);
        let skipped = "#[serde(skip_serializing_if = \"is_default\")]";
        assert_eq!(count(released, &format!("struct A {{ a: u8, b: Vec<u8>, {skipped} c: u8 }}")), 1);
        let strict = |fields: &str| format!("#[serde(deny_unknown_fields)] struct A {{ {fields} }}");
        assert_eq!(count(&strict(""), &strict("c: Option<u8>")), 1);
        assert_eq!(count(&strict(""), &strict(&format!("{skipped} c: Option<u8>"))), 0);
        assert_eq!(count(released, "struct A { a: u8 }"), 1);
        assert_eq!(count(released, "struct A { #[serde(rename = \"c\")] a: u8, b: Vec<u8> }"), 2);
        assert_eq!(count("enum E { A(u8) }", "enum E { B { b: u8 }, A(u8) }"), 0);
        assert_eq!(count("enum E { A(u8) }", "enum E { A(u8, Option<u8>) }"), 1);
    }

    #[test]
    fn flags_belong_to_their_command() {
        let mut lines = BTreeSet::new();
        let page = "## pollux rm\n  -f, --force  Text\n      --all\nGlobal options:\n      --json\n";
        add_commands(page, &mut lines).expect("parse the page");
        assert!(lines.iter().eq(["pollux rm", "pollux rm --all", "pollux rm --force", "pollux rm -f"]));
    }
}
