//! A snapshot of a guest whose redis responds. Most rounds start from one, and so need no boot.

use super::clients::wait_ready;
use super::hosts::{Hub, Setup, VM};
use crate::bench::system::Processes;
use crate::pair::{Launcher, StartAs};
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Machine, Riscv, SpecFile};
use pollux_demo::processes::{command, spawn};
use pollux_switch::SwitchAddr;
use pollux_trust::Policy;
use std::path::Path;
use std::time::Duration;

/// How long the guest is idle before the snapshot.
const REST: Duration = Duration::from_millis(500);

/// A guest that has booted.
pub struct Base {
    _directory: tempfile::TempDir,
    /// Names the snapshot and the disk at that instant.
    pub machine: Riscv,
}

impl Base {
    /// Boots the guest of `setup` in a new subdirectory of `work`.
    pub fn boot(setup: &Setup<'_>, work: &Path, timeout: Duration) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("pollux-chaos-base").tempdir_in(work)?;
        let (path, mut processes) = (directory.path(), Processes::default());
        let hub = Hub::start(SwitchAddr::Unix(path.join("switch")), setup.guest.port, Policy::default())?;
        let (launcher, spec) = (Launcher::with_own_store(path)?, setup.spec(path, 0, &hub)?);
        processes.push(launcher.start(command(path, VM, &[])?, VM, &spec, StartAs::Solo)?);
        wait_ready(hub.service, timeout, || Ok(launcher.replica(VM).status().map(drop)?))?;
        std::thread::sleep(REST);
        let snapshot = path.join("snapshot");
        let status =
            spawn(path, "snapshot", |c| _ = c.args(["snapshot", "create", VM]).arg(&snapshot))?.wait()?;
        ensure!(status.success(), "{}", std::fs::read_to_string(path.join("snapshot.log"))?);
        match SpecFile::read(&snapshot.join("spec.toml"))?.parse()?.machine {
            Machine::Riscv(machine) => Ok(Self { _directory: directory, machine }),
            Machine::Native(_) => None.context("the snapshot is not of a VM"),
        }
    }
}
