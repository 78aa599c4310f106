//! A YAML document as a tree whose nodes know their key and their line, so that every error can name both.

use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value as Json;
use serde_saphyr::{Options, Spanned};
use std::fmt;

/// Deeper nesting would only exhaust the stack.
const MAX_DEPTH: usize = 32;

/// Why a file is refused.
#[derive(Debug)]
pub(crate) struct Invalid {
    pub(crate) line: u64,
    /// The dotted path of the key.
    pub(crate) path: String,
    pub(crate) cause: String,
    pub(crate) hint: String,
}

pub(crate) type Parsed<T> = Result<T, Invalid>;

#[derive(Debug)]
pub(crate) struct Node {
    line: u64,
    path: String,
    value: Value,
}

#[derive(Debug)]
enum Value {
    /// Null, a Boolean, a number or a string.
    Scalar(Json),
    List(Vec<Node>),
    Map(Vec<(String, Node)>),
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
        while let Some(item) = items.next_element::<Spanned<Value>>()? {
            nodes.push(Node { line: item.defined.line(), path: String::new(), value: item.value });
        }
        Ok(Value::List(nodes))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut nodes = Vec::new();
        while let Some((key, value)) = entries.next_entry::<Spanned<String>, Value>()? {
            nodes.push((key.value, Node { line: key.defined.line(), path: String::new(), value }));
        }
        Ok(Value::Map(nodes))
    }
}

impl<'de> Deserialize<'de> for Value {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ValueVisitor)
    }
}

/// Replaces the variables in a string, or returns why that is not possible.
type Interpolate<'a> = &'a mut dyn FnMut(&str) -> Result<String, String>;

/// Parses a document, resolves its aliases and merge keys, and interpolates its string values.
pub(crate) fn parse(text: &str, interpolate: Interpolate<'_>) -> Parsed<Node> {
    let mut options = Options::default();
    // `restart: no` is a string, as in YAML 1.2. A snippet could show a secret.
    options.strict_booleans = true;
    options.reject_unsupported_tags = true;
    options.with_snippet = false;
    if let Some(budget) = &mut options.budget {
        budget.max_depth = MAX_DEPTH;
    }
    let value = serde_saphyr::from_str_with_options(text, options).map_err(|error| Invalid {
        line: error.location().map_or(1, |location| location.line()),
        path: String::new(),
        cause: format!("invalid YAML: {error}"),
        hint: "check the indentation and the quotes there".into(),
    })?;
    let mut top = Node { line: 1, path: String::new(), value };
    top.finish(interpolate).map(|()| top)
}

impl Node {
    fn finish(&mut self, interpolate: Interpolate<'_>) -> Parsed<()> {
        let Self { line, path, value } = self;
        let children: Vec<_> = match value {
            Value::Scalar(Json::String(text)) => {
                let hint = "set the variable, for example in .env; write $$ for a dollar sign".into();
                *text = interpolate(text).map_err(|cause| Invalid { line: *line, path: path.clone(), cause, hint })?;
                Vec::new()
            }
            Value::Scalar(_) => Vec::new(),
            Value::List(items) => items.iter_mut().map(|item| (path.clone(), item)).collect(),
            Value::Map(entries) => {
                let separator = if path.is_empty() { "" } else { "." };
                entries.iter_mut().map(|(key, node)| (format!("{path}{separator}{key}"), node)).collect()
            }
        };
        children.into_iter().try_for_each(|(path, child)| {
            child.path = path;
            child.finish(interpolate)
        })
    }

    pub(crate) fn invalid(&self, cause: impl Into<String>, hint: impl Into<String>) -> Invalid {
        Invalid { line: self.line, path: self.path.clone(), cause: cause.into(), hint: hint.into() }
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
        self.entries().ok()?.iter().find(|(own, _)| own == key).map(|(_, node)| node)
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

    /// Refuses any value of `key` other than `default`.
    pub(crate) fn require_default(&self, key: &str, default: &str) -> Parsed<()> {
        match self.get(key) {
            Some(node) if node.text()? != default => {
                Err(node.invalid(format!("only {default:?} is supported"), "remove the key"))
            }
            _ => Ok(()),
        }
    }

    /// Refuses all keys of a mapping that are not supported.
    pub(crate) fn check_keys(&self, is_supported: impl Fn(&str) -> bool) -> Parsed<()> {
        let mut refused = self.entries()?.iter().filter(|(key, _)| !is_supported(key));
        let Some((key, first)) = refused.next() else { return Ok(()) };
        let others: String = refused.map(|(key, node)| format!(", nor is `{key}` in line {}", node.line)).collect();
        let hint = match &**key {
            "build" => "build the image with another tool, `pollux image import` it, and name it with `image`",
            "mem_limit" | "deploy" => "remove it, and limit the memory with `x-pollux: { memory: SIZE }`",
            "cpus" => "use `x-pollux: { cpus: N }`",
            "stop_grace_period" => "use `x-pollux: { stop-timeout: DURATION }`",
            "stop_signal" => "use `x-pollux: { stop-signal: SIGNAL }`",
            _ => "remove it; the page \"Compose files\" of the reference lists the supported keys",
        };
        Err(first.invalid(format!("the key is not supported{others}"), hint))
    }

    pub(crate) fn to_json(&self) -> Json {
        match &self.value {
            Value::Scalar(value) => value.clone(),
            Value::List(items) => items.iter().map(Self::to_json).collect(),
            Value::Map(entries) => entries.iter().map(|(key, node)| (key.clone(), node.to_json())).collect(),
        }
    }
}
