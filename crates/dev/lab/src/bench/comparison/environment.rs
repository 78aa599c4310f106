//! What all measurements of one command share: namespaces, root file systems, and the assignment of CPUs.

use super::roots::Roots;
use super::rows::{self, Row};
use super::shell;
use crate::measure::workload::DISK_DIRECTORY;
use anyhow::{Result, ensure};
use clap::ValueEnum;
use pollux_demo::guest_files::DebianSource;
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use std::path::PathBuf;

/// The CPUs of the server's host. The clients and the second host have the other CPUs, or else the last one.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug, serde::Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum CpuLayout {
    /// The server's host has one CPU
    OneCore,
    /// The server's host has two CPUs; Linux processes the container's packets on the second
    SpareCore,
}

impl CpuLayout {
    pub fn server_cpu_count(self) -> usize {
        match self {
            Self::OneCore => 1,
            Self::SpareCore => 2,
        }
    }
}

pub struct Environment {
    pub roots: Roots,
    /// A directory for temporary files and mounts. Its name is unique on the host.
    pub scratch: PathBuf,
    /// The type of the file system that has the volumes.
    pub file_system: String,
    /// The machine's CPU model and number of cores.
    pub host: String,
    /// The CPUs that this program was allowed at its start. There are at least two.
    cpus: Vec<usize>,
}

impl Environment {
    /// Executes this program again in a mount namespace, and builds what `rows` need. Fails without root.
    pub fn prepare(rows: &[&Row], debian: &DebianSource) -> Result<Self> {
        crate::isolate::unshare_mounts()?;
        let allowed = sched_getaffinity(None)?;
        let cpus = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|cpu| allowed.is_set(*cpu)));
        ensure!(cpus.len() >= 2, "cannot separate the server from its clients: there is only one CPU");
        let find = r#"findmnt --noheadings --output FSTYPE --target "$DIRECTORY""#;
        let file_system = shell(find, &[("DIRECTORY", DISK_DIRECTORY.as_ref())])?.trim().to_owned();
        ensure!(file_system != "tmpfs", "cannot measure volumes on a disk: {DISK_DIRECTORY} is in memory");
        let roots = Roots::prepare(&debian.build_rootfs(&[rows::packages(rows)], &[])?)?;
        // This directory disappears with the mount namespace.
        let scratch = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in("/run/netns")?.keep();
        shell(r#"mkdir "$GROUPS_AT"; mount -t cgroup2 none "$GROUPS_AT""#, &[("GROUPS_AT", &scratch.join("cgroup"))])?;
        Ok(Self { roots, scratch, file_system, host: crate::bench::report::describe_host(), cpus })
    }

    /// Returns the CPUs of the server's host.
    pub fn server_cpus(&self, layout: CpuLayout) -> &[usize] {
        &self.cpus[..layout.server_cpu_count()]
    }

    /// Returns the CPUs of the clients and of the second host.
    pub fn client_cpus(&self, layout: CpuLayout) -> &[usize] {
        &self.cpus[layout.server_cpu_count().min(self.cpus.len() - 1)..]
    }
}

/// Returns a command that executes its further arguments on `cpus`.
pub fn taskset_prefix(cpus: &[usize]) -> Vec<String> {
    let list = Vec::from_iter(cpus.iter().map(usize::to_string));
    vec!["taskset".into(), "--cpu-list".into(), list.join(",")]
}

/// Moves the calling thread, and thus all that it starts, to `cpus`.
pub fn move_to_cpus(cpus: &[usize]) -> Result<()> {
    let mut set = CpuSet::new();
    for &cpu in cpus {
        set.set(cpu);
    }
    Ok(sched_setaffinity(None, &set)?)
}
