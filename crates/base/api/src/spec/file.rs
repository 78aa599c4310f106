//! Reads and writes workload specifications as TOML, and adds line numbers to errors.

use super::encoding::decode;
use super::validate::check_version;
use super::{Spec, SpecError};
use crate::error::{Error, ErrorCode};
use serde_json::Value;
use serde_path_to_error::Segment;
use std::io::Read;
use std::ops::Range;
use std::path::{Path, PathBuf};
use toml::de::{DeTable, DeValue};

/// The largest file that is read, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The text of a specification file, kept so that validation errors can report a line number.
#[derive(Clone, Debug)]
pub struct SpecFile {
    path: PathBuf,
    text: String,
}

impl SpecFile {
    /// Reads a regular UTF-8 file of at most 1 MiB.
    ///
    /// Fails with `InvalidSpec` if the file cannot be read, or is not such a file.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let read = || {
            if !path.metadata()?.is_file() {
                return Err(std::io::Error::other("not a regular file"));
            }
            let mut text = String::new();
            if std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)? as u64 > MAX_FILE_BYTES {
                return Err(std::io::Error::other("larger than 1 MiB"));
            }
            Ok(Self::new(std::path::absolute(path)?, text))
        };
        read().map_err(|error| {
            let message = format!("cannot read the specification {}: {error}", path.display());
            Error::new(ErrorCode::InvalidSpec, message).hint("name a TOML file or an image; a program goes after `--`")
        })
    }

    /// A file at `path` that contains `text`.
    #[must_use]
    pub fn new(path: PathBuf, text: String) -> Self {
        Self { path, text }
    }

    /// Parses the file without [`Spec::validate`]. Relative paths are resolved against the file's directory, and the
    /// name defaults to the file's stem.
    ///
    /// Fails with `InvalidSpec` if the text is not TOML, has another version, or has a key or a value that does not
    /// fit a specification.
    pub fn parse(&self) -> Result<Spec, Error> {
        // The keys of another version would be reported as mistakes.
        if let Some(version) = self.version() {
            check_version(version).map_err(|error| self.locate(error))?;
        }
        let value: Value = toml::from_str(&self.text)
            .map_err(|error| self.error_at(error.span().map(|span| span.start), error.message().trim()))?;
        if has_null(&value) {
            return Err(self.error_at(None, "a number is nan or inf"));
        }
        let mut spec =
            decode(&value).map_err(|error| self.error_at(self.offset_of(error.path()), &error.inner().to_string()))?;
        spec.resolve_paths(self.path.parent().unwrap_or(Path::new(".")));
        if self.key_spans().iter().all(|(key, _)| key != "protection.strategy") {
            spec.protection.strategy = spec.machine.default_strategy();
        }
        if spec.name.is_empty() {
            spec.name = self.path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        }
        Ok(spec)
    }

    /// Adds the file and the line of the key to `error`, if the file has that key.
    #[must_use]
    pub fn locate(&self, error: SpecError) -> Error {
        let found = self.key_spans().into_iter().find(|(key, _)| *key == error.key);
        error.into_error(found.map(|(_, span)| self.location(Some(span.start))))
    }

    /// Returns the error for the innermost key around the byte at `offset`.
    fn error_at(&self, offset: Option<usize>, cause: &str) -> Error {
        let keys = self.key_spans();
        let enclosing_keys = keys.iter().filter(|(_, span)| offset.is_some_and(|at| span.contains(&at)));
        let key = enclosing_keys.min_by_key(|(_, span)| span.len()).map(|(key, _)| key.clone());
        let hint = "`pollux run --dry-run` prints a valid file; docs/reference/specification.md lists the keys".into();
        SpecError { key: key.unwrap_or_default(), cause: cause.into(), hint }.into_error(Some(self.location(offset)))
    }

    /// Returns the offset of the last value on `path` that the file has.
    fn offset_of(&self, path: &serde_path_to_error::Path) -> Option<usize> {
        let root = DeValue::Table(DeTable::parse(&self.text).ok()?.into_inner());
        let mut value = &root;
        let mut offset = None;
        for segment in path {
            let child = match segment {
                Segment::Seq { index } => value.get(*index),
                Segment::Map { key } | Segment::Enum { variant: key } => value.get(key.as_str()),
                Segment::Unknown => None,
            };
            let Some(child) = child else { break };
            offset = Some(child.span().start);
            value = child.get_ref();
        }
        offset
    }

    fn version(&self) -> Option<u32> {
        let table = DeTable::parse(&self.text).ok()?.into_inner();
        let number = table.get("version")?.get_ref().as_integer()?;
        u32::from_str_radix(number.as_str(), number.radix()).ok()
    }

    fn location(&self, offset: Option<usize>) -> String {
        let line = |at: usize| self.text.bytes().take(at).filter(|byte| *byte == b'\n').count() + 1;
        format!("{}{}", self.path.display(), offset.map(|at| format!(":{}", line(at))).unwrap_or_default())
    }

    /// Returns the dotted path of each key, with the byte range from its name to the end of its value.
    fn key_spans(&self) -> Vec<(String, Range<usize>)> {
        let mut keys = Vec::new();
        if let Ok(table) = DeTable::parse(&self.text) {
            collect_keys(&DeValue::Table(table.into_inner()), "", &mut keys);
        }
        keys
    }
}

/// TOML has no null. A number that is not finite becomes one, and would count as a missing key.
fn has_null(value: &Value) -> bool {
    match value {
        Value::Array(items) => items.iter().any(has_null),
        Value::Object(table) => table.values().any(has_null),
        _ => value.is_null(),
    }
}

fn collect_keys(value: &DeValue<'_>, prefix: &str, keys: &mut Vec<(String, Range<usize>)>) {
    match value {
        DeValue::Table(table) => {
            for (name, value) in table {
                let key = format!("{prefix}{}", name.get_ref());
                collect_keys(value.get_ref(), &format!("{key}."), keys);
                let name = name.span();
                let value = value.span();
                keys.push((key, name.start.min(value.start)..name.end.max(value.end)));
            }
        }
        DeValue::Array(items) => {
            for item in items.iter() {
                collect_keys(item.get_ref(), prefix, keys);
            }
        }
        _ => {}
    }
}

impl Spec {
    /// Parses the form in which replicas exchange it.
    ///
    /// Fails if `bytes` are not the JSON of a specification. It does not call [`Spec::validate`].
    pub fn from_json(bytes: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(bytes)
    }

    /// The inverse of [`Spec::from_json`]. Fails if a path is not UTF-8.
    pub fn to_json(&self) -> serde_json::Result<Vec<u8>> {
        serde_json::to_vec(self)
    }

    /// The specification as a TOML file. Fails if a path is not UTF-8.
    pub fn to_toml(&self) -> Result<String, Error> {
        toml::to_string(self)
            .map_err(|error| Error::new(ErrorCode::InvalidSpec, format!("cannot write the specification: {error}")))
    }
}
