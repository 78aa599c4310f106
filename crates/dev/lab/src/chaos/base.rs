//! A snapshot of a guest with redis running. Most rounds start from one to avoid booting.

use super::clients::wait_ready;
use super::hosts::{Setup, SwitchThread, VM_NAME};
use crate::bench::system::Processes;
use crate::pair::{Launcher, StartAs};
use anyhow::{Context, Result, ensure};
use pollux_api::spec::{Machine, SpecFile, VmSpec};
use pollux_demo::processes::{command, spawn};
use pollux_switch::SwitchAddr;
use pollux_trust::Policy;
use std::path::Path;
use std::time::Duration;

/// How long the guest is idle before the snapshot.
const IDLE_TIME: Duration = Duration::from_millis(500);

/// Snapshot of a booted guest.
pub struct BaseSnapshot {
    _directory: tempfile::TempDir,
    /// Machine config that refers to the snapshot and its disk.
    pub machine: VmSpec,
}

impl BaseSnapshot {
    /// Boots the guest of `setup` in a new subdirectory of `work`.
    pub fn boot(setup: &Setup<'_>, work: &Path, timeout: Duration) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("pollux-chaos-base").tempdir_in(work)?;
        let (path, mut processes) = (directory.path(), Processes::default());
        let switch = SwitchThread::start(SwitchAddr::Unix(path.join("switch")), setup.guest.port, Policy::default())?;
        let (launcher, spec) = (Launcher::with_own_store(path)?, setup.spec(path, 0, &switch)?);
        processes.push(launcher.start(command(path, VM_NAME, &[])?, VM_NAME, &spec, StartAs::Unprotected)?);
        wait_ready(switch.service_address, timeout, || Ok(launcher.replica(VM_NAME).status().map(drop)?))?;
        std::thread::sleep(IDLE_TIME);
        let snapshot = path.join("snapshot");
        let status = spawn(path, "snapshot", |c| _ = c.args(["snapshot", "create", VM_NAME]).arg(&snapshot))?.wait()?;
        ensure!(status.success(), "{}", std::fs::read_to_string(path.join("snapshot.log"))?);
        match SpecFile::read(&snapshot.join("spec.toml"))?.parse()?.machine {
            Machine::Riscv(machine) => Ok(Self { _directory: directory, machine }),
            _ => None.context("the snapshot is not of a RISC-V VM"),
        }
    }
}
