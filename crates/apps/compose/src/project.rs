//! The result of a conversion.

use pollux_api::spec::{Condition, host_volume_name};
use pollux_api::{ByteSize, Spec, VolumeSettings};
use serde::Serialize;
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The label that says which project a workload or a volume belongs to.
pub const PROJECT_LABEL: &str = "pollux.compose.project";
/// The label with the names of a workload's services, separated by commas.
pub const SERVICE_LABEL: &str = "pollux.compose.service";

/// What the Compose files of a project describe.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Project {
    pub name: String,
    /// Each workload comes after those that it depends on.
    pub workloads: Vec<Workload>,
    /// The top-level volumes.
    pub volumes: Vec<ProjectVolume>,
    /// The services that the files define and whose profiles are not active.
    pub inactive_services: Vec<String>,
    /// The services with `scale: 0`.
    pub services_without_replicas: Vec<String>,
    /// The variables that are used without a default, and are not set.
    pub unset_variables: Vec<String>,
}

/// One service, or several that share files or a network stack.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Workload {
    /// If there are several, each is the container with its name.
    pub services: Vec<Service>,
    /// The services of other workloads that must be in a condition before this one starts, by name.
    pub depends_on: BTreeMap<String, Dependency>,
    /// The content for the binds with these paths, which no host has.
    #[serde(skip)]
    pub generated_files: BTreeMap<PathBuf, GeneratedFile>,
    /// Whether it is one of a service's replicas after the first.
    #[serde(skip)]
    pub is_replica: bool,
    /// How the workload differs from what Docker would run.
    pub notes: Vec<String>,
    /// No image is pulled yet. A health check without a command takes the image's.
    pub spec: Spec,
}

/// Where the image of a service comes from.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Service {
    pub name: String,
    pub image: String,
    pub build: Option<Build>,
    pub pull_policy: Option<PullPolicy>,
    /// The size for the volumes that the image declares.
    pub volume_size: Option<ByteSize>,
}

/// The key `pull_policy`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum PullPolicy {
    Always,
    Missing,
    Never,
    Build,
}

/// How Docker, Podman or Buildah builds an image.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize)]
pub struct Build {
    /// An absolute path, or the URL of a Git repository.
    pub context: String,
    /// The options of `build`, which all three have in common.
    #[serde(skip)]
    pub options: Vec<String>,
    /// The text of the Dockerfile, if the Compose file has it.
    #[serde(skip)]
    pub dockerfile_inline: Option<String>,
}

/// An entry of `depends_on`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
pub struct Dependency {
    pub condition: Condition,
    /// Otherwise a failure of the other service is only a warning.
    pub is_required: bool,
    /// Whether the dependent service is restarted when `up` has changed the other one.
    pub restarts: bool,
}

/// A config or a secret whose content is in the Compose file or in a variable.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GeneratedFile {
    pub content: String,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
}

/// A top-level volume.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProjectVolume {
    /// It has the volume's name in the cluster.
    pub settings: VolumeSettings,
    /// The volume must exist, and `down` never deletes it.
    pub is_external: bool,
}

/// Returns the name that the anonymous volume of `service` at `target` gets if `volumes_from` shares it.
#[must_use]
pub fn shared_volume_name(project: &str, service: &str, target: &str) -> String {
    host_volume_name(&format!("{project}_{service}"), Path::new(target))
}

impl Project {
    /// The names of all services in the files. Empty if only the project's name is known.
    #[must_use]
    pub fn defined_services(&self) -> Vec<&str> {
        let active = self.workloads.iter().flat_map(|workload| &workload.services).map(|service| &service.name);
        active.chain(&self.inactive_services).chain(&self.services_without_replicas).map(String::as_str).collect()
    }

    /// Returns the workloads that run `service`: one, unless the service has several replicas.
    pub fn workloads_of<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a Workload> {
        self.workloads.iter().filter(move |workload| workload.services.iter().any(|member| member.name == service))
    }
}

impl Workload {
    /// Returns the start of an error message about it.
    #[must_use]
    pub fn error_context(&self) -> String {
        let names = Vec::from_iter(self.services.iter().map(|service| &*service.name));
        format!("cannot run the service {}", names.join(" with "))
    }

    /// Changes its name, also in the notes.
    pub fn rename(&mut self, name: &str) {
        for note in &mut self.notes {
            *note = note.replace(&self.spec.name, name);
        }
        self.spec.name = name.into();
    }
}
