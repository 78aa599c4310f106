//! A YAML document as a tree whose nodes know their file, their key and their line, so that every error can name them.

use crate::variables::{MAX_TOTAL_BYTES, TOTAL_TOO_LARGE, Variables};
use pollux_api::ByteSize;
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value as Json;
use serde_saphyr::{Options, Spanned, Tagged};
use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

/// Deeper nesting would only exhaust the stack.
const MAX_DEPTH: usize = 32;

/// Why a file is refused.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct Invalid {
    pub(crate) file: PathBuf,
    pub(crate) line: u64,
    /// The dotted path of the key.
    pub(crate) path: String,
    pub(crate) cause: String,
    pub(crate) hint: String,
}

pub(crate) type Parsed<T> = Result<T, Invalid>;

/// What the reader of a project has to tell the user.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    pub(crate) errors: Vec<Invalid>,
    /// The variables that are used without a default, and are not set.
    pub(crate) unset: BTreeSet<String>,
    /// How much longer the variables have made the files.
    interpolated_bytes: usize,
}

impl Findings {
    /// Records an error, so that the rest of the project can still be checked.
    pub(crate) fn check<T>(&mut self, result: Parsed<T>) -> Option<T> {
        result.map_err(|error| self.errors.push(error)).ok()
    }
}

/// The file that a node comes from.
#[derive(Debug, Default)]
pub(crate) struct Origin {
    pub(crate) file: PathBuf,
    /// Where its relative paths start.
    pub(crate) directory: PathBuf,
    pub(crate) variables: Variables,
}

/// How a value combines with the one of an earlier file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Tag {
    Merge,
    /// `!reset` removes the key.
    Reset,
    /// `!override` replaces the value.
    Override,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) origin: Rc<Origin>,
    line: u64,
    path: String,
    pub(crate) tag: Tag,
    pub(crate) value: Value,
}

#[derive(Clone, Debug)]
pub(crate) enum Value {
    /// Null, a Boolean, a number or a string.
    Scalar(Json),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
}

/// Returns a node that [`Node::finish`] completes.
fn unfinished_node<E: serde::de::Error>(line: u64, Tagged(value, tag): Tagged<Value>) -> Result<Node, E> {
    let tag = match tag.as_deref() {
        Some("!reset") => Tag::Reset,
        Some("!override") => Tag::Override,
        Some(other) if !other.starts_with("tag:yaml.org,2002:") => {
            return Err(E::custom(format!("unknown tag {other}")));
        }
        _ => Tag::Merge,
    };
    Ok(Node { origin: Rc::default(), line, path: String::new(), tag, value })
}

struct ValueVisitor;

