//! Runs a server without Pollux: in a container on a host's bridge, on the host's kernel or under gVisor.
//!
//! Sources: the OCI runtime specification; the kernel's "Scaling in the Linux Networking Stack" for RPS.

use crate::process::{Process, output_of};
use anyhow::{Context, Result};
use pollux_demo::processes::command_with_prefix;
use pollux_testbed::{HostNetwork, Signal};
use serde_json::json;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Runs the arguments in the root `$0`.
const CHROOT_SCRIPT: &str = r#"mount --rbind /dev "$0/dev"; mount -t proc proc "$0/proc"; exec chroot "$0" "$@""#;
/// The `runsc` of July 2024 refuses a network namespace with `net.core.rmem_default`, which a newer kernel gives each.
/// With its default overlay, `fsync` would not reach the disk.
const RUNSC_SCRIPT: &str = r#"mount -t tmpfs none /proc/sys/net/core
exec runsc --platform=systrap --overlay2=none --ignore-cgroups "$@""#;
/// What the servers need to prepare their files and to change their user.
const CAPABILITIES: [&str; 7] =
    ["CAP_CHOWN", "CAP_DAC_OVERRIDE", "CAP_FOWNER", "CAP_FSETID", "CAP_KILL", "CAP_SETGID", "CAP_SETUID"];

/// Returns a command that runs its further arguments in namespaces of their own, after `prefix`. All their processes
/// end with the command, and that with the calling thread.
pub fn contained_command(prefix: &[String]) -> Command {
    let mut command = command_with_prefix(prefix, Path::new("setpriv"));
    command.args(["--pdeathsig", "KILL", "unshare", "--pid", "--ipc", "--mount-proc", "--kill-child"]);
    command.stdin(Stdio::null());
    command
}

/// What executes a container's syscalls.
#[derive(Clone, Copy)]
pub enum Runtime {
    Linux,
    Gvisor,
}

/// What a [`Container`] consists of.
pub struct ContainerSpec<'a> {
    pub runtime: Runtime,
    /// The root file system.
    pub archive: &'a Path,
    /// A new directory for the unpacked root and the log.
    pub directory: PathBuf,
    /// The name of the network namespace.
    pub namespace: String,
    /// A command that executes its further arguments on the container's host.
    pub prefix: Vec<String>,
    pub program: Vec<String>,
}

/// A running container. Dropping it kills its processes.
pub struct Container {
    process: Process,
    command: Command,
    log: PathBuf,
}

impl Container {
    pub fn start(spec: &ContainerSpec<'_>) -> Result<Self> {
        let root = spec.directory.join("root");
        fs::create_dir_all(&root)?;
        output_of(Command::new("tar").arg("-xf").arg(spec.archive).arg("-C").arg(&root))?;
        let namespace = format!("/run/netns/{}", spec.namespace);
        let mut command = contained_command(&spec.prefix);
        command.args(["nsenter", &format!("--net={namespace}")]);
        match spec.runtime {
            Runtime::Linux => {
                command.args(["sh", "-ec", CHROOT_SCRIPT]).arg(root).args(&spec.program);
            }
            Runtime::Gvisor => {
                output_of(Command::new("runsc").arg("--version")).context("cannot find gVisor")?;
                fs::write(spec.directory.join("config.json"), oci_config(&spec.program, &namespace).to_string())?;
                command.args(["sh", "-ec", RUNSC_SCRIPT, "runsc", "--root"]).arg(spec.directory.join("state"));
                command.args(["run", "--bundle"]).arg(&spec.directory).arg(&spec.namespace);
            }
        }
        let log = spec.directory.join("log");
        let file = File::create(&log)?;
        command.stdout(file.try_clone()?).stderr(file);
        Ok(Self { process: Process::spawn(&mut command)?, command, log })
    }

    pub fn is_running(&mut self) -> bool {
        self.process.is_running()
    }

    /// Sends SIGKILL, and does not wait.
    pub fn kill(&self) -> Result<()> {
        self.process.signal(Signal::KILL)
    }

    pub fn start_again(&mut self) -> Result<()> {
        self.process = Process::spawn(&mut self.command)?;
        Ok(())
    }

    /// Returns the last lines of its output.
    pub fn log_tail(&self) -> String {
        output_of(Command::new("tail").arg(&self.log)).unwrap_or_else(|error| error.to_string())
    }
}

fn oci_config(program: &[String], network_namespace: &str) -> serde_json::Value {
    json!({
        "ociVersion": "1.0.0",
        "root": { "path": "root" },
        "process": {
            "args": program,
            "cwd": "/",
            "env": ["PATH=/usr/sbin:/usr/bin"],
            "user": { "uid": 0, "gid": 0 },
            "capabilities": { "bounding": CAPABILITIES, "effective": CAPABILITIES, "permitted": CAPABILITIES },
        },
        "mounts": [{ "destination": "/dev/shm", "type": "tmpfs", "source": "shm", "options": ["mode=1777"] }],
        "linux": { "namespaces": [{ "type": "network", "path": network_namespace }] },
    })
}

/// Makes `cpu` process the packets to and from the container of `host`, instead of the sender's CPU.
pub fn steer_packets(network: &HostNetwork, host: usize, container: usize, cpu: usize) -> Result<()> {
    for (namespace, device) in [(host, "container"), (container, "eth0")] {
        let script = format!("echo {} > /sys/class/net/{device}/queues/rx-0/rps_cpus", cpu_mask(cpu));
        output_of(command_with_prefix(&network.exec_prefix(namespace), Path::new("sh")).args(["-c", &script]))?;
    }
    Ok(())
}

/// Formats one CPU in the mask format of cpuset(7).
fn cpu_mask(cpu: usize) -> String {
    format!("{:x}{}", 1u32 << (cpu % 32), ",00000000".repeat(cpu / 32))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mask_has_words_of_32_bits() {
        assert_eq!([1, 4, 33].map(cpu_mask), ["2", "10", "2,00000000"]);
    }
}
