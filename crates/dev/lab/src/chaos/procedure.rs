//! Procedures: sequences of a user's commands, after which the cluster has the same workloads, volumes and hosts.
//!
//! None of them may lose a write. [`super::steps`] runs the commands, and lets a host fail during one.

use super::Chaos;
use super::fault::Fault;
use super::round::Target;
use super::steps::{STEP_TIMEOUT, Step};
use anyhow::{Context, Result};
use pollux_api::{ErrorCode, HostState};
use pollux_testbed::{LocalCluster, timeout_flags, wait_until};
use std::fs;
use std::path::Path;

/// The volume that [`Fault::AddVolume`] adds and deletes.
const EXTRA_VOLUME: &str = "extra";

impl Chaos<'_> {
    /// Runs the procedure `fault` to its end. With `loses_host`, the target's host loses power during one command.
    pub(super) fn run_procedure(&mut self, fault: Fault, target: &Target, loses_host: bool) -> Result<()> {
        let directory = tempfile::tempdir_in(self.deployment.testbed.directory())?;
        let steps = self.plan_steps(fault, target, directory.path())?;
        self.run_steps(&steps, target, loses_host)?;
        if fault == Fault::RejoinHost {
            self.leave_and_join(target)?;
        }
        Ok(())
    }

    /// The commands keep their files in `directory`.
    fn plan_steps(&mut self, fault: Fault, target: &Target, directory: &Path) -> Result<Vec<Step>> {
        let workload = self.deployment.workload(target.workload);
        let name = &workload.name;
        let volume = workload.volume_name();
        let size = &workload.volume_size;
        let directory = directory.display();
        let mut run_args = timeout_flags();
        run_args.extend(self.deployment.run_args(target.workload)?);

        let stop = Step::new(&format!("stop {name}{}", self.random.pick(&["", " --force"])));
        let start = Step::new(&format!("start {name}")).with_recovery();
        let remove = Step::new(&format!("rm --force {name}"));
        // `start` follows, because an interrupted `run` may leave a stopped workload.
        let run = Step::new("run -d").with_args(&run_args).done_if(ErrorCode::AlreadyExists).with_recovery();
        let export = Step::new(&format!("volume export {volume} --output {directory}/volume.tar"));
        let import = Step::new(&format!("volume import --yes --size {size} {volume} {directory}/volume.tar"));
        let grow = Step::new(&format!("volume resize {volume} {}M", self.random.between(300, 400)));
        let shrink = Step::new(&format!("volume resize {volume} {size}"));
        let delete = |volume: &str| Step::new(&format!("volume rm --force {volume}"));
        Ok(match fault {
            Fault::StopStart => vec![stop, start],
            Fault::RemoveRun => vec![remove, run, start],
            Fault::AddVolume => {
                let original = format!("apply --name {name} --volume {volume}:/data,size={size}");
                let add = Step::new(&format!("{original} --volume {EXTRA_VOLUME}:/extra,size=16M"));
                vec![add, Step::new(&original), delete(EXTRA_VOLUME)]
            }
            Fault::ExportImport => match self.choose(3) {
                0 => vec![stop, export, import, start],
                1 => vec![remove, export, import, run, start],
                _ => vec![remove, export, delete(&volume), import, run, start],
            },
            Fault::ResizeIdle => match self.choose(2) {
                0 => vec![stop, grow, start, shrink],
                _ => vec![remove, grow, shrink, run, start],
            },
            Fault::LiveVolume => {
                let copy = Step::new(&format!("volume cp {volume}:/ {directory}/files"));
                vec![grow, export, shrink, copy.done_if(ErrorCode::AlreadyExists)]
            }
            Fault::RejoinHost => vec![Step::new(&format!("cluster drain {}", LocalCluster::host_name(target.host)))],
            _ => unreachable!("{fault:?} is not a procedure"),
        })
    }

    /// Lets the target's host, which is drained, leave the cluster and join it again with the files that it has.
    fn leave_and_join(&mut self, target: &Target) -> Result<()> {
        self.deployment.recover()?;
        self.run_steps(&[Step::new("cluster leave").on_host(target.host)], target, false)?;
        self.join(target.host)
    }

    /// Removes the target's host, which is off, as `docs/how-to/replace-a-host.md` describes. A host with the same name
    /// and an empty disk then joins.
    pub(super) fn replace_host(&mut self, target: &Target) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let remove = Step::new(&format!("cluster remove --force {}", LocalCluster::host_name(target.host)));
        self.run_steps(&[remove.done_if(ErrorCode::NotFound)], target, false)?;
        // The directory itself is a mount point.
        for entry in fs::read_dir(testbed.host_dir(target.host))? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                fs::remove_dir_all(entry.path())?;
            } else {
                fs::remove_file(entry.path())?;
            }
        }
        testbed.power_on(target.host)?;
        self.join(target.host)
    }

    /// Checks that a host which has joined accepts replicas. The workloads are protected without it too.
    pub(super) fn check_member(&self, host: usize) -> Result<()> {
        let name = LocalCluster::host_name(host);
        let daemon = self.deployment.testbed.client(host).daemon();
        let is_up = || {
            let hosts = daemon.hosts()?.hosts;
            Ok(hosts.iter().any(|host| host.name == name && host.state == HostState::Up).then_some(()))
        };
        wait_until(STEP_TIMEOUT, is_up).with_context(|| format!("{name} has joined, but is not up"))
    }

    fn join(&mut self, host: usize) -> Result<()> {
        let member = (host + 1) % self.deployment.replica_hosts().len();
        tracing::info!("  {}: pollux cluster join", LocalCluster::host_name(host));
        let mut last_error = String::new();
        let result = wait_until(STEP_TIMEOUT, || {
            let Err(error) = self.deployment.testbed.join(host, member) else { return Ok(Some(())) };
            last_error = format!("{error:#}");
            self.statistics.repeated_commands += 1;
            Ok(None)
        });
        result.with_context(|| format!("cannot join the cluster: {last_error}"))?;
        self.statistics.count_command("cluster join");
        Ok(())
    }
}
