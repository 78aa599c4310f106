//! Lists the names on which users and stored data depend: those on the reference pages, and the fields and variants of
//! stored JSON. A later version of Pollux may add to such a list.
//!
//! Invariant: no list has the name of a Rust type, or a name in [`PREVIEW`].

use super::{Source, Tree};
use anyhow::{Context, Result};
use quote::ToTokens;
use regex_lite::{Captures, Regex};
use serde_json::Value;
use std::collections::BTreeSet;
use syn::{Attribute, Fields, Item};

/// The commands, groups of flags, flags, tables, keys and paths of the features that the README does not call stable.
const PREVIEW: &[&str] = &[
    r"^pollux (compose|debug|demo|images?|observe|pull|rmi|runner|top|vm)\b",
    r"^(Container images|VMs):$",
    r"^--(backups|checkpoint-interval|epoch-length|image|no-code-patches|orbit|parallel-threads|platform|strategy)$",
    r"^\[+(watch|machine\.(riscv|kvm|native\.(bind|container)))\b|^host of ",
    r"^(backups|bind|checkpoint-interval|container|epoch-length|host|image)$",
    r"^(no-code-patches|orbit|parallel-threads|snapshot|strategy|watch)$",
    r"^/v1/images|/session$",
];

/// The types whose names say how a value is encoded.
const ENCODED_TYPES: &str = r"^([uif]\d+|usize|bool|String|Option|Vec|BTreeMap|BTreeSet)$";

