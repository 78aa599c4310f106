//! Reads the files of a project into one document: resolves `extends` and `include`, and applies the overrides.
//!
//! Source: The Compose Specification, "extends" and "Include".

use crate::merge::{merge, remove_reset_keys};
use crate::variables::{Variables, parse_env_file, read_text};
use crate::yaml::{self, Findings, Invalid, Node, Origin, Parsed, Value};
use std::path::{Path, PathBuf};

/// The most files that one project may read, and the longest chain of `extends` or `include`. Both end a cycle.
const MAX_FILES: usize = 512;
const MAX_CHAIN: usize = 16;
/// The top-level keys whose entries an included project adds.
const RESOURCE_KEYS: [&str; 5] = ["services", "volumes", "networks", "configs", "secrets"];

/// Returns `outer` and the variables of `files`. A later file overrides an earlier one, and `outer` overrides all.
pub(crate) fn read_variables(files: &[PathBuf], outer: &Variables) -> Parsed<Variables> {
    let mut variables = outer.clone();
    let mut defined = Variables::default();
    for file in files {
        let invalid = |line: usize, cause: String, hint: &str| Invalid {
            file: file.clone(),
            line: line as u64,
            path: String::new(),
            cause,
            hint: hint.into(),
        };
        let text = read_text(file).map_err(|error| invalid(1, error.to_string(), "check the path"))?;
        let parsed =
            parse_env_file(&text, &variables).map_err(|(line, cause)| invalid(line, cause, "correct that line"))?;
        defined.0.extend(parsed.0);
        variables.0 = defined.0.clone().into_iter().chain(outer.0.clone()).collect();
    }
    Ok(variables)
}

/// Returns the file `.env` in `directory`, if there is one.
pub(crate) fn default_env_files(directory: &Path) -> Vec<PathBuf> {
    Vec::from_iter(Some(directory.join(".env")).filter(|file| file.is_file()))
}

pub(crate) struct Loader<'a> {
    pub(crate) findings: &'a mut Findings,
    /// Returns the text of a Compose file.
    pub(crate) read: &'a dyn Fn(&Path) -> std::io::Result<String>,
    pub(crate) file_count: usize,
}

fn entries_mut(node: &mut Node) -> Parsed<&mut Vec<(String, Node)>> {
    node.entries()?;
    if node.is_null() {
        node.value = Value::Map(Vec::new());
    }
    match &mut node.value {
        Value::Map(entries) => Ok(entries),
        _ => unreachable!("`entries` accepts only a mapping and null"),
    }
}

