//! Maps the volumes of a template, and their mounts.
//!
//! | Volume of the pod | In the workload |
//! |---|---|
//! | a claim, by template or by name | a volume of its own |
//! | `emptyDir` | a directory of the one ephemeral volume |
//! | `emptyDir` in memory, with one mount | a tmpfs |
//! | a ConfigMap, a Secret, a token, the downward API | a read-only copy, which the agent keeps current |

use super::Workload;
use super::containers::expand_variables;
use super::resources::parse_amount;
use crate::fields::{Checked, Findings, POD, Refusal, require};
use k8s_openapi::api::core::v1 as core;
use pollux_api::ByteSize;
use pollux_api::spec::{self, Tmpfs, Volume, VolumeMount};
use pollux_kubernetes::parse_quantity;
use pollux_kubernetes::pod::{self, ProjectedMount};
use std::path::Path;

const PATH_MAX: usize = 4096;

/// A claim that the plain workload would have.
#[derive(Clone, PartialEq, Debug)]
pub(crate) struct Claim {
    /// The workload's volume that takes its place.
    pub(crate) volume: String,
    /// The name of the PersistentVolumeClaim.
    pub(crate) name: String,
    /// The element of `volumeClaimTemplates`, from which a missing claim is created.
    pub(crate) template: Option<core::PersistentVolumeClaim>,
}

/// Returns the bytes that `claim` requests.
pub(crate) fn claim_bytes(claim: &core::PersistentVolumeClaim) -> Option<u64> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    parse_quantity(&requests.get("storage")?.0)
}

fn is_projected(volume: &core::Volume) -> bool {
    volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
}

/// One element of a container's `volumeMounts`.
struct Mount {
    container: usize,
    field: String,
    volume: String,
    target: String,
    subpath: Option<String>,
    read_only: bool,
}

impl Workload {
    /// Returns the volumes that stay those of the pod, because kubelet fills them.
    pub(crate) fn projected_volumes(&self) -> Vec<core::Volume> {
        let mounts = Vec::from_iter(self.containers.iter().flat_map(|container| &container.projected_mounts));
        let is_mounted = |volume: &&core::Volume| mounts.iter().any(|mount| mount.name == volume.name);
        self.pod.volumes.iter().flatten().filter(is_mounted).cloned().collect()
    }

    pub(super) fn map_volumes(&mut self, findings: &mut Findings) {
        self.collect_claims(findings);
        for claim in self.claims.clone() {
            self.add_volume(&claim.volume, false);
        }
        for container in 0..self.containers.len() {
            let mounts = self.containers[container].source.volume_mounts.clone().unwrap_or_default();
            for (index, mount) in mounts.iter().enumerate() {
                let Some(mount) = findings.check(self.parse_mount(container, index, mount)) else { continue };
                let result = self.map_mount(mount, findings);
                findings.check(result);
            }
        }
        if !self.claims.is_empty() {
            self.check_owners(findings);
            findings.differs(
                "The data is in one claim for each pod, all of one storage class, which you must expand and back up in \
                 place of the template's claims",
            );
        }
    }

    /// The transfer pod runs as the first container.
    fn check_owners(&self, findings: &mut Findings) {
        let pod_user = self.pod.security_context.as_ref().and_then(|context| context.run_as_user);
        let user_of = |container: &super::Container| {
            container.source.security_context.as_ref().and_then(|context| context.run_as_user).or(pod_user)
        };
        if self.containers.iter().any(|container| user_of(container) != user_of(&self.containers[0])) {
            findings.differs("Unless the first container may change owners, `release` gives all files to its user");
        }
    }

    fn collect_claims(&mut self, findings: &mut Findings) {
        for (index, template) in self.set.stateful.volume_claim_templates.iter().flatten().enumerate() {
            let field = format!("spec.volumeClaimTemplates[{index}]");
            let volume = template.metadata.name.clone().unwrap_or_default();
            let is_valid = !volume.is_empty() && !volume.starts_with("pollux");
            let cause = "it is missing, or Pollux uses such names";
            findings.check(require(is_valid, format!("{field}.metadata.name"), cause, "choose another one"));
            let field = format!("{field}.spec.resources.requests.storage");
            findings.check(require(claim_bytes(template).is_some(), field, "it is no size", "write one such as 10Gi"));
            let name = format!("{volume}-{}", self.pod_name());
            self.claims.push(Claim { volume, name, template: Some(template.clone()) });
        }
        for (index, volume) in self.pod.volumes.iter().flatten().enumerate() {
            let field = format!("{POD}.volumes[{index}].name");
            let is_free = !volume.name.starts_with("pollux");
            findings.check(require(is_free, field, "Pollux uses such names", "choose another one"));
            let Some(source) = &volume.persistent_volume_claim else { continue };
            // A template replaces the pod's volume with its name.
            if !self.claims.iter().any(|claim| claim.volume == volume.name || claim.name == source.claim_name) {
                self.claims.push(Claim {
                    volume: volume.name.clone(),
                    name: source.claim_name.clone(),
                    template: None,
                });
            }
        }
    }

    /// The first container has each volume as a whole, which gives a new one its owner and its mode.
    fn add_volume(&mut self, name: &str, ephemeral: bool) {
        let container = Some(self.containers[0].source.name.clone());
        let target = format!("{}/{name}", pod::VOLUMES_DIR);
        let mounts = vec![VolumeMount { container, target, read_only: true, ..VolumeMount::default() }];
        self.native().volumes.push(Volume { name: Some(name.into()), ephemeral, mounts, ..Volume::default() });
    }

