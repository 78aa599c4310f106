//! One workload under measurement, as a user runs it: on a cluster of two hosts with default settings, with TLS between
//! them, ports that a gateway publishes, and its files on a disk.

use crate::process::output_of;
use anyhow::{Context, Result, ensure};
use pollux_api::{ReplicaRequest, ReplicaStatus, Request, Returns, Role, Route};
use pollux_demo::processes::binary;
use pollux_testbed::{HostNetwork, Layout, Testbed, wait_until};
use std::net::SocketAddr;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

/// The workload's name.
pub const NAME: &str = "measured";
pub const HOSTS: usize = 2;
/// The parent of all directories whose speed matters. Unlike `/tmp`, it is on a disk.
pub const DISK_DIRECTORY: &str = "/var/tmp";
/// How long a start may take, which includes the copy of a VM's disk.
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// How much of each log an error shows.
const TAIL_LINES: usize = 20;

/// The replicas, by the roles that they have at the start.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Side {
    Primary,
    Backup,
}

impl Side {
    /// The index of its host. A workload starts on the host that has received the command.
    pub fn host(self) -> usize {
        match self {
            Self::Primary => 0,
            Self::Backup => 1,
        }
    }
}

/// Returns the hosts for a [`Workload`]: in `network`, or else on the loopback interface.
pub fn layout(network: Option<Arc<HostNetwork>>) -> Result<Layout> {
    let mut layout = match network {
        Some(network) => Layout::namespaces(&binary()?, network),
        None => Layout::loopback(&binary()?, HOSTS),
    };
    layout.parent_directory = DISK_DIRECTORY.into();
    Ok(layout)
}

/// The workload and its cluster. Dropping it kills all processes.
pub struct Workload {
    pub testbed: Testbed,
    is_protected: bool,
}

impl Workload {
    /// Forms the cluster, and waits until the workload runs, with its backup if it has one.
    pub fn start(layout: Layout, is_protected: bool, args: &[String]) -> Result<Self> {
        let workload = Self::create(layout, is_protected)?;
        workload.run(args)?;
        workload.wait_until_running()?;
        Ok(workload)
    }

    /// Only forms the cluster, for a caller that watches [`Self::run`] from another thread.
    pub fn create(layout: Layout, is_protected: bool) -> Result<Self> {
        Ok(Self { testbed: Testbed::start_with(layout)?, is_protected })
    }

    /// Runs `pollux run -d ARGS`.
    pub fn run(&self, args: &[String]) -> Result<()> {
        let mut all = vec!["--name", NAME, if self.is_protected { "--protect" } else { "--no-protect" }];
        all.extend(args.iter().map(String::as_str));
        self.testbed.run_detached(Side::Primary.host(), &all)?;
        Ok(())
    }

    pub fn wait_until_running(&self) -> Result<()> {
        let role = self.expected_role();
        let has_role = || Ok(self.status(Side::Primary).ok().filter(|status| status.role == role));
        wait_until(START_TIMEOUT, has_role)
            .with_context(|| format!("cannot start the workload; {}", self.log_tails()))?;
        Ok(())
    }

    pub fn is_protected(&self) -> bool {
        self.is_protected
    }

    fn expected_role(&self) -> Role {
        if self.is_protected { Role::Primary } else { Role::Unprotected }
    }

    /// Fails if the primary has exited, has lost its backup, or has moved. The error includes [`Self::log_tails`].
    pub fn check(&self) -> Result<()> {
        let status = self.status(Side::Primary);
        let role = status.with_context(|| format!("cannot query the primary; {}", self.log_tails()))?.role;
        ensure!(role == self.expected_role(), "the primary has the role {role}; {}", self.log_tails());
        Ok(())
    }

    /// Waits until the backup, if there is one, has replayed what the workload has done so far.
    pub fn wait_for_replay(&self, timeout: Duration) -> Result<()> {
        if !self.is_protected {
            return Ok(());
        }
        // A replica updates its status ten times a second.
        std::thread::sleep(Duration::from_millis(200));
        self.wait_for_backup_time(self.status(Side::Primary)?.machine.time_ns, timeout)
    }

    /// Waits until the guest's clock on the backup has reached `time_ns`.
    pub fn wait_for_backup_time(&self, time_ns: u64, timeout: Duration) -> Result<()> {
        let has_reached = || Ok((self.status(Side::Backup)?.machine.time_ns >= time_ns).then_some(()));
        wait_until(timeout, has_reached).context("the backup lags")
    }

    /// Where clients reach a published port of the primary's host.
    pub fn published(&self, port: u16) -> SocketAddr {
        self.testbed.published(Side::Primary.host(), port)
    }

    /// Returns the status of the replica on the host of `side`, which may belong to an earlier build.
    pub fn status(&self, side: Side) -> Result<ReplicaStatus> {
        let Route::Replica(endpoint) = self.testbed.replica(side.host(), NAME).route else {
            anyhow::bail!("the test bed has no socket for the replica");
        };
        let request = Request::Replica { name: NAME.into(), request: ReplicaRequest::Status(Returns::default()) };
        let mut response: serde_json::Value = endpoint.query(|_| request)?;
        // The release candidates 1 and 2 wrap it in an object with this one member.
        if response.as_object().is_some_and(|members| members.len() == 1) {
            response = response["status"].take();
        }
        // An earlier build lacks the members that were added since.
        let mut status = serde_json::to_value(ReplicaStatus::default())?;
        for (name, value) in response.as_object().context("cannot parse the replica's status")? {
            status[name] = value.clone();
        }
        Ok(serde_json::from_value(status)?)
    }

    /// Returns a `pollux` command without arguments, on the host of `side`.
    pub fn command(&self, side: Side) -> Command {
        self.testbed.command(side.host())
    }

    /// Runs `pollux protect` with `flags`, which waits until the workload has a backup.
    pub fn protect(&self, flags: &[String]) -> Result<()> {
        output_of(self.command(Side::Primary).args(["protect", NAME]).args(flags))?;
        Ok(())
    }

    /// Adds the backup or removes it, and waits until that is done.
    pub fn set_protected(&mut self, is_protected: bool) -> Result<()> {
        if is_protected {
            self.protect(&[])?;
        } else {
            output_of(self.command(Side::Primary).args(["unprotect", NAME]))?;
        }
        self.is_protected = is_protected;
        self.check()
    }

    /// Returns the last lines of the workload's output, status and events, and of each daemon's and replica's log.
    pub fn log_tails(&self) -> String {
        let mut text = String::from("last log lines:");
        for args in [&["logs", NAME][..], &["status", NAME], &["events", "--until=0s"]] {
            let output = self.testbed.run(Side::Primary.host(), args).unwrap_or_else(|error| error.to_string());
            text += &titled_tail(&format!("pollux {}", args.join(" ")), &output);
        }
        for host in self.testbed.hosts() {
            let host_dir = self.testbed.host_dir(host);
            let workload_dir = host_dir.join("workloads").join(NAME);
            // `log.1` is that of the previous replica. A host that has had none lacks it.
            for path in [host_dir.with_extension("log"), workload_dir.join("log.1"), workload_dir.join("log")] {
                if let Ok(bytes) = std::fs::read(&path) {
                    text += &titled_tail(&path.display().to_string(), &String::from_utf8_lossy(&bytes));
                }
            }
        }
        text
    }
}

fn titled_tail(title: &str, log: &str) -> String {
    let mut text = format!("\n  {title}:");
    let lines: Vec<_> = log.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        text += &format!("\n    {line}");
    }
    text
}
