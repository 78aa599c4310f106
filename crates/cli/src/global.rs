//! The flags that every command has, and helpers for finding the daemon and printing results.

use anyhow::{Context, Result};
use clap::Args;
use pollux_api::{Client, Error, ErrorCode, WorkloadClient, paths};
use pollux_daemon::{Config, HostDir};
use pollux_trust::Policy;
use pollux_vmm::snapshot::SnapshotOptions;
use serde::Serialize;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Print results and errors as JSON, one object per line
    #[arg(long, global = true)]
    pub json: bool,
    /// Raise the log level and add timestamps; may be repeated
    #[arg(long, global = true, action = clap::ArgAction::Count)]
    pub verbose: u8,
    /// The daemon's state directory [default: /var/lib/pollux/host for root, else ~/.local/state/pollux/host]
    #[arg(long, global = true, value_name = "DIR", env = "POLLUX_HOST_DIR", hide_env_values = true)]
    host_dir: Option<PathBuf>,
}

impl GlobalArgs {
    pub fn host_state_dir(&self) -> HostDir {
        let dir = self.host_dir.clone().unwrap_or_else(paths::default_host_dir);
        // Make the path absolute, because the daemon and its replicas have a different working directory.
        HostDir(std::path::absolute(&dir).unwrap_or(dir))
    }

    pub fn client(&self) -> Client {
        Client { host_dir: self.host_state_dir().0 }
    }

    pub fn workload(&self, name: &str) -> Result<WorkloadClient, Error> {
        self.client().workload(name)
    }

    /// This host's cluster configuration, if it has one.
    pub fn find_config(&self) -> Result<Option<Config>> {
        let dir = self.host_state_dir();
        dir.read_config().with_context(|| format!("cannot read the configuration in {}", dir.path().display()))
    }

    /// Like [`GlobalArgs::find_config`], but fails if the host is in no cluster.
    pub fn require_config(&self) -> Result<Config> {
        let message = format!("cannot find a cluster: {} has no configuration", self.host_state_dir().path().display());
        let error =
            Error::new(ErrorCode::NotInCluster, message).hint("run `pollux cluster init` or `pollux cluster join`");
        Ok(self.find_config()?.ok_or(error)?)
    }

    /// Returns the address and authentication policy with which this process receives a snapshot. In a cluster the
    /// primary may be on another host.
    pub fn snapshot_options(&self, name: Option<&str>) -> Result<SnapshotOptions> {
        let foreground = self.client().foreground_workloads()?;
        let is_foreground = foreground.iter().any(|workload| name.is_none_or(|name| workload.name == name));
        let config = if is_foreground || !self.client().is_in_cluster() { None } else { self.find_config()? };
        let (listen, policy) = match config {
            Some(config) => (config.address.parse::<SocketAddr>()?.ip(), self.host_state_dir().auth_policy()),
            None => (Ipv4Addr::LOCALHOST.into(), Policy::from_environment()),
        };
        Ok(SnapshotOptions { listen, policy, bandwidth: None })
    }

    pub fn diagnose_options(&self) -> Result<pollux_diagnose::Options> {
        Ok(pollux_diagnose::Options { client: self.client(), json: self.json, snapshot: self.snapshot_options(None)? })
    }

    /// Prints `value` with `--json`, and `text` otherwise.
    pub fn print(&self, value: &impl Serialize, text: impl Display) -> Result<()> {
        match self.json {
            true => println!("{}", serde_json::to_string(value)?),
            false => println!("{text}"),
        }
        Ok(())
    }

    /// Prints a result that consists only of a message.
    pub fn print_message(&self, text: impl Display) -> Result<()> {
        self.print(&serde_json::json!({ "message": text.to_string() }), text)
    }

    /// Prints each item as a line of JSON, or all of them as a table.
    pub fn print_table<T: Serialize, const N: usize>(
        &self,
        items: &[T],
        header: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<()> {
        if self.json {
            return items.iter().try_for_each(|item| self.print(item, ""));
        }
        crate::output::print_table(header, items.iter().map(row));
        Ok(())
    }
}
