//! The interpolation of variables, and the files that define them.
//!
//! Source: The Compose Specification, "Interpolation" and "Env_file format".

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;

const MAX_FILE_BYTES: u64 = 1 << 20;
/// How deeply defaults may be nested.
const MAX_DEPTH: usize = 16;
/// The longest result of an interpolation, in bytes. Variables that refer to each other can double it with each line.
const MAX_VALUE_BYTES: usize = 1 << 20;

/// The same for all values of an environment file, and for what variables add to a project's files.
pub(crate) const MAX_TOTAL_BYTES: usize = 4 << 20;
pub(crate) const TOTAL_TOO_LARGE: &str = "the variables expand to more than 4 MiB in all";

/// Variables by name.
#[derive(Clone, Debug, Default)]
pub struct Variables(pub BTreeMap<String, String>);

/// Reads a regular UTF-8 file of at most 1 MiB.
///
/// Fails if the file cannot be read, or is not such a file.
pub fn read_text(path: &Path) -> std::io::Result<String> {
    if !path.metadata()?.is_file() {
        return Err(std::io::Error::other("not a regular file"));
    }
    let mut text = String::new();
    match std::fs::File::open(path)?.take(MAX_FILE_BYTES + 1).read_to_string(&mut text)? as u64 {
        ..=MAX_FILE_BYTES => Ok(text),
        _ => Err(std::io::Error::other("larger than 1 MiB")),
    }
}

/// Splits `text` after the name of a variable.
fn split_name(text: &str) -> (&str, &str) {
    let is_in_name =
        |(index, c): &(usize, char)| *c == '_' || c.is_ascii_alphabetic() || (*index > 0 && c.is_ascii_digit());
    text.split_at(text.char_indices().take_while(is_in_name).count())
}

/// Splits `text` at the brace that closes an opening one before it.
fn split_braces(text: &str) -> Option<(&str, &str)> {
    let mut depth = 1;
    let end = text.find(|c| {
        depth += i32::from(c == '{') - i32::from(c == '}');
        depth == 0
    })?;
    Some((&text[..end], &text[end + 1..]))
}

impl Variables {
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Replaces `$NAME` and `${NAME}`, the forms with `-`, `?` or `+`, and `$$`. Adds the variables that are used without
    /// a default and are not set to `unset`.
    pub(crate) fn interpolate(&self, text: &str, unset: &mut BTreeSet<String>) -> Result<String, String> {
        self.expand(text, unset, 0)
    }

    fn expand(&self, mut text: &str, unset: &mut BTreeSet<String>, depth: usize) -> Result<String, String> {
        let mut result = String::new();
        while let Some((before, after)) = text.split_once('$') {
            let (value, rest) = match (after.strip_prefix('{'), split_name(after)) {
                (Some(inside), _) => {
                    let (expression, rest) = split_braces(inside).ok_or("`${` has no closing brace")?;
                    (self.evaluate(expression, unset, depth)?, rest)
                }
                (None, ("", _)) => ("$".into(), after.strip_prefix('$').unwrap_or(after)),
                (None, (name, rest)) => (self.evaluate(name, unset, depth)?, rest),
            };
            result = result + before + &value;
            text = rest;
            if result.len() > MAX_VALUE_BYTES {
                return Err("the value is larger than 1 MiB".into());
            }
        }
        Ok(result + text)
    }

    /// Returns the value of what is between `${` and `}`.
    fn evaluate(&self, expression: &str, unset: &mut BTreeSet<String>, depth: usize) -> Result<String, String> {
        let (name, rest) = split_name(expression);
        // With a colon, an empty variable counts as not set.
        let value = self.get(name).filter(|value| !value.is_empty() || !rest.starts_with(':'));
        let operation = if name.is_empty() { None } else { rest.strip_prefix(':').unwrap_or(rest).split_at_checked(1) };
        match (operation, value) {
            _ if depth > MAX_DEPTH => Err("the variables are nested too deeply".into()),
            (None, None) if rest.is_empty() && !name.is_empty() => {
                unset.insert(name.into());
                Ok(String::new())
            }
            (None, Some(value)) if rest.is_empty() => Ok(value.into()),
            (Some(("-" | "?", _)), Some(value)) => Ok(value.into()),
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => self.expand(word, unset, depth + 1),
            (Some(("+", _)), None) => Ok(String::new()),
            (Some(("?", message)), None) => {
                Err(format!("the variable {name} has no value: {}", self.expand(message, unset, depth + 1)?))
            }
            _ => Err("`${…}` has no valid variable".into()),
        }
    }
}

