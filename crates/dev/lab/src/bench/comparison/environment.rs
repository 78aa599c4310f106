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

/// Which processes may use which CPUs.
#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub enum CpuLayout {
    /// Every process may use every CPU
    Shared,
    /// The server's host has one half of the CPUs, on Linux and on Pollux; the clients and the backup's host have the other
    EqualHosts,
}

pub struct Environment {
    pub roots: Roots,
    /// A directory for temporary files and mounts. Its name is unique on the host.
    pub scratch: PathBuf,
    /// The type of the file system that has the volumes.
    pub file_system: String,
    /// A command that executes its further arguments on the CPUs of the server's host. May be empty.
    pub server_prefix: Vec<String>,
}

impl Environment {
    /// Executes this program again in a mount namespace, and builds what `rows` need. Fails without root.
    pub fn prepare(rows: &[&Row], layout: CpuLayout, debian: &DebianSource) -> Result<Self> {
        crate::isolate::unshare_mounts()?;
        let find = r#"findmnt --noheadings --output FSTYPE --target "$DIRECTORY""#;
        let file_system = shell(find, &[("DIRECTORY", DISK_DIRECTORY.as_ref())])?.trim().to_owned();
        ensure!(file_system != "tmpfs", "cannot measure volumes on a disk: {DISK_DIRECTORY} is in memory");
        let roots = Roots::prepare(&debian.build_rootfs(&[rows::packages(rows)], &[])?)?;
        // This directory disappears with the mount namespace.
        let scratch = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in("/run/netns")?.keep();
        shell(r#"mkdir "$GROUPS_AT"; mount -t cgroup2 none "$GROUPS_AT""#, &[("GROUPS_AT", &scratch.join("cgroup"))])?;
        let server_prefix = match layout {
            CpuLayout::Shared => Vec::new(),
            CpuLayout::EqualHosts => divide_cpus(rows)?,
        };
        Ok(Self { roots, scratch, file_system, server_prefix })
    }
}

/// Moves this thread, and thus all that it starts, to the second half of its CPUs. Returns the prefix for the first half.
fn divide_cpus(rows: &[&Row]) -> Result<Vec<String>> {
    let mut allowed = sched_getaffinity(None)?;
    let half = allowed.count() / 2;
    for row in rows {
        ensure!(row.cpus <= half, "cannot measure {} on equal hosts: that needs {} CPUs", row.name, 2 * row.cpus);
    }
    let mut first_half = Vec::new();
    for cpu in 0..CpuSet::MAX_CPU {
        if allowed.is_set(cpu) && first_half.len() < half as usize {
            allowed.unset(cpu);
            first_half.push(cpu.to_string());
        }
    }
    sched_setaffinity(None, &allowed)?;
    Ok(vec!["taskset".into(), "--cpu-list".into(), first_half.join(",")])
}