    fn parse_mount(&self, container: usize, index: usize, mount: &core::VolumeMount) -> Checked<Mount> {
        let field = format!("{}.volumeMounts[{index}]", self.containers[container].field);
        let target = spec::normalize_target(&mount.mount_path);
        let is_free = !target.starts_with(pod::ROOT_DIR);
        require(is_free, format!("{field}.mountPath"), "Pollux uses it", "choose another path")?;
        let mut subpath = mount.sub_path.clone().filter(|path| !path.is_empty());
        if let Some(expression) = mount.sub_path_expr.clone().filter(|expression| !expression.is_empty()) {
            let expanded = expand_variables(&[expression], &self.containers[container].literal_variables());
            subpath =
                expanded.and_then(|mut words| words.pop()).filter(|path| !path.contains("$(") && path.len() < PATH_MAX);
            let hint = "use only literal variables, and the pod's name, namespace and labels";
            require(subpath.is_some(), format!("{field}.subPathExpr"), "the template lacks its value", hint)?;
        }
        let read_only = mount.read_only == Some(true);
        Ok(Mount { container, field, volume: mount.name.clone(), target, subpath, read_only })
    }

    fn map_mount(&mut self, mut mount: Mount, findings: &mut Findings) -> Checked<()> {
        if self.claims.iter().any(|claim| claim.template.is_some() && claim.volume == mount.volume) {
            self.mount_volume(mount);
            return Ok(());
        }
        let Some(volume) = self.pod.volumes.iter().flatten().find(|volume| volume.name == mount.volume).cloned() else {
            return Err(Refusal::new(format!("{}.name", mount.field), "no volume has it", "define one"));
        };
        if is_projected(&volume) {
            return self.mount_projected(mount);
        }
        if let Some(source) = volume.persistent_volume_claim {
            let claim = self.claims.iter().find(|claim| claim.name == source.claim_name);
            mount.volume.clone_from(&claim.expect("each claim by name has been collected").volume);
            mount.read_only |= source.read_only == Some(true);
            self.mount_volume(mount);
            return Ok(());
        }
        self.mount_empty_dir(mount, volume.empty_dir.unwrap_or_default(), findings)
    }

    fn mount_volume(&mut self, mount: Mount) {
        let container = Some(self.containers[mount.container].source.name.clone());
        let Mount { volume, target, subpath, read_only, .. } = mount;
        let found = self.native().volumes.iter_mut().find(|other| other.name.as_ref() == Some(&volume));
        let mounts = &mut found.expect("a volume is added before its mounts").mounts;
        mounts.push(VolumeMount { container, target, subpath, read_only, no_copy: true });
    }

    fn mount_projected(&mut self, mount: Mount) -> Checked<()> {
        let is_special = spec::RESERVED_MOUNTS.iter().any(|reserved| Path::new(&mount.target).starts_with(reserved))
            || ["/etc/hosts", "/etc/hostname", "/etc/resolv.conf"].contains(&&*mount.target);
        require(
            !is_special,
            format!("{}.mountPath", mount.field),
            "the library OS provides it",
            "choose another path",
        )?;
        let container = &mut self.containers[mount.container];
        let source = format!("{}/{}/{}", pod::MOUNTS_DIR, container.source.name, container.config.mounts.len());
        container.projected_mounts.push(core::VolumeMount {
            name: mount.volume,
            mount_path: source.clone(),
            sub_path: mount.subpath,
            read_only: Some(true),
            ..core::VolumeMount::default()
        });
        container.config.mounts.push(ProjectedMount { source, target: mount.target });
        Ok(())
    }

    fn mount_empty_dir(
        &mut self,
        mut mount: Mount,
        empty_dir: core::EmptyDirVolumeSource,
        findings: &mut Findings,
    ) -> Checked<()> {
        let name = mount.volume.clone();
        let all_mounts = self.containers.iter().flat_map(|container| container.source.volume_mounts.iter().flatten());
        let is_shared = all_mounts.filter(|other| other.name == name).count() > 1;
        let is_memory = empty_dir.medium.as_deref() == Some("Memory");
        if is_memory && !is_shared {
            let mut size = None;
            if let Some(limit) = &empty_dir.size_limit {
                size = Some(ByteSize(parse_amount("memory", limit, format!("{POD}.volumes: {name}"))?));
            }
            findings.differs(format!("The emptyDir {name} is erased when its container restarts"));
            let Mount { container, target, read_only, .. } = mount;
            let tmpfs = Tmpfs { target, size, mode: Some(0o1777), exec: true, read_only, uid: 0, gid: 0 };
            self.native().containers[container].tmpfs.push(tmpfs);
            return Ok(());
        }
        if is_memory {
            findings.differs(format!("The emptyDir {name} is on disk, since it has several mounts"));
        }
        if empty_dir.size_limit.is_some() {
            findings.differs(format!("The sizeLimit of the emptyDir {name} is not enforced"));
        }
        if !self.native().volumes.iter().any(|volume| volume.ephemeral) {
            self.add_volume(pod::SCRATCH_VOLUME, true);
        }
        mount.subpath = Some(mount.subpath.map_or_else(|| name.clone(), |subpath| format!("{name}/{subpath}")));
        mount.volume = pod::SCRATCH_VOLUME.into();
        self.mount_volume(mount);
        Ok(())
    }
}
