//! Faults after which a disk or the store is wrong instead of missing.

use super::Chaos;
use super::round::Target;
use crate::cluster::deployment::are_served;
use crate::process::run_tool;
use anyhow::{Context, Result, ensure};
use pollux_api::State;
use pollux_storage::volume::Volume;
use pollux_testbed::{LocalCluster, wait_until};
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::time::Duration;

/// How long the cluster may take to notice a fault, or to repair damage.
const TIMEOUT: Duration = Duration::from_secs(60);
const BLOCK_BYTES: u64 = 4096;

impl Chaos<'_> {
    fn name(&self, target: &Target) -> &str {
        &self.deployment.clients[target.workload].name
    }

    fn volume_file(&self, target: &Target, host: usize) -> Result<PathBuf> {
        self.deployment.testbed.volume_file(host, self.name(target)).context("the host has no copy")
    }

    /// Damages a block of the oldest file in the volume on `host`, or its superblocks. Waits until that is repaired.
    pub(super) fn damage_volume(&self, target: &Target, host: usize, is_metadata: bool) -> Result<()> {
        let path = self.volume_file(target, host)?;
        let volume = Volume::open(&path)?;
        let block = volume.tree.nodes.values().find_map(|node| node.blocks.get(0)).context("the volume has no data")?;
        let offset = u64::from(block.number) * BLOCK_BYTES;
        let image = File::options().read(true).write(true).open(&path)?;
        let read = || {
            let mut data = vec![0; BLOCK_BYTES as usize];
            image.read_exact_at(&mut data, offset).map(|()| data)
        };
        let intact = read()?;
        let offsets = if is_metadata { vec![0, BLOCK_BYTES] } else { vec![offset] };
        for offset in offsets {
            image.write_all_at(b"\xde\xad\xbe\xef", offset + 40)?;
        }
        // The next pass of the scrub may be minutes away. This starts one on the replica that needs it.
        let is_intact =
            self.deployment.testbed.run(0, &["volume", "verify", &format!("@{}", self.name(target))]).is_ok();
        tracing::info!("  volume verify has found {}", if is_intact { "nothing" } else { "it" });
        let is_repaired = || Ok((read()? == intact && Volume::open(&path).is_ok()).then_some(()));
        wait_until(TIMEOUT, is_repaired).context("the damage was not repaired")
    }

    /// Stops the workload, and replaces the files on `host` with older ones of the first primary. That is a restored
    /// host, or a clone if `host` is another one. With `is_image_only`, it is a disk that has lost writes.
    pub(super) fn restore_older_copy(&mut self, target: &Target, host: usize, is_image_only: bool) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let client = &self.deployment.clients[target.workload];
        let name = &client.name;
        let saved = testbed.directory().join("older-copy").display().to_string();
        let files = if is_image_only { "*.img" } else { "*.img *.img.*" };
        let copy = |from: &str, to: &str| {
            let script = format!(r#"mkdir -p "$1" && cd "$0" && cp --sparse=always {files} "$1""#);
            run_tool("sh", &["-c", &script, from, to])
        };
        self.stop(name)?;
        copy(&self.volume_file(target, target.placement[0])?.with_file_name("").display().to_string(), &saved)?;
        testbed.run(0, &["start", name])?;
        let placement = testbed.placement(&self.deployment.recover()?[target.workload])?;
        ensure!(are_served(&[client], TIMEOUT)?, "{name} does not serve");
        self.stop(name)?;
        // The chosen host may have lost its replica in the meantime.
        let host = if placement.contains(&host) { host } else { placement[0] };
        copy(&saved, &self.volume_file(target, host)?.with_file_name("").display().to_string())?;
        std::fs::remove_dir_all(&saved)?;
        testbed.run(0, &["start", "--no-wait", name])?;
        if host != placement[0] {
            return Ok(());
        }
        self.recover_unless_repaired(name, placement[1])
    }

    /// Recovers a workload from the copy on `host`, unless its last primary's host repairs its own copy first. That
    /// host does so if it finds the older copy before it has reported it. In both cases, the client checks the data.
    fn recover_unless_repaired(&mut self, name: &str, host: usize) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let wait_for_state = |states: &[State]| {
            wait_until(TIMEOUT, || {
                let diagnosis = testbed.client(0).workload(name)?.info()?.diagnosis;
                Ok(states.contains(&diagnosis.state).then_some(diagnosis))
            })
        };
        let diagnosis =
            wait_for_state(&[State::Down, State::Protected]).context("the workload does not wait for an operator")?;
        if diagnosis.state == State::Protected {
            return Ok(());
        }
        tracing::info!("  {name} is down: {}", diagnosis.cause);
        let source = LocalCluster::host_name(host);
        let Err(error) = testbed.run(0, &["cluster", "recover", name, "--yes", "--from", &source.0]) else {
            self.statistics.manual_recoveries += 1;
            return Ok(());
        };
        // The workload is also down while the repaired copy replaces the older one, and may have started since.
        ensure!(format!("{error:#}").contains("error[wrong-state]"), error);
        tracing::info!("  the recovery was refused, so {name} must start by itself");
        wait_for_state(&[State::Protected]).context(error)?;
        Ok(())
    }

    /// Stops a workload, and waits until its backups have written their disks and exited too.
    fn stop(&self, name: &str) -> Result<()> {
        let testbed = &self.deployment.testbed;
        testbed.run(0, &["stop", name])?;
        wait_until(TIMEOUT, || Ok(testbed.replicas(name).is_empty().then_some(()))).context("a replica has not exited")
    }

    /// Makes the store refuse writes, and waits until no workload is called protected.
    pub(super) fn fill_store(&self) -> Result<()> {
        let testbed = &self.deployment.testbed;
        testbed.store().set_full(true)?;
        for client in &self.deployment.clients {
            let is_reported = || Ok(testbed.check_protected(&client.name).is_err().then_some(()));
            wait_until(TIMEOUT, is_reported).with_context(|| format!("{} is still called protected", client.name))?;
        }
        Ok(())
    }
}
