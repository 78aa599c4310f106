//! Finds and reads the files of a project, and selects the services of its active profiles.

use crate::draft::{Draft, Scope};
use crate::load::{Loader, default_env_files, read_variables};
use crate::project::Project;
use crate::variables::{Variables, read_text};
use crate::yaml::{Findings, Invalid, Node, Parsed};
use crate::{groups, mounts, service};
use pollux_api::{Error, ErrorCode};
use std::collections::BTreeSet;
use std::path::{Component, Path, PathBuf};

/// The names of a Compose file, in the order of preference.
pub const FILE_NAMES: [&str; 4] = ["compose.yaml", "compose.yml", "docker-compose.yml", "docker-compose.yaml"];
/// `version` has had no meaning since the specification replaced the versioned formats.
const TOP_LEVEL_KEYS: [&str; 7] = ["version", "name", "services", "volumes", "networks", "configs", "secrets"];

/// Where the files of a project are. Relative paths start at `working_directory`.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    /// An absolute path.
    pub working_directory: PathBuf,
    /// Each file overrides the earlier ones. The default is `COMPOSE_FILE`, or else the Compose file in the project's
    /// directory or a parent of it, and its `.override` file.
    pub files: Vec<PathBuf>,
    /// Where relative paths in the files start. The default is the directory of the first file.
    pub project_directory: Option<PathBuf>,
    /// The default is `COMPOSE_PROJECT_NAME`, the key `name`, or the name of the project's directory.
    pub project_name: Option<String>,
    /// The default is `.env` in the project's directory.
    pub env_files: Vec<PathBuf>,
    /// The default is `COMPOSE_PROFILES`. `*` stands for all.
    pub profiles: Vec<String>,
    /// The process's environment, which overrides `env_files`.
    pub environment: Variables,
}

/// The merged files of a project, whose services have not been checked yet.
#[derive(Debug)]
pub struct Document {
    /// The project's name.
    pub name: String,
    top: Node,
    directory: PathBuf,
    profiles: Vec<String>,
    findings: Findings,
}

/// Returns one error that lists all of `errors`.
fn refusal(mut errors: Vec<Invalid>) -> Error {
    errors.sort();
    errors.dedup();
    let describe = |Invalid { file, line, path, cause, .. }: &Invalid| {
        let separator = if path.is_empty() { "" } else { ": " };
        format!("{}:{line}: {path}{separator}{cause}", file.display())
    };
    if let [error] = &errors[..] {
        return Error::new(ErrorCode::InvalidSpec, format!("cannot use {}", describe(error))).hint(&error.hint);
    }
    let lines = String::from_iter(errors.iter().map(|error| format!("\n  {} ({})", describe(error), error.hint)));
    Error::new(
        ErrorCode::InvalidSpec,
        format!("cannot use the Compose project: it has {} errors:{lines}", errors.len()),
    )
}

/// Returns the Compose file in `directory` or in its nearest parent that has one, and then its override file.
fn find_files(directory: &Path) -> Result<Vec<PathBuf>, Error> {
    let mut candidates = directory.ancestors().flat_map(|directory| FILE_NAMES.map(|name| directory.join(name)));
    let hint = "run the command in its directory, or name it with --file";
    let missing = || Error::new(ErrorCode::NotFound, "cannot find a Compose file here").hint(hint);
    let file = candidates.find(|file| file.exists()).ok_or_else(missing)?;
    let mut overrides = FILE_NAMES.iter().map(|name| file.with_file_name(name.replace(".y", ".override.y")));
    let override_file = overrides.find(|file| file.exists());
    Ok([file].into_iter().chain(override_file).collect())
}

/// Removes `.` and `..` from an absolute path. Like Docker, it does not look at symlinks.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for component in path.components() {
        if component == Component::ParentDir {
            normal.pop();
        } else {
            normal.push(component);
        }
    }
    normal
}

impl Sources {
    fn variables(&self, directory: &Path) -> Result<Variables, Error> {
        let mut files = Vec::from_iter(self.env_files.iter().map(|file| self.working_directory.join(file)));
        if files.is_empty() {
            files = default_env_files(directory);
        }
        read_variables(&files, &self.environment).map_err(|error| refusal(vec![error]))
    }

    /// If the variables of `start` have chosen the files, they override those of the project's `directory`.
    fn project_variables(&self, start: &Path, directory: &Path) -> Result<Variables, Error> {
        if self.files.is_empty() && self.env_files.is_empty() {
            let first = self.variables(start)?;
            if first.get("COMPOSE_FILE").is_some() {
                return read_variables(&default_env_files(directory), &first).map_err(|error| refusal(vec![error]));
            }
        }
        self.variables(directory)
    }

    fn absolute_files(&self, directory: &Path) -> Result<Vec<PathBuf>, Error> {
        let mut files = self.files.clone();
        if files.is_empty()
            && let Some(list) = self.variables(directory)?.get("COMPOSE_FILE")
        {
            files = list.split(':').map(PathBuf::from).collect();
        }
        if files.is_empty() {
            return find_files(directory);
        }
        Ok(files.iter().map(|file| self.working_directory.join(file).components().collect()).collect())
    }

