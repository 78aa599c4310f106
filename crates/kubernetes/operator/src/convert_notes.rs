//! What `convert` tells about a set before Helm deletes the plain workload: its cost, the data that it does not get, and
//! whether its images fit. Performs no I/O.

use crate::fields::{Findings, Refusal};
use crate::objects::claim_template;
use crate::workload::{Container, Workload, claim_bytes};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use pollux_api::spec::Volume;
use pollux_registry::RemoteImage;
use std::path::Path;
use std::sync::Arc;

/// The largest root file system that a replica opens: `MAX_BOOT_FILE_BYTES` of `pollux-replica`.
const MAX_ROOT_BYTES: u64 = 4 << 30;
/// A registry knows only the compressed size of an image. Its files commonly take up to this many times as much.
const COMPRESSION_RATIO: u64 = 3;

fn gibibytes(bytes: u64) -> String {
    format!("{:.1} GiB", bytes as f64 / f64::from(1 << 30))
}

/// What the sets of one conversion take together.
#[derive(Debug, Default)]
pub(crate) struct Totals {
    sets: usize,
    pods: u64,
    claim_bytes: u64,
    /// Whether a set has a claim that the manifests lack.
    has_unknown_claim: bool,
}

impl Totals {
    /// Counts `workload`, and returns the notes on its cost. `claims` are those of the manifests.
    pub(crate) fn add(&mut self, workload: &Workload, claims: &[Arc<PersistentVolumeClaim>]) -> Vec<String> {
        let pods = u64::from(workload.pod_count());
        self.sets += 1;
        self.pods += pods;
        let mut notes = Vec::new();
        if !workload.should_run() {
            notes.push("It has 0 replicas; to leave it out, name the other workloads".to_owned());
        }
        if workload.claims.is_empty() {
            notes.push(format!(
                "It has no claim, and gets {pods} pods; if it has no state to protect, name only the other workloads"
            ));
            return notes;
        }
        let is_in_manifests = |name: &str| claims.iter().any(|claim| claim.name_any() == name);
        let has_sizes = workload.claims.iter().all(|claim| claim.template.is_some() || is_in_manifests(&claim.name));
        match claim_template(workload, claims).as_ref().and_then(claim_bytes) {
            Some(bytes) if has_sizes => {
                self.claim_bytes = self.claim_bytes.saturating_add(bytes.saturating_mul(pods));
                notes.push(format!("Each of its {pods} pods gets a new claim of {}", gibibytes(bytes)));
            }
            _ => {
                self.has_unknown_claim = true;
                notes.push(format!("Each of its {pods} pods gets a new claim that is larger than its claims together"));
            }
        }
        if workload.spec.machine.volumes().iter().any(|volume| volume.ephemeral) {
            let budget = gibibytes(Volume::INITIAL_CAPACITY);
            notes.push(format!("That claim has only {budget} for all emptyDirs together"));
        }
        notes
    }
}

impl std::fmt::Display for Totals {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { sets, pods, .. } = self;
        let noun = if *sets == 1 { "set" } else { "sets" };
        write!(f, "In total: {sets} {noun} with {pods} pods, and {} of new claims", gibibytes(self.claim_bytes))?;
        if self.has_unknown_claim {
            write!(f, ", besides those that replace claims outside these manifests")?;
        }
        write!(f, ".")
    }
}

/// Returns the warning about the files that are deleted with the plain pod.
pub(crate) fn lost_data(workload: &Workload) -> String {
    let volumes = workload.pod.volumes.iter().flatten();
    let empty_dirs = Vec::from_iter(volumes.filter(|volume| volume.empty_dir.is_some()).map(|volume| &*volume.name));
    let mut lost = "its containers' files".to_owned();
    if !empty_dirs.is_empty() {
        lost += &format!(" and in the emptyDirs {}", empty_dirs.join(", "));
    }
    format!("Only claims are imported: the data in {lost} is deleted with the running pod")
}

/// Whether `container` has a claim at, above or below `path`.
fn has_claim_near(workload: &Workload, container: &Container, path: &Path) -> bool {
    let claims = workload.spec.machine.volumes().iter().filter(|volume| !volume.ephemeral);
    let mut mounts = claims.flat_map(Volume::all_mounts);
    mounts.any(|mount| {
        let is_near = path.starts_with(&mount.target) || Path::new(&mount.target).starts_with(path);
        mount.container.as_ref() == Some(&container.source.name) && is_near
    })
}

/// Checks the size of a container's image, and the directories that the image declares for its data.
pub(crate) fn check_image(workload: &Workload, container: &Container, image: &RemoteImage, findings: &mut Findings) {
    let name = &container.config.image;
    let size = gibibytes(image.layer_bytes);
    let limit = gibibytes(MAX_ROOT_BYTES);
    if image.layer_bytes > MAX_ROOT_BYTES {
        let cause = format!("its layers have {size}, and a root file system may have {limit}");
        findings.refusals.push(Refusal::new(format!("image {name}"), cause, "use a smaller image"));
    } else if image.layer_bytes > MAX_ROOT_BYTES / COMPRESSION_RATIO {
        findings.differs(format!(
            "The image {name} has {size} compressed, and does not start if its files exceed {limit}; \
             check that with `du -sxh /` in its container"
        ));
    }
    for directory in &image.config.volumes {
        if !has_claim_near(workload, container, Path::new(directory)) {
            findings.differs(format!("The image {name} keeps data in {directory:?}, which is in no claim"));
        }
    }
}
