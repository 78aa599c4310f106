//! `--format`: Go templates with Docker's functions, and its forms `json` and `table`.
//!
//! Source: Docker's manual, "Format command and log output".

use crate::errors::invalid_argument;
use crate::output::print_columns;
use anyhow::Result;
use gotmpl::{MissingKey, TemplateError, Value};
use pollux_api::Error;
use serde_json::json;

/// A parsed `--format`.
pub struct Format {
    template: gotmpl::Template,
    is_table: bool,
}

fn invalid(error: &TemplateError) -> Error {
    invalid_argument(format!("cannot use the format: {error}"), "`--format json` shows all fields")
}

fn to_json(value: &Value) -> serde_json::Value {
    match value {
        Value::Bool(value) => json!(value),
        Value::Int(number) => json!(number),
        Value::Uint(number) => json!(number),
        Value::Float(number) => json!(number),
        Value::String(text) => json!(**text),
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(fields) => fields.iter().map(|(name, value)| (&**name, to_json(value))).collect(),
        _ => serde_json::Value::Null,
    }
}

/// Docker's additions to the functions of Go.
const FUNCTIONS: [&str; 8] = ["json", "join", "split", "lower", "upper", "title", "pad", "truncate"];

/// Returns `None` if the arguments do not suit the function.
fn call(function: &str, args: &[Value]) -> Option<Value> {
    let count = |value: &Value| usize::try_from(value.as_int()?).ok();
    let text = match (function, args) {
        ("json", [value]) => to_json(value).to_string(),
        ("join", [Value::List(items), Value::String(separator)]) => {
            Vec::from_iter(items.iter().map(Value::to_string)).join(separator)
        }
        ("split", [Value::String(text), Value::String(separator)]) => {
            return Some(Value::List(text.split(&**separator).map(|part| Value::String(part.into())).collect()));
        }
        ("lower", [Value::String(text)]) => text.to_lowercase(),
        ("upper", [Value::String(text)]) => text.to_uppercase(),
        ("title", [Value::String(text)]) => {
            let capitalize = |word: &str| {
                let (first, rest) = word.split_at(word.ceil_char_boundary(1));
                first.to_uppercase() + rest
            };
            text.split_inclusive(' ').map(capitalize).collect()
        }
        ("pad", [Value::String(text), left, right]) => {
            format!("{}{text}{}", " ".repeat(count(left)?.min(1024)), " ".repeat(count(right)?.min(1024)))
        }
        ("truncate", [Value::String(text), len]) => text.chars().take(count(len)?).collect(),
        _ => return None,
    };
    Some(Value::String(text.into()))
}

impl Format {
    pub fn parse(text: &str) -> Result<Self, Error> {
        let text = if text == "json" { "{{json .}}" } else { text };
        let mut template = gotmpl::Template::new("format").missing_key(MissingKey::Error);
        for name in FUNCTIONS {
            let wrong = move || TemplateError::Exec(format!("wrong arguments for {name}"));
            template = template.func(name, move |args| call(name, args).ok_or_else(wrong));
        }
        Ok(Self { template: template.parse(text).map_err(|error| invalid(&error))?, is_table: false })
    }

    /// Parses the format of a list, in which `\t` and `\n` are escapes and `table` asks for columns. `columns` is the
    /// template of the default table.
    pub fn parse_list(text: Option<&str>, columns: &str) -> Result<Self, Error> {
        let (is_table, text) = match text.map(str::trim) {
            None | Some("table") => (true, columns),
            Some(text) => text.strip_prefix("table ").map_or((false, text), |rest| (true, rest.trim_start())),
        };
        // `.Label "NAME"` is a method in Docker, and maps have none.
        let text = text.replace("\\t", "\t").replace("\\n", "\n").replace(".Label \"", "index .LabelMap \"");
        Ok(Self { is_table, ..Self::parse(&text)? })
    }

    pub fn render(&self, item: &serde_json::Value) -> Result<String, Error> {
        let text = gotmpl::to_value(item).and_then(|data| self.template.execute_to_string(&data));
        // Docker's labels are a map of strings, in which a missing one is empty.
        Ok(text.map_err(|error| invalid(&error))?.replace("<no value>", ""))
    }

    /// Prints a line for each item. `headers` has the title of each field.
    pub fn print_list(&self, headers: &serde_json::Value, items: &[serde_json::Value]) -> Result<()> {
        let lines = items.iter().map(|item| self.render(item)).collect::<Result<Vec<_>, _>>()?;
        if !self.is_table {
            for line in lines {
                println!("{line}");
            }
            return Ok(());
        }
        let header = self.render(headers)?;
        let cells = |line: &String| Vec::from_iter(line.split('\t').map(String::from));
        print_columns(&Vec::from_iter(std::iter::once(&header).chain(&lines).map(cells)));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dockers_examples_work() {
        let item =
            json!({ "Args": ["a", "b"], "Name": "web app", "LabelMap": { "k": "v" }, "Nets": { "x": { "IP": 1 } } });
        for (format, expected) in [
            (r#"{{join .Args " , "}}\t{{json .Nets}}"#, "a , b\t{\"x\":{\"IP\":1}}"),
            (r#"{{index (split .Name " ") 1 | upper}} {{title .Name}} {{truncate .Name 3}}"#, "APP Web App web"),
            (r#"{{range .Nets}}{{.IP}}{{end}}{{pad (lower "A") 1 2}}{{.Label "k"}}"#, "1 a  v"),
        ] {
            assert_eq!(Format::parse_list(Some(format), "").and_then(|format| format.render(&item)).unwrap(), expected);
        }
        for format in ["{{.Absent}}", "{{", "{{join 1}}"] {
            assert!(Format::parse(format).and_then(|format| format.render(&item)).is_err(), "{format}");
        }
    }
}
