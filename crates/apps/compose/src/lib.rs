//! Reads the Compose files of a project, and converts its services to workloads' specifications.
//!
//! Invariant: every key has the effect that it has under Docker, or the project has a note that says how the effect
//! differs, or the key is refused with its file and line. All refusals are reported at once.
//!
//! Source: The Compose Specification. docs/reference/compose.md lists the supported keys.
#![forbid(unsafe_code)]

mod build;
mod document;
mod draft;
mod files;
mod groups;
mod load;
mod merge;
mod mounts;
mod networks;
mod plan;
mod privileges;
mod project;
mod resources;
mod service;
mod settings;
mod variables;
mod yaml;

pub use document::{Document, FILE_NAMES, Sources};
pub use networks::{MAX_PORTS, parse_ports};
pub use plan::{Existing, Plan, PlanOptions, Trial, has_health_check, is_orphan, services_of, volume_names};
pub use project::{
    Build, Dependency, GeneratedFile, PROJECT_LABEL, Project, ProjectVolume, PullPolicy, SERVICE_LABEL, Service,
    Workload, shared_volume_name,
};
pub use variables::{Variables, parse_env_file, read_text};
