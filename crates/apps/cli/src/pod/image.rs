//! `pollux serve init-pod`: the init container, which runs Pollux's own image.
//!
//! The operator replaces the container's command, so the runtime does not apply the image's entry point, and no API of
//! Kubernetes reports it. This command reads it from the registry, as Tekton does. The user's container thus never has
//! the pull secrets.

use super::Pod;
use anyhow::{Context, Result};
use pollux_api::{Error, ErrorCode};
use pollux_image::ImageConfig;
use pollux_kubernetes::pod::{BIN_DIR, PROGRAM, PULL_SECRETS_DIR};
use pollux_registry::{ImageName, RegistrySettings};
use std::path::{Path, PathBuf};

/// The image's configuration, or why the registry has not sent it.
type Lookup = Result<ImageConfig, String>;

fn lookup_path() -> PathBuf {
    Path::new(BIN_DIR).join("image.json")
}

/// Copies this program into the pod, and records the configuration of `image`. A registry that is down does not keep a
/// pod from starting, because only a change of the workload needs it.
pub fn init(image: Option<&str>) -> Result<()> {
    std::fs::copy("/proc/self/exe", PROGRAM).with_context(|| format!("cannot write {PROGRAM}"))?;
    let Some(image) = image else { return Ok(()) };
    let fetched = fetch(image).map_err(|error| crate::errors::flatten(error.as_ref()).context(image));
    if let Err(error) = &fetched {
        tracing::warn!("cannot read the entry point of {}", error.to_line());
    }
    let lookup: Lookup = fetched.map_err(|error| error.message);
    std::fs::write(lookup_path(), serde_json::to_vec(&lookup)?).context("cannot record the image's entry point")
}

fn fetch(image: &str) -> Result<ImageConfig> {
    let name: ImageName = image.parse()?;
    let settings = RegistrySettings::from_env()?;
    // The directory is missing if the pod has no pull secrets. Kubelet's own entries start with two dots.
    for entry in std::fs::read_dir(PULL_SECRETS_DIR).into_iter().flatten().flatten() {
        let mut with_login = settings.clone();
        with_login.login_file = Some(entry.path());
        if !entry.file_name().as_encoded_bytes().starts_with(b"..")
            && let Ok(config) = pollux_registry::fetch_config(&name, &with_login)
        {
            return Ok(config);
        }
    }
    Ok(pollux_registry::fetch_config(&name, &settings)?)
}

/// Returns what the init container has recorded, or `None` if the container has a command of its own.
pub fn recorded_config(pod: &Pod) -> Result<Option<ImageConfig>> {
    if pod.config.has_command {
        return Ok(None);
    }
    let lookup: Lookup = serde_json::from_slice(&std::fs::read(lookup_path())?)?;
    lookup.map(Some).map_err(|cause| {
        let hint = format!(
            "set spec.template.spec.containers[0].command, or a mirror in the chart's registryEnv, or delete the \
             pod {} to try again",
            pod.name
        );
        Error::new(ErrorCode::Failed, format!("cannot read the entry point of {cause}")).hint(hint).into()
    })
}