/// Where the names are.
enum Origin {
    /// The types that derive `Deserialize` or `Serialize`, in the files with these prefixes.
    Types(&'static [&'static str]),
    /// The first column of the tables on a page.
    Table(&'static str),
    /// The keys in each section of a page.
    Keys(&'static str),
    /// The commands and flags on a page with help texts.
    Help(&'static str),
    /// The operations of an OpenAPI document, with their parameters and fields.
    OpenApi(&'static str),
}

pub(super) struct Schema {
    pub(super) name: &'static str,
    /// The file and the name of the constant that has its version. Without one, that is the major version of Pollux.
    version: Option<[&'static str; 2]>,
    origin: Origin,
}

pub(super) const SCHEMAS: [Schema; 7] = [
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
            "crates/host/storage/src/",
            "crates/host/replica/src/",
        ]),
    },
    Schema {
        name: "specification",
        version: Some(["crates/base/api/src/spec/mod.rs", "VERSION"]),
        origin: Origin::Keys("docs/reference/specification.md"),
    },
    Schema { name: "api", version: None, origin: Origin::OpenApi("docs/reference/openapi.json") },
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

    /// Returns one line for each name on a page, and for each stored type.
    pub(super) fn lines(&self, tree: &Tree, sources: &[Source]) -> Result<BTreeSet<String>> {
        let page = |path| tree.text(path).with_context(|| format!("cannot find {path}"));
        let mut lines = BTreeSet::new();
        let preview = Regex::new(&PREVIEW.join("|"))?;
        match self.origin {
            Origin::Types(prefixes) => {
                let is_included = |source: &&Source| prefixes.iter().any(|prefix| source.path.starts_with(prefix));
                for item in sources.iter().filter(is_included).flat_map(|source| &source.file.items) {
                    add_item(item, &mut lines);
                }
            }
            Origin::Table(path) => lines.extend(page(path)?.lines().filter_map(first_column).map(String::from)),
            Origin::Keys(path) => add_keys(page(path)?, &preview, &mut lines),
            Origin::Help(path) => add_commands(page(path)?, &preview, &mut lines)?,
            Origin::OpenApi(path) => add_operations(&serde_json::from_str(page(path)?)?, &preview, &mut lines),
        }
        Ok(lines)
    }
}

fn first_column(line: &str) -> Option<&str> {
    Some(line.strip_prefix("| `")?.split_once('`')?.0)
}

fn add_keys(page: &str, preview: &Regex, lines: &mut BTreeSet<String>) {
    let mut section = String::new();
    for line in page.lines() {
        if let Some(heading) = line.strip_prefix("## ") {
            section = heading.replace('`', "");
        }
        if let Some(key) = first_column(line)
            && !preview.is_match(&section)
            && !preview.is_match(key)
        {
            lines.insert(format!("{section} {key}"));
        }
    }
}

fn add_commands(page: &str, preview: &Regex, lines: &mut BTreeSet<String>) -> Result<()> {
    let option = Regex::new(r"^(?:  (-\w), |      )(--[\w-]+)")?;
    let mut command = "";
    let mut group = "";
    for line in page.lines() {
        if line.starts_with("##") {
            command = line.trim_start_matches(['#', ' ']);
            group = "";
            if !preview.is_match(command) {
                lines.insert(command.into());
            }
        } else if line.ends_with(':') && !line.starts_with(' ') {
            group = line;
        }
        let Some(flags) = option.captures(line) else { continue };
        let is_inherited = group == "Global options:" && command != "pollux";
        let is_preview = [command, group, &flags[2]].iter().any(|name| preview.is_match(name));
        if !is_inherited && !is_preview {
            lines.extend(flags.iter().skip(1).flatten().map(|flag| format!("{command} {}", flag.as_str())));
        }
    }
    Ok(())
}

fn members(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn add_operations(document: &Value, preview: &Regex, lines: &mut BTreeSet<String>) {
    for (path, operations) in members(&document["paths"]).filter(|(path, _)| !preview.is_match(path)) {
        for (method, operation) in members(operations) {
            for name in elements(&operation["parameters"]).filter_map(|parameter| parameter["name"].as_str()) {
                lines.insert(format!("{method} {path} parameter.{name}"));
            }
            let responses = members(&operation["responses"]).map(|(status, body)| (status.as_str(), body));
            for (name, body) in responses.chain([("request", &operation["requestBody"])]) {
                let schema = &body["content"]["application/json"]["schema"];
                add_properties(document, schema, &format!("{method} {path} {name}"), lines);
            }
        }
    }
}

/// Adds `path`, and the path of each property and each enumerated value in `schema`, which must not contain itself.
fn add_properties(document: &Value, schema: &Value, path: &str, lines: &mut BTreeSet<String>) {
    lines.insert(path.into());
    // The specification has a list of its own.
    if let Some(reference) = schema["$ref"].as_str()
        && !reference.ends_with("/Spec")
        && let Some(target) = document.pointer(reference.trim_start_matches('#'))
    {
        add_properties(document, target, path, lines);
    }
    lines.extend(elements(&schema["enum"]).map(|value| format!("{path}={value}")));
    for (name, property) in members(&schema["properties"]) {
        add_properties(document, property, &format!("{path}.{name}"), lines);
    }
    let parts = elements(&schema["oneOf"]).chain(elements(&schema["allOf"]));
    for part in parts.chain(schema.get("items")).chain(schema.get("additionalProperties")) {
        add_properties(document, part, path, lines);
    }
}

fn text_of(tokens: &impl ToTokens) -> String {
    tokens.to_token_stream().to_string().replace(' ', "")
}

/// Returns the items of the `serde` attributes, such as `default` and `tag="kind"`.
fn serde_items(attributes: &[Attribute]) -> Vec<String> {
    let mut items = Vec::new();
    for attribute in attributes.iter().filter(|attribute| attribute.path().is_ident("serde")) {
        if let Ok(list) = attribute.meta.require_list() {
            items.extend(text_of(&list.tokens).split(',').map(String::from));
        }
    }
    items
}

fn has_attribute(attributes: &[Attribute], key: &str) -> bool {
    serde_items(attributes).iter().any(|item| item.split('=').next() == Some(key))
}

/// Returns the items that change the names or the nesting in JSON, each after a `#`.
fn encoding(attributes: &[Attribute]) -> String {
    let keys = ["rename", "tag", "content", "untagged", "flatten", "transparent"];
    let items = serde_items(attributes).into_iter().filter(|item| keys.iter().any(|key| item.starts_with(key)));
    items.map(|item| format!("#{item}")).collect()
}

/// Returns a type with `_` for each name that is not encoded.
fn shape(field_type: &syn::Type) -> String {
    let name = Regex::new(r"[\w:]+").expect("the pattern is valid");
    let encoded = Regex::new(ENCODED_TYPES).expect("the pattern is valid");
    let replace = |found: &Captures<'_>| if encoded.is_match(&found[0]) { found[0].to_owned() } else { "_".into() };
    name.replace_all(&text_of(field_type), replace).into()
}

fn is_serialized(attributes: &[Attribute]) -> bool {
    let is_derive = |attribute: &&Attribute| attribute.path().is_ident("derive");
    attributes.iter().filter(is_derive).any(|attribute| text_of(attribute).to_lowercase().contains("serialize"))
}

/// Adds a line for a struct, or for each variant of an enum.
fn add_item(item: &Item, lines: &mut BTreeSet<String>) {
    match item {
        Item::Struct(item) if is_serialized(&item.attrs) => {
            lines.insert(format!("struct{}{}", encoding(&item.attrs), describe_fields(&item.attrs, &item.fields)));
        }
        Item::Enum(item) if is_serialized(&item.attrs) => {
            for variant in &item.variants {
                let fields = describe_fields(&item.attrs, &variant.fields);
                lines.insert(format!("{}{}{}{fields}", variant.ident, encoding(&item.attrs), encoding(&variant.attrs)));
            }
        }
        _ => {}
    }
}

/// Returns ` NAME:SHAPE` for each field. A `?` follows if a version without the field can exchange data with this one.
fn describe_fields(owner: &[Attribute], fields: &Fields) -> String {
    let mut text = String::new();
    for (index, field) in fields.iter().enumerate().filter(|(_, field)| !has_attribute(&field.attrs, "skip")) {
        let name = field.ident.as_ref().map_or_else(|| index.to_string(), ToString::to_string);
        let shape = shape(&field.ty);
        text += &format!(" {name}:{shape}{}", encoding(&field.attrs));
        let has_default =
            shape.starts_with("Option<") || has_attribute(&field.attrs, "default") || has_attribute(owner, "default");
        let is_refused =
            has_attribute(owner, "deny_unknown_fields") && !has_attribute(&field.attrs, "skip_serializing_if");
        if field.ident.is_some() && has_default && !is_refused {
            text.push('?');
        }
    }
    text
}

/// Returns whether the line `current` is `released` with further optional fields.
fn extends(current: &str, released: &str) -> bool {
    let current = BTreeSet::from_iter(current.split(' '));
    let released = BTreeSet::from_iter(released.split(' '));
    current.is_superset(&released) && current.difference(&released).all(|field| field.ends_with('?'))
}

/// Returns a problem for each line of `released` that `current` neither has nor extends.
pub(super) fn incompatibilities(released: &BTreeSet<String>, current: &BTreeSet<String>) -> Vec<String> {
    let lost = released.difference(current).filter(|old| !current.iter().any(|new| extends(new, old)));
    lost.map(|line| format!("`{line}` is gone, has changed, or has a new field that is not optional")).collect()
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
        assert_eq!(count(released, "struct A { #[serde(rename = \"c\")] a: u8, b: Vec<u8> }"), 1);
        assert_eq!(count(released, "struct A { a: String, b: Vec<u8> }"), 1);
        assert_eq!(count("struct A { a: Vec<B> }", "struct C { a: Vec<module::D> }"), 0);
        assert_eq!(count("enum E { A(u8) }", "enum E { B { b: u8 }, A(u8) }"), 0);
        assert_eq!(count("enum E { A(u8) }", "enum E { A(u8, Option<u8>) }"), 1);
    }

    fn preview() -> Regex {
        Regex::new(&PREVIEW.join("|")).expect("the patterns are valid")
    }

    #[test]
    fn stable_flags_belong_to_their_command() {
        let mut lines = BTreeSet::new();
        let page = "## pollux rm\n  -f, --force  Text\n      --all\n      --orbit\nVMs:\n      --kvm\n\
                    Global options:\n      --json\n### pollux debug gdb\n      --at\n";
        add_commands(page, &preview(), &mut lines).expect("parse the page");
        assert!(lines.iter().eq(["pollux rm", "pollux rm --all", "pollux rm --force", "pollux rm -f"]));
    }

    #[test]
    fn keys_in_preview_are_left_out() {
        let mut lines = BTreeSet::new();
        let page = "## `[protection]`\n| `enabled` |\n| `strategy` |\n## `[[machine.riscv.disk]]`\n| `path` |\n";
        add_keys(page, &preview(), &mut lines);
        assert!(lines.iter().eq(["[protection] enabled"]));
    }

    #[test]
    fn fields_of_the_api_are_named_by_their_paths() {
        let document = serde_json::from_str(include_str!("../../../docs/reference/openapi.json")).expect("parse it");
        let mut lines = BTreeSet::new();
        add_operations(&document, &preview(), &mut lines);
        assert!(lines.contains("get /v1/workloads 200.cause"));
        assert!(!lines.iter().any(|line| line.contains("WorkloadInfo") || line.contains("/session")));
    }
}