impl Loader<'_> {
    fn parse_file(&mut self, file: &Path, directory: &Path, variables: &Variables) -> Parsed<Node> {
        let invalid = |cause: String, hint: &str| Invalid {
            file: file.into(),
            line: 1,
            path: String::new(),
            cause,
            hint: hint.into(),
        };
        self.file_count += 1;
        if self.file_count > MAX_FILES {
            return Err(invalid(format!("the project reads more than {MAX_FILES} files"), "use fewer"));
        }
        let text = (self.read)(file).map_err(|error| invalid(error.to_string(), "check the path"))?;
        let origin = Origin { file: file.into(), directory: directory.into(), variables: variables.clone() };
        let top = yaml::parse(&text, origin, self.findings)?;
        top.entries()?;
        Ok(top)
    }

    /// Returns the document of `files`, which must not be empty. `depth` counts the includes that have led to them.
    pub(crate) fn load(
        &mut self,
        files: &[PathBuf],
        directory: &Path,
        variables: &Variables,
        depth: usize,
    ) -> Parsed<Node> {
        let mut document = None;
        for file in files {
            let mut top = self.parse_file(file, directory, variables)?;
            self.resolve_extends(&mut top)?;
            self.resolve_includes(&mut top, depth)?;
            document = Some(match document {
                Some(earlier) => merge(earlier, top),
                None => top,
            });
        }
        let mut document = document.expect("a project has a file");
        remove_reset_keys(&mut document);
        Ok(document)
    }

    fn resolve_extends(&mut self, top: &mut Node) -> Parsed<()> {
        let original = top.clone();
        let Some((_, services)) = entries_mut(top)?.iter_mut().find(|(key, _)| key == "services") else {
            return Ok(());
        };
        for (_, service) in entries_mut(services)? {
            match self.extended(service, &original, 0) {
                Ok(extended) => *service = extended,
                Err(error) => self.findings.errors.push(error),
            }
        }
        Ok(())
    }

    /// Returns `service`, which is in the document `top`, combined with the one that it extends.
    fn extended(&mut self, service: &Node, top: &Node, depth: usize) -> Parsed<Node> {
        let Some(extends) = service.get("extends") else { return Ok(service.clone()) };
        if depth == MAX_CHAIN {
            return Err(extends.invalid("the services extend each other", "remove one `extends`"));
        }
        let mut name = extends;
        let mut other_top = None;
        if extends.is_map() {
            extends.check_keys(&["service", "file"])?;
            name = extends.require("service")?;
            if let Some(file) = extends.get("file").map(Node::host_path).transpose()? {
                other_top = Some(self.parse_file(&file, &file.with_file_name(""), &service.origin.variables)?);
            }
        }
        let top = other_top.as_ref().unwrap_or(top);
        let name = name.text()?;
        let base = top.get("services").and_then(|services| services.entry(&name));
        let base = base.ok_or_else(|| extends.invalid(format!("{name:?} is not defined"), "name a service"))?;
        let mut merged = service.with_value(merge(self.extended(base, top, depth + 1)?, service.clone()).value);
        entries_mut(&mut merged)?.retain(|(key, _)| key != "extends");
        Ok(merged)
    }

    fn resolve_includes(&mut self, top: &mut Node, depth: usize) -> Parsed<()> {
        let Some(includes) = top.get("include").cloned() else { return Ok(()) };
        entries_mut(top)?.retain(|(key, _)| key != "include");
        if depth == MAX_CHAIN {
            return Err(includes.invalid("the files include each other", "remove one `include`"));
        }
        for include in includes.items()? {
            let included = self.load_included(include, depth)?;
            for key in RESOURCE_KEYS {
                let Some(resources) = included.get(key) else { continue };
                let sections = entries_mut(top)?;
                let Some((_, section)) = sections.iter_mut().find(|(name, _)| name == key) else {
                    sections.push((key.into(), resources.clone()));
                    continue;
                };
                for (name, resource) in resources.entries()? {
                    match section.entry(name) {
                        None => entries_mut(section)?.push((name.clone(), resource.clone())),
                        Some(own) if own.to_json() == resource.to_json() => {}
                        Some(own) => {
                            let cause = format!("{} defines it too", resource.origin.file.display());
                            self.findings.errors.push(own.invalid(cause, "rename one of them"));
                        }
                    }
                }
            }
        }
        Ok(())
    }

    fn load_included(&mut self, include: &Node, depth: usize) -> Parsed<Node> {
        let paths_of = |node: &Node| node.items_or_self().iter().map(Node::host_path).collect::<Parsed<Vec<_>>>();
        if include.is_map() {
            include.check_keys(&["path", "project_directory", "env_file"])?;
        }
        let files = paths_of(if include.is_map() { include.require("path")? } else { include })?;
        let first = files.first().ok_or_else(|| include.invalid("it names no file", "add a path"))?;
        let directory =
            include.get("project_directory").map_or_else(|| Ok(first.with_file_name("")), Node::host_path)?;
        let env_files = include.get("env_file").map_or_else(|| Ok(default_env_files(&directory)), paths_of)?;
        let variables = read_variables(&env_files, &include.origin.variables)?;
        self.load(&files, &directory, &variables, depth + 1)
    }
}