    fn project_name(&self, top: &Node, directory: &Path) -> Parsed<String> {
        let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-_".contains(c);
        let directory = directory.file_name().unwrap_or_default().to_string_lossy().to_lowercase();
        let chosen = self.project_name.as_deref().or(top.origin.variables.get("COMPOSE_PROJECT_NAME"));
        let name = match (chosen.filter(|name| !name.is_empty()), top.get("name")) {
            (Some(name), _) => name.into(),
            (None, Some(node)) => node.text()?,
            (None, None) => directory.replace(|c| !is_allowed(c), "").trim_start_matches(['-', '_']).into(),
        };
        if name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_allowed) {
            return Ok(name);
        }
        let hint = "choose one with --project-name; use lower-case letters, digits, '-' and '_'";
        Err(top.get("name").unwrap_or(top).invalid(format!("{name:?} is no valid project name"), hint))
    }
}

impl Document {
    /// Reads the files. Fails with `NotFound` if there is none, and with `InvalidSpec` if they cannot be combined.
    pub fn load(sources: &Sources) -> Result<Self, Error> {
        Self::load_with(sources, &read_text)
    }

    /// Like [`Self::load`]. `read` returns the text of each Compose file.
    ///
    /// Fails as [`Self::load`] does.
    pub fn load_with(sources: &Sources, read: &dyn Fn(&Path) -> std::io::Result<String>) -> Result<Self, Error> {
        let chosen = sources.project_directory.as_ref().map(|directory| sources.working_directory.join(directory));
        let start = chosen.as_ref().unwrap_or(&sources.working_directory);
        let files = sources.absolute_files(start)?;
        let directory = normalize(&chosen.clone().unwrap_or_else(|| files[0].with_file_name("")));
        let mut variables = sources.project_variables(start, &directory)?;
        let load = |variables: &Variables| {
            let mut findings = Findings::default();
            let top = Loader { findings: &mut findings, read, file_count: 0 }.load(&files, &directory, variables, 0);
            top.map(|top| (top, findings)).map_err(|error| refusal(vec![error]))
        };
        // The files may use the project's name, which they may also define.
        let name = sources.project_name(&load(&variables)?.0, &directory).map_err(|error| refusal(vec![error]))?;
        variables.0.insert("COMPOSE_PROJECT_NAME".into(), name.clone());
        let (top, findings) = load(&variables)?;
        let mut profiles = sources.profiles.clone();
        if profiles.is_empty() {
            profiles.extend(
                variables.get("COMPOSE_PROFILES").unwrap_or_default().split(',').map(|profile| profile.trim().into()),
            );
        }
        Ok(Self { name, top, directory, profiles, findings })
    }

    /// Converts the services of the active profiles, and those in `named`. Reads the files that `env_file` names, and
    /// looks at the sources of mounts. Fails with `InvalidSpec`, and the file, the line and the key of every refusal.
    pub fn convert(self, named: &[String]) -> Result<Project, Error> {
        let Self { name, top, directory, mut profiles, mut findings } = self;
        let scope = Scope { project: &name, directory: &directory, top: &top };
        for (key, node) in findings.check(top.entries()).unwrap_or_default() {
            if !TOP_LEVEL_KEYS.contains(&&**key) && !key.starts_with("x-") {
                findings.errors.push(node.unknown_key());
            }
        }
        let services = top.get("services").and_then(|services| findings.check(services.entries())).unwrap_or_default();
        if services.is_empty() {
            findings.errors.push(top.invalid("the file has no services", "add the key `services`"));
        }
        let profiles_of =
            |node: &Node| node.get("profiles").and_then(|profiles| profiles.texts().ok()).unwrap_or_default();
        let named_profiles =
            services.iter().filter(|(name, _)| named.contains(name)).map(|(_, node)| profiles_of(node));
        profiles.extend(named_profiles.flatten());
        let mut drafts = Vec::<Draft<'_>>::new();
        let mut inactive = BTreeSet::new();
        for (name, node) in services {
            let own = profiles_of(node);
            if own.is_empty() || profiles.iter().any(|active| active == "*" || own.contains(active)) {
                drafts.push(service::read(scope, name, node, &mut findings));
            } else {
                inactive.insert(name.clone());
            }
        }
        let volumes = mounts::project_volumes(scope, &mut findings);
        let unscaled = drafts.iter().filter(|draft| draft.replicas == 0);
        let services_without_replicas = unscaled.map(|draft| draft.name().into()).collect();
        let workloads = groups::assemble(scope, drafts, &mut findings);
        if !findings.errors.is_empty() {
            return Err(refusal(findings.errors));
        }
        let inactive_services = inactive.into_iter().collect();
        let unset_variables = findings.unset.into_iter().collect();
        Ok(Project { name, workloads, volumes, inactive_services, services_without_replicas, unset_variables })
    }
}
