//! The images of a Compose project: pulls them, or has the user's builder build them.
//!
//! Docker, Podman and Buildah take the same options for `build`. Each then writes the image to an archive, which is
//! imported like any other.

use crate::container::{self, find_or_pull, image_error, open_store};
use anyhow::{Context, Result, ensure};
use pollux_api::{Error, ErrorCode};
use pollux_compose::{Build, PullPolicy, Service};
use pollux_demo::ProgressDisplay;
use pollux_image::Progress;
use pollux_registry::StoredImage;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The programs that can build an image, in the order of preference.
const BUILDERS: [&str; 3] = ["docker", "podman", "buildah"];
/// The variable that chooses the builder.
const BUILDER_VARIABLE: &str = "POLLUX_BUILDER";

/// When `up` builds an image.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BuildPolicy {
    Always,
    Missing,
    Never,
}

fn find_builder() -> Result<PathBuf, Error> {
    if let Some(chosen) = std::env::var_os(BUILDER_VARIABLE).filter(|chosen| !chosen.is_empty()) {
        return Ok(chosen.into());
    }
    BUILDERS.into_iter().find_map(crate::engine::find_program).ok_or_else(|| {
        Error::new(ErrorCode::NotFound, "this machine has none of docker, podman and buildah")
            .hint("install one; or build the image elsewhere, and load it with `pollux image import FILE --tag NAME`")
    })
}

/// Runs the builder. Its output is progress, and goes to the standard error.
fn run(mut command: Command) -> Result<()> {
    let program = Path::new(command.get_program()).display().to_string();
    let status = command.stdin(Stdio::null()).stdout(std::io::stderr()).status();
    let status = status.with_context(|| format!("cannot run {program}"))?;
    let error = Error::new(ErrorCode::ImageError, format!("{program} has ended with {status}"));
    ensure!(status.success(), error.hint(format!("its output is above; {BUILDER_VARIABLE} chooses another builder")));
    Ok(())
}

/// Builds the image of `service`, and imports it. `extra_options` are further options of the builder.
pub fn build(service: &Service, build: &Build, extra_options: &[String]) -> Result<StoredImage> {
    let image = &service.image;
    let build_and_import = || {
        let builder = find_builder()?;
        let directory = pollux_replica::machine::private_directory()?;
        let mut command = Command::new(&builder);
        command.args(["build", "--platform=linux/amd64", &format!("--tag={image}")]);
        if let Some(text) = &build.dockerfile_inline {
            let file = directory.path().join("Dockerfile");
            std::fs::write(&file, text)?;
            command.arg("--file").arg(file);
        }
        let is_docker = builder.ends_with("docker");
        if !is_docker {
            // The OCI format, which is their default, has no health check.
            command.arg("--format=docker");
        }
        command.args(&build.options).args(extra_options).arg(&build.context);
        run(command)?;
        let archive = directory.path().join("image.tar");
        let mut command = Command::new(&builder);
        if builder.ends_with("buildah") {
            command.args(["push", "--quiet", image, &format!("docker-archive:{}", archive.display())]);
        } else {
            command.args(["save", "--output"]).arg(&archive).arg(image);
        }
        run(command)?;
        let store = open_store()?;
        let mut progress = ProgressDisplay::default();
        let result = image.parse().and_then(|name| store.import(&archive, Some(name), &mut progress));
        progress.finish();
        anyhow::Ok(result.map_err(|error| image_error("import", image, &error))?)
    };
    build_and_import().with_context(|| format!("cannot build the image {image}"))
}

/// Makes sure that this machine has the image of `service`. `pull` overrides its `pull_policy`.
pub fn provide(service: &Service, pull: Option<container::PullPolicy>, builds: BuildPolicy) -> Result<StoredImage> {
    let store = open_store()?;
    let own_policy = match service.pull_policy {
        Some(PullPolicy::Always) => Some(container::PullPolicy::Always),
        Some(PullPolicy::Missing) => Some(container::PullPolicy::Missing),
        Some(PullPolicy::Never) => Some(container::PullPolicy::Never),
        Some(PullPolicy::Build) | None => None,
    };
    let own_build = if builds != BuildPolicy::Never { service.build.as_ref() } else { None };
    let Some(own_build) = own_build else {
        return Ok(find_or_pull(
            &store,
            &service.image,
            pull.or(own_policy).unwrap_or(container::PullPolicy::Missing),
        )?);
    };
    if builds == BuildPolicy::Always || service.pull_policy == Some(PullPolicy::Build) {
        return build(service, own_build, &[]);
    }
    // The name that a service gets by default may be that of an unrelated image in a registry.
    find_or_pull(&store, &service.image, own_policy.unwrap_or(container::PullPolicy::Never))
        .or_else(|_| build(service, own_build, &[]))
}