impl<'de> Visitor<'de> for ValueVisitor {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a YAML value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Scalar(Json::Null))
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(Value::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(Value::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(Value::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(Value::Scalar(value.to_string().into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(Value::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut nodes = Vec::new();
        while let Some(item) = items.next_element::<Spanned<Tagged<Value>>>()? {
            nodes.push(unfinished_node(item.defined.line(), item.value)?);
        }
        Ok(Value::List(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut nodes = Vec::new();
        while let Some((key, value)) = entries.next_entry::<Spanned<String>, Tagged<Value>>()? {
            nodes.push((key.value, unfinished_node(key.defined.line(), value)?));
        }
        Ok(Value::Map(nodes))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

/// Parses a document, resolves its aliases and merge keys, and interpolates its string values.
pub(crate) fn parse(text: &str, origin: Origin, findings: &mut Findings) -> Parsed<Node> {
    let mut options = Options::default();
    // As in Docker's parser, `no` is a string and `0440` is an octal number. A snippet could show a secret.
    options.strict_booleans = true;
    options.legacy_octal_numbers = true;
    options.with_snippet = false;
    if let Some(budget) = &mut options.budget {
        budget.max_depth = MAX_DEPTH;
    }
    let value = serde_saphyr::from_str_with_options(text, options).map_err(|error| Invalid {
        file: origin.file.clone(),
        line: error.location().map_or(1, |location| location.line()),
        path: String::new(),
        cause: format!("invalid YAML: {error}"),
        hint: "check the indentation and the quotes there".into(),
    })?;
    let mut top = Node { origin: Rc::new(origin), line: 1, path: String::new(), tag: Tag::Merge, value };
    top.finish(findings);
    Ok(top)
}

impl Node {
    /// Interpolates a string, or passes the origin and the path on to the children and finishes them.
    fn finish(&mut self, findings: &mut Findings) {
        let mut children = Vec::new();
        match &mut self.value {
            Value::Scalar(_) if findings.interpolated_bytes > MAX_TOTAL_BYTES => {}
            Value::Scalar(Json::String(text)) => match self.origin.variables.interpolate(text, &mut findings.unset) {
                Ok(interpolated) => {
                    findings.interpolated_bytes += interpolated.len().saturating_sub(text.len());
                    *text = interpolated;
                    if findings.interpolated_bytes > MAX_TOTAL_BYTES {
                        findings.errors.push(self.invalid(TOTAL_TOO_LARGE, "move long values to files"));
                        return;
                    }
                }
                Err(cause) => {
                    let hint = "set the variable, for example in .env; write $$ for a dollar sign";
                    findings.errors.push(self.invalid(cause, hint));
                    return;
                }
            },
            Value::Scalar(_) => {}
            Value::List(items) => children.extend(items.iter_mut().map(|item| (self.path.clone(), item))),
            Value::Map(entries) => {
                let separator = if self.path.is_empty() { "" } else { "." };
                children.extend(entries.iter_mut().map(|(key, node)| (format!("{}{separator}{key}", self.path), node)));
            }
        }
        for (path, child) in children {
            child.path = path;
            child.origin = self.origin.clone();
            child.finish(findings);
        }
    }

    /// Returns a node with another value at the same place.
    pub(crate) fn with_value(&self, value: Value) -> Self {
        Self { origin: self.origin.clone(), line: self.line, path: self.path.clone(), tag: self.tag, value }
    }

    pub(crate) fn invalid(&self, cause: impl Into<String>, hint: impl Into<String>) -> Invalid {
        let file = self.origin.file.clone();
        Invalid { file, line: self.line, path: self.path.clone(), cause: cause.into(), hint: hint.into() }
    }

    /// Returns the error for a key that this program does not know.
    pub(crate) fn unknown_key(&self) -> Invalid {
        let hint = "check its spelling, or remove it; the page \"Compose files\" of the reference lists the keys";
        self.invalid("the key is not supported", hint)
    }

    /// Returns the absolute path for a path in this node's file.
    pub(crate) fn resolve(&self, path: impl AsRef<Path>) -> PathBuf {
        let path = path.as_ref();
        let in_home = path.strip_prefix("~").ok().zip(self.origin.variables.get("HOME"));
        let path = in_home.map_or_else(|| path.into(), |(rest, home)| Path::new(home).join(rest));
        self.origin.directory.join(path).components().collect()
    }

    /// The value as an absolute path.
    pub(crate) fn host_path(&self) -> Parsed<PathBuf> {
        Ok(self.resolve(self.text()?))
    }

    /// The value as a Boolean. Docker also accepts the words of YAML 1.1.
    pub(crate) fn flag(&self) -> Parsed<bool> {
        match &*self.text()?.to_ascii_lowercase() {
            "true" | "yes" | "y" | "on" => Ok(true),
            "false" | "no" | "n" | "off" => Ok(false),
            _ => Err(self.expected("true or false")),
        }
    }

    /// Whether `key` is true.
    pub(crate) fn is_set(&self, key: &str) -> Parsed<bool> {
        self.get(key).map_or(Ok(false), Self::flag)
    }

    /// The value as a number of bytes.
    pub(crate) fn size(&self) -> Parsed<ByteSize> {
        ByteSize::parse_docker(&self.text()?).map_err(|cause| self.invalid(cause, "correct the value"))
    }

    /// The value as permission bits: a number, or a string of octal digits.
    pub(crate) fn mode(&self) -> Parsed<u32> {
        let radix = if matches!(self.value, Value::Scalar(Json::Number(_))) { 10 } else { 8 };
        let mode = u32::from_str_radix(self.text()?.trim_start_matches("0o"), radix).ok();
        mode.filter(|mode| *mode <= 0o7777).ok_or_else(|| self.expected("permissions such as 0440"))
    }

    /// The strings of a list, or the one string.
    pub(crate) fn texts(&self) -> Parsed<Vec<String>> {
        self.items_or_self().iter().map(Self::text).collect()
    }

    fn expected(&self, kind: &str) -> Invalid {
        self.invalid(format!("expected {kind}"), "docs/reference/compose.md shows the syntax")
    }

    pub(crate) fn is_null(&self) -> bool {
        matches!(self.value, Value::Scalar(Json::Null))
    }

    pub(crate) fn is_list(&self) -> bool {
        matches!(self.value, Value::List(_))
    }

    pub(crate) fn is_map(&self) -> bool {
        matches!(self.value, Value::Map(_))
    }

    /// A string, a number or a Boolean, as text.
    pub(crate) fn text(&self) -> Parsed<String> {
        match &self.value {
            Value::Scalar(Json::String(text)) => Ok(text.clone()),
            Value::Scalar(other) if !other.is_null() => Ok(other.to_string()),
            _ => Err(self.expected("a string")),
        }
    }

    /// Parses [`Node::text`]. After interpolation, a number or a Boolean is a string.
    pub(crate) fn parse<T: std::str::FromStr<Err: fmt::Display>>(&self) -> Parsed<T> {
        self.text()?.parse().map_err(|error: T::Err| self.invalid(error.to_string(), "correct the value"))
    }

    pub(crate) fn items(&self) -> Parsed<&[Self]> {
        if let Value::List(items) = &self.value { Ok(items) } else { Err(self.expected("a list")) }
    }

    /// The items of a list, or else the node itself.
    pub(crate) fn items_or_self(&self) -> &[Self] {
        self.items().unwrap_or(std::slice::from_ref(self))
    }

    /// The entries of a mapping. Null counts as an empty one.
    pub(crate) fn entries(&self) -> Parsed<&[(String, Self)]> {
        match &self.value {
            Value::Map(entries) => Ok(entries),
            _ if self.is_null() => Ok(&[]),
            _ => Err(self.expected("a mapping")),
        }
    }

    /// The entries of a mapping, or the items of a list of names.
    pub(crate) fn named_entries(&self) -> Parsed<Vec<(String, &Self)>> {
        match self.is_list() {
            true => self.items()?.iter().map(|item| Ok((item.text()?, item))).collect(),
            false => Ok(self.entries()?.iter().map(|(name, node)| (name.clone(), node)).collect()),
        }
    }

    /// The entries of a mapping, or those of a list of `NAME[=VALUE]`.
    pub(crate) fn assignments(&self) -> Parsed<Vec<(String, Option<String>)>> {
        let assignment = |(name, node): (String, &Self)| match name.split_once('=') {
            Some((name, value)) if self.is_list() => Ok((name.into(), Some(value.into()))),
            _ if self.is_list() || node.is_null() => Ok((name, None)),
            _ => Ok((name, Some(node.text()?))),
        };
        self.named_entries()?.into_iter().map(assignment).collect()
    }

    /// The value of `key`, even if it is null.
    pub(crate) fn entry(&self, key: &str) -> Option<&Self> {
        self.entries().ok()?.iter().find(|(name, _)| name == key).map(|(_, node)| node)
    }

    /// The value of `key`, unless it is null.
    pub(crate) fn get(&self, key: &str) -> Option<&Self> {
        self.entry(key).filter(|node| !node.is_null())
    }

    pub(crate) fn require(&self, key: &str) -> Parsed<&Self> {
        self.get(key).ok_or_else(|| self.invalid(format!("the key `{key}` is missing"), "add it"))
    }

    /// Parses the value of `key`, if it has one.
    pub(crate) fn parse_key<T: std::str::FromStr<Err: fmt::Display>>(&self, key: &str) -> Parsed<Option<T>> {
        self.get(key).map(Self::parse).transpose()
    }

    /// Refuses the first key of a mapping that is neither one of `known` nor an extension.
    pub(crate) fn check_keys(&self, known: &[&str]) -> Parsed<()> {
        match self.entries()?.iter().find(|(key, _)| !known.contains(&&**key) && !key.starts_with("x-")) {
            Some((_, node)) => Err(node.unknown_key()),
            None => Ok(()),
        }
    }

    pub(crate) fn to_json(&self) -> Json {
        match &self.value {
            Value::Scalar(value) => value.clone(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Map(entries) => entries.iter().map(|(key, node)| (key.clone(), node.to_json())).collect(),
        }
    }
}