/// Splits `text` after a string whose opening `quote` was just before it, and resolves the string's escapes.
fn split_quoted(text: &str, quote: char) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.chars();
    loop {
        match (chars.next()?, quote) {
            (c, _) if c == quote => return Some((value, chars.as_str())),
            ('\\', _) => match (chars.next()?, quote) {
                (c, _) if c == quote => value.push(c),
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('\\', '"') => value.push('\\'),
                ('$', '"') => value.push_str("$$"),
                (c, _) => value.extend(['\\', c]),
            },
            (c, _) => value.push(c),
        }
    }
}

/// Parses a `.env` file or an `env_file`. A value may refer to `outer` and to earlier lines, and a name without a value
/// takes the one in `outer`. The error has the line number and the cause, but no value.
///
/// Fails if a name is invalid, a quote is not closed or an interpolation fails, or if the values exceed 4 MiB in
/// total.
pub fn parse_env_file(text: &str, outer: &Variables) -> Result<Variables, (usize, String)> {
    let mut defined = Variables::default();
    let mut visible = outer.clone();
    let mut total_bytes = 0;
    let mut rest = text.trim_start_matches('\u{feff}');
    loop {
        rest = rest.trim_start();
        let start = text.len() - rest.len();
        let error = |cause: &str| (text[..start].matches('\n').count() + 1, cause.to_owned());
        let (line, next) = rest.split_once('\n').unwrap_or((rest, ""));
        if rest.is_empty() {
            return Ok(defined);
        } else if line.starts_with('#') {
            rest = next;
            continue;
        }
        let separator = line.find(['=', ':']);
        let name = line[..separator.unwrap_or(line.len())].trim_start_matches("export ").trim();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(error("expected NAME=VALUE"));
        }
        let interpolate = |raw: &str| visible.interpolate(raw, &mut BTreeSet::new()).map_err(|cause| error(&cause));
        let after = separator.map(|at| rest[at + 1..].trim_start_matches([' ', '\t']));
        let value = match after.map(|after| (after, after.chars().next())) {
            None => {
                rest = next;
                outer.get(name).map(Into::into)
            }
            Some((after, Some(quote @ ('"' | '\'')))) => {
                let (raw, tail) = split_quoted(&after[1..], quote).ok_or_else(|| error("the quote is not closed"))?;
                rest = tail;
                Some(if quote == '"' { interpolate(&raw)? } else { raw })
            }
            Some((after, _)) => {
                rest = next;
                Some(
                    after
                        .split(['\n'])
                        .next()
                        .and_then(|value| value.split(" #").next())
                        .map_or(Ok(String::new()), |raw| interpolate(raw.trim_end()))?,
                )
            }
        };
        if let Some(value) = value {
            total_bytes += value.len();
            if total_bytes > MAX_TOTAL_BYTES {
                return Err(error(TOTAL_TOO_LARGE));
            }
            visible.0.extend(outer.get(name).is_none().then(|| (name.into(), value.clone())));
            defined.0.insert(name.into(), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn variables() -> Variables {
        Variables([("SET", "value"), ("EMPTY", "")].map(|(name, value)| (name.into(), value.into())).into())
    }

    #[test]
    fn interpolation_equals_that_of_a_posix_shell() {
        let forms = ["$V.", "${V}x", "${V-d}", "${V:-d}", "${V+r}", "${V:+r}", "${V:-${SET}-${NONE:-n}}", "a $ b"];
        for text in forms.iter().flat_map(|form| ["SET", "EMPTY", "NONE"].map(|name| form.replace('V', name))) {
            let mut shell = std::process::Command::new("/bin/sh");
            let output =
                shell.env_clear().envs(variables().0).args(["-c", &format!("printf %s \"{text}\"")]).output().unwrap();
            assert_eq!(
                variables().interpolate(&text, &mut BTreeSet::new()).unwrap().as_bytes(),
                output.stdout,
                "{text}"
            );
        }
        for text in
            ["${NONE?}", "${EMPTY:?x}", "${", "${}", "${1}", "${SET:}", "${SET/a/b}", "${SETé}", &"${X:-".repeat(99)]
        {
            assert!(variables().interpolate(text, &mut BTreeSet::new()).is_err(), "{text}");
        }
    }

    #[test]
    fn env_file_has_quotes_comments_and_references() {
        let text = "# c\r\nexport A = 1 # c\r\nB='$A\\n#' # c\nC=\"$A\\n\\\"\\$SET\nz\"\nD=a#$SET\nSET\nNONE\nE=\nF: 2";
        let parsed: Vec<_> = parse_env_file(text, &variables())
            .unwrap()
            .0
            .into_iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        assert_eq!(parsed, ["A=1", "B=$A\\n#", "C=1\n\"$SET\nz", "D=a#value", "E=", "F=2", "SET=value"]);
        assert_eq!(parse_env_file("A=1\n\nB='x", &variables()).unwrap_err().0, 3);
        let bomb: String = (0..40).map(|n| format!("V{}=x${{V{n}}}${{V{n}}}\n", n + 1)).collect();
        assert!(parse_env_file(&bomb, &variables()).is_err());
    }
}
