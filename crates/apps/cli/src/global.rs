//! The flags that every command has, and helpers for finding the daemon and printing results.

use crate::errors::invalid_argument;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::{Client, DaemonClient, Error, ErrorCode, Remote, WorkloadClient, paths};
use pollux_daemon::{Config, HostDir};
use pollux_replica::history::snapshot::SnapshotOptions;
use serde::Serialize;
use std::fmt::Display;
use std::net::SocketAddr;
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
    /// Manage the cluster of this host over TLS, with the token in POLLUX_TOKEN or in the context
    #[arg(
        id = "remote_host",
        long = "host",
        global = true,
        value_name = "URL",
        env = "POLLUX_HOST",
        hide_env_values = true
    )]
    host: Option<String>,
    /// Manage the cluster that this file from `pollux api token --output` describes
    #[arg(long, global = true, value_name = "FILE", env = "POLLUX_CONTEXT", hide_env_values = true)]
    context: Option<PathBuf>,
    #[arg(skip)]
    pub remote: Option<Remote>,
}

impl GlobalArgs {
    /// Sets `remote` from --host, --context and POLLUX_TOKEN.
    pub fn load_remote(&mut self) -> Result<()> {
        let read = |path: &PathBuf| {
            let text = pollux_compose::read_text(path).with_context(|| format!("cannot read {}", path.display()))?;
            let invalid = |cause| Error::new(ErrorCode::InvalidFile, format!("cannot use {}: {cause}", path.display()));
            anyhow::Ok(Remote::from_toml(&text).map_err(invalid)?)
        };
        self.remote = self.context.as_ref().map(read).transpose()?;
        if let Some(host) = &self.host {
            self.remote.get_or_insert_default().hosts = vec![host.clone()];
        }
        let has_host_dir_flag = self.host_dir_flag().is_some();
        let Some(remote) = &mut self.remote else { return Ok(()) };
        // A variable must not redirect a command that names a local cluster.
        if has_host_dir_flag {
            let hint = "leave out --host-dir; or else --host, --context, POLLUX_HOST and POLLUX_CONTEXT";
            return Err(invalid_argument("the command names both a local and a remote cluster", hint).into());
        }
        remote.token = std::env::var("POLLUX_TOKEN").unwrap_or_else(|_| remote.token.clone());
        Ok(remote.validate()?)
    }

    /// Fails with --host or --context, for a command that acts on the host where it runs.
    pub fn require_local(&self) -> Result<(), Error> {
        let hint = "run it on the host itself, without --host, --context, POLLUX_HOST and POLLUX_CONTEXT";
        let error = || Error::new(ErrorCode::InvalidArgument, "the command cannot act on a remote cluster").hint(hint);
        if self.remote.is_none() { Ok(()) } else { Err(error()) }
    }

    /// The client for the cluster. Fails if this host is in none, and there is no remote one.
    pub fn daemon(&self) -> Result<DaemonClient> {
        if self.remote.is_none() {
            self.require_config()?;
        }
        Ok(self.client().daemon())
    }
    pub fn host_state_dir(&self) -> HostDir {
        let dir = self.host_dir.clone().unwrap_or_else(paths::default_host_dir);
        // Make the path absolute, because the daemon and its replicas have a different working directory.
        HostDir(std::path::absolute(&dir).unwrap_or(dir))
    }

    pub fn with_host_dir(&self, dir: HostDir) -> Self {
        Self { host_dir: Some(dir.0), ..self.clone() }
    }

    pub fn client(&self) -> Client {
        Client { host_dir: self.host_state_dir().0, remote: self.remote.clone() }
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

    /// Explains an empty result, which would otherwise look like a cluster without workloads.
    pub fn warn_if_in_no_cluster(&self) {
        if !self.client().is_in_cluster() {
            tracing::warn!("there is no cluster: {} has no configuration", self.host_state_dir().path().display());
        }
    }

    /// Completes a hint that names a command. Without the user's `--host-dir`, that would act on another cluster.
    pub fn complete_hint(&self, hint: String) -> String {
        match self.host_dir_flag() {
            Some(dir) if hint.contains("`pollux ") => {
                format!("{hint} (on this host, add --host-dir {})", dir.display())
            }
            _ => hint,
        }
    }

    /// Returns the state directory if the command line has named it, and the environment has not.
    fn host_dir_flag(&self) -> Option<&PathBuf> {
        let variable = std::env::var_os("POLLUX_HOST_DIR");
        self.host_dir.as_ref().filter(|dir| Some(dir.as_os_str()) != variable.as_deref())
    }

    /// Returns the address and authentication policy with which this process receives a snapshot. In a cluster the
    /// primary may be on another host.
    pub fn snapshot_options(&self, name: Option<&str>) -> Result<SnapshotOptions> {
        let foreground = self.client().foreground_workloads()?;
        let is_foreground = foreground.iter().any(|workload| name.is_none_or(|name| workload.name == name));
        let config = if is_foreground || self.remote.is_some() || !self.client().is_in_cluster() {
            None
        } else {
            self.find_config()?
        };
        let Some(config) = config else { return Ok(SnapshotOptions::loopback()) };
        let listen = config.address.parse::<SocketAddr>()?.ip();
        let policy = self.host_state_dir().auth_policy();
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
