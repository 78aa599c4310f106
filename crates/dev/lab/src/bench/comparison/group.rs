//! Control groups. Source: the kernel's admin guide, "Control Group v2".

use anyhow::{Context, Result};
use pollux_testbed::wait_until;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long the killed processes of a group may take to exit.
pub const GROUP_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// A control group. Dropping it kills its processes.
pub struct Group(PathBuf);

impl Group {
    /// Creates a group in the hierarchy that is mounted at `scratch/cgroup`.
    pub fn create(scratch: &Path, name: &str) -> Result<Self> {
        let unique = scratch.file_name().unwrap_or_default().display();
        let path = scratch.join("cgroup").join(format!("{unique}-{name}"));
        fs::create_dir(&path).with_context(|| format!("cannot create the control group {}", path.display()))?;
        Ok(Self(path))
    }

    /// Returns a command that executes its further arguments in this group.
    pub fn prefix(&self) -> Vec<String> {
        ["sh", "-c", r#"echo $$ > "$0/cgroup.procs" && exec "$@""#, &self.0.to_string_lossy()].map(String::from).into()
    }

    /// Returns the CPU time so far, in µs.
    pub fn cpu_us(&self) -> Result<f64> {
        let text = fs::read_to_string(self.0.join("cpu.stat"))?;
        text.lines().find_map(|line| line.strip_prefix("usage_usec ")?.parse().ok()).context("cannot parse cpu.stat")
    }

    /// Returns the IDs of the group's processes.
    pub fn processes(&self) -> Result<Vec<u32>> {
        let text = fs::read_to_string(self.0.join("cgroup.procs"))?;
        text.lines().map(str::parse).collect::<Result<_, _>>().context("cannot parse cgroup.procs")
    }

    fn remove(&self) -> Result<()> {
        fs::write(self.0.join("cgroup.kill"), "1")?;
        wait_until(GROUP_EXIT_TIMEOUT, || Ok(fs::remove_dir(&self.0).ok()))
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        if let Err(error) = self.remove() {
            tracing::warn!("cannot remove the control group {}: {error}", self.0.display());
        }
    }
}
