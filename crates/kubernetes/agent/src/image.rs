//! `pollux serve init-pod`: the init container, which runs Pollux's own image.
//!
//! The operator replaces the container's command, so the runtime does not apply the image's entry point, and no API of
//! Kubernetes reports it. This command reads it from the registry, as Tekton does. The user's container thus never has
//! the pull secrets.

use crate::read_config;
use anyhow::{Context, Result};
use pollux_api::{Error, ErrorCode, HostName};
use pollux_image::ImageConfig;
use pollux_kubernetes::pod::{BIN_DIR, ContainerConfig, ImageCommand, PROGRAM, PULL_SECRETS_DIR};
use pollux_registry::{ImageName, RegistrySettings};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// For each image, its command, or why the registry has not sent it.
type Lookups = BTreeMap<String, Result<ImageCommand, String>>;

fn lookups_path() -> PathBuf {
    Path::new(BIN_DIR).join("images.json")
}

fn needs_lookup(container: &ContainerConfig) -> bool {
    !container.has_command && container.image_command.is_none()
}

/// Copies this program into the pod, and records the commands of the images for which the set has none. A registry that
/// is down does not keep a pod from starting, because only a change of the workload needs it.
///
/// # Errors
///
/// Fails outside a pod of a `ProtectedSet`, or if a file cannot be written.
pub fn init_pod() -> Result<()> {
    let config = read_config()?;
    std::fs::copy("/proc/self/exe", PROGRAM).with_context(|| format!("cannot write {PROGRAM}"))?;
    let mut lookups = Lookups::new();
    for container in config.containers.iter().filter(|container| needs_lookup(container)) {
        lookups.entry(container.image.clone()).or_insert_with(|| look_up(&container.image));
    }
    std::fs::write(lookups_path(), serde_json::to_vec(&lookups)?).context("cannot record the images' entry points")
}

fn look_up(image: &str) -> Result<ImageCommand, String> {
    match fetch(image) {
        Ok(ImageConfig { entrypoint, command, stop_signal, .. }) => {
            Ok(ImageCommand { entrypoint, command, stop_signal })
        }
        Err(error) => {
            let cause = Error::without_hint(error.as_ref()).message;
            tracing::warn!("cannot read the entry point of {image}: {cause}");
            Err(cause)
        }
    }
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

/// Returns the command of the container's image. It is empty if it is neither known nor needed.
pub(crate) fn command_of(container: &ContainerConfig, pod_name: &HostName) -> Result<ImageCommand> {
    if !needs_lookup(container) {
        return Ok(container.image_command.clone().unwrap_or_default());
    }
    let ContainerConfig { name, image, .. } = container;
    let json = std::fs::read(lookups_path()).context("cannot read the images' entry points")?;
    let mut lookups: Lookups = serde_json::from_slice(&json)?;
    let lookup = lookups.remove(image).with_context(|| format!("cannot find the entry point of {image}"))?;
    lookup.map_err(|cause| {
        let hint = format!(
            "set the command of the container {name}, or a mirror in the chart's registryEnv, or delete the pod \
             {pod_name} to try again"
        );
        Error::new(ErrorCode::Failed, format!("cannot read the entry point of {image}: {cause}")).hint(hint).into()
    })
}
