//! `pollux cluster`: membership, hosts and jobs.

pub mod drain;
pub mod host_settings;
pub mod network;
pub mod recover;
pub mod store;
pub mod trust;

use crate::commands::serve::daemon;
use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::output;
use crate::output::or_dash;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use network::NetworkArgs;
use pollux_api::{ByteSize, Error, ErrorCode, HostList, HostName, Job, StoreMoveRequest};
use pollux_daemon::network::Subnet;
use pollux_daemon::{Config, check_host_name};
use pollux_replica::ErrorExt;
use pollux_trust::{Invitation, Policy, Role, Token};

use std::net::SocketAddr;
use std::time::Duration;

/// The default port of a daemon.
const DEFAULT_PORT: u16 = 7877;
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    /// Create a cluster with this host in it, and start the daemon
    Init {
        /// The store: a directory that all hosts mount, etcd:HOST:PORT,... or the token of a witness [default: built in, on this host]
        #[arg(long, value_name = "URL", value_parser = clap::builder::NonEmptyStringValueParser::new())]
        store: Option<String>,
        /// This host's name in the cluster [default: the host name]
        #[arg(long)]
        name: Option<String>,
        /// The addresses of the cluster network, which must be unused in yours [default: 10.0.2.0/23]
        #[arg(long, value_name = "ADDRESS/PREFIX")]
        subnet: Option<Subnet>,
        #[command(flatten)]
        host: HostArgs,
    },
    /// Print a token with which one more host can join within an hour
    Token {
        /// The new host's name in the cluster [default: its host name]
        name: Option<String>,
        /// In a cluster that `run -d` or `compose up` has created: where this host listens for others from now on [default: its first address, port 7877]
        #[arg(long, value_name = "IP:PORT")]
        address: Option<SocketAddr>,
    },
    /// Join a cluster with this host, and start the daemon
    Join {
        /// The output of `pollux cluster token`
        token: String,
        #[command(flatten)]
        host: HostArgs,
    },
    /// Remove this host, which must have no workloads, from its cluster
    Leave {
        /// Leave even without the store, as after `cluster remove` of this host; its disks stay
        #[arg(long)]
        force: bool,
    },
    /// Change or show this host's settings
    ///
    /// A change restarts the daemon, and the workloads keep running. `pollux serve daemon --address` changes the address.
    Set(host_settings::SetArgs),
    /// List the hosts
    Hosts,
    /// Move all replicas off a host while the workloads run, and make it refuse new connections
    Drain(drain::DrainArgs),
    /// Remove a host that is drained, or that has failed permanently
    Remove {
        /// The host
        host: String,
        /// Remove a host that is down; data that exists only on its disks is lost
        #[arg(long)]
        force: bool,
    },
    /// List the running and the recent jobs of this host's daemon
    Jobs,
    /// Withdraw the request of a job: a start, a new protection, a migration or a drain
    Cancel {
        /// The job's ID in `pollux cluster jobs`
        id: u64,
    },
    /// List the copies of a workload's disks and what each lacks, or continue from one
    Recover(recover::RecoverArgs),
    /// Show and change this host's key, known peers and tokens
    Trust(trust::TrustCommand),
    /// Move or initialise a store, and show or release the claims in it
    #[command(subcommand)]
    Store(store::StoreCommand),
}

#[derive(Args, Debug)]
pub struct HostArgs {
    /// The address at which other hosts reach this one [default: its first address, port 7877]
    #[arg(long, value_name = "IP:PORT")]
    address: Option<SocketAddr>,
    /// The failure domain; the replicas of a workload never share one
    #[arg(long, value_name = "NAME")]
    rack: Option<String>,
    /// Memory for workloads [default: 90% of the host's, or of the daemon's cgroup limit]
    #[arg(long, value_name = "SIZE")]
    memory: Option<ByteSize>,
    /// How often the daemon checks its disk with a synced write; 0s lets the disk sleep [default: 3s]
    #[arg(long, value_name = "DURATION")]
    disk_probe_interval: Option<pollux_api::Interval>,
    /// Do not start the daemon, because an init system does
    #[arg(long)]
    no_start: bool,
    #[command(flatten)]
    network: NetworkArgs,
}

impl ClusterCommand {
    /// Whether the command works on this host's state directory, and not through the daemon.
    pub fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Init { .. }
                | Self::Token { .. }
                | Self::Join { .. }
                | Self::Leave { .. }
                | Self::Set(_)
                | Self::Trust(_)
                | Self::Store(_)
        )
    }
}

pub fn run(command: ClusterCommand, global: &GlobalArgs) -> Result<()> {
    match command {
        ClusterCommand::Init { store, name, subnet, host } => {
            let store = store.unwrap_or_default();
            let config = Config { name: HostName(name.unwrap_or_default()), store, ..host.new_config(global)? };
            let config =
                daemon::as_owner(global, |global| daemon::create_cluster(&global.host_state_dir(), config, subnet))?;
            host.start_daemon_and_report(&config, global)
        }
        ClusterCommand::Token { name, address } => {
            name.as_deref().map(check_host_name).transpose()?;
            listen_for_hosts(address, global)?;
            daemon::as_owner(global, |global| token(name, global))
        }
        ClusterCommand::Join { token, host } => {
            let token = token.parse()?;
            let config = host.new_config(global)?;
            host.start_daemon_and_report(&daemon::as_owner(global, |global| join(&token, config, global))?, global)
        }
        ClusterCommand::Leave { force } => daemon::as_owner(global, |global| leave(force, global)),
        ClusterCommand::Set(args) => host_settings::run(&args, global),
        ClusterCommand::Hosts => hosts(&global.daemon()?.hosts()?, global),
        ClusterCommand::Drain(args) => drain::run(args, global),
        ClusterCommand::Remove { host, force } => {
            global.daemon()?.remove_host(&HostName(host.clone()), force)?;
            global.print_message(format_args!("{host} has been removed"))
        }
        ClusterCommand::Jobs => jobs(&global.daemon()?.jobs()?, global),
        ClusterCommand::Cancel { id } => jobs(&[global.daemon()?.cancel_job(id)?], global),
        ClusterCommand::Recover(args) => recover::run(&args, global),
        ClusterCommand::Trust(command) if command.uses_host_dir(global) => {
            daemon::as_owner(global, |global| trust::run(&command, global))
        }
        ClusterCommand::Trust(command) => trust::run(&command, global),
        ClusterCommand::Store(command) => store::run(command, global),
    }
}

fn leave(is_forced: bool, global: &GlobalArgs) -> Result<()> {
    let dir = global.host_state_dir();
    let host = global.require_config()?.name;
    // Another host may have removed this one already.
    match global.client().daemon().remove_host(&host, false) {
        Err(error) if error.code == ErrorCode::StoreUnavailable && is_forced => require_no_replicas(global)?,
        Err(error) if error.code != ErrorCode::NotFound => return Err(error.into()),
        _ => {}
    }
    // The API must not come back with the CA of this cluster if the host joins another one.
    global.client().daemon().close_listener()?;
    daemon::stop(global)?;
    // The cluster has revoked the key for good, and would remove this host again if it joined with it.
    dir.trust().rotate()?;
    dir.trust().set_cluster(None)?;
    dir.set_config(None)?;
    dir.forget_store()?;
    global.print_message(format_args!("{host} has left the cluster"))
}

fn require_no_replicas(global: &GlobalArgs) -> Result<()> {
    if global.client().local_replicas()?.is_empty() {
        return Ok(());
    }
    let error = Error::new(ErrorCode::WrongState, "cannot leave the cluster: replicas run on this host");
    Err(error.hint("end them with `pollux serve daemon --shutdown`, and start the daemon again").into())
}

fn jobs(jobs: &[Job], global: &GlobalArgs) -> Result<()> {
    global.print_table(jobs, ["ID", "ACTION", "SUBJECT", "STATE", "AGE", "PROGRESS"], |job| {
        let state = format!("{:?}", job.state).to_lowercase();
        let age = output::format_age(job.created_ms);
        let progress = job.error.as_ref().map_or(&job.progress, |error| &error.message).clone();
        [job.id.to_string(), job.action.clone(), job.subject.clone(), state, age, progress]
    })
}

impl HostArgs {
    /// Builds this host's configuration, without name and store. Fails if the host is already in a cluster.
    fn new_config(&self, global: &GlobalArgs) -> Result<Config> {
        if let Some(Config { name, .. }) = global.find_config()? {
            let message = format!(
                "cannot set up this host: it is in a cluster as {name} ({})",
                global.host_state_dir().path().display()
            );
            let hint = "`pollux cluster token` adds a host to that cluster; otherwise run `pollux cluster leave` first";
            return Err(Error::new(ErrorCode::AlreadyExists, message).hint(hint).into());
        }
        let address = self.address.map_or_else(default_address, Ok)?.to_string();
        // A host whose daemon cannot listen must not become a member.
        if !self.no_start
            && let Err(error) = std::net::TcpListener::bind(&address)
            && error.kind() == std::io::ErrorKind::AddrInUse
        {
            let message = format!("cannot listen on {address}: the address is in use");
            return Err(invalid_argument(message, "choose another port with --address").into());
        }
        let rack = self.rack.clone();
        let memory_bytes = self.memory.map(|size| size.0);
        Ok(Config {
            name: HostName::default(),
            address,
            store: String::new(),
            rack,
            memory_bytes,
            disk_probe_interval_ms: self.disk_probe_interval.map(|interval| interval.0.as_millis() as u64),
            network: self.network.to_config()?,
            mounts: Vec::new(),
        })
    }

    fn start_daemon_and_report(&self, config: &Config, global: &GlobalArgs) -> Result<()> {
        if !self.no_start {
            daemon::start(global)?;
        }
        let Config { name, address, .. } = config;
        global.print(
            &serde_json::json!({ "name": name, "address": address }),
            format_args!("{name} is a member at {address}"),
        )
    }
}

/// Returns this host's first address, with the default port.
fn default_address() -> Result<SocketAddr> {
    let addresses = Policy::reachable_addresses(([0, 0, 0, 0], DEFAULT_PORT).into())
        .context("cannot list this host's addresses")?;
    let first = addresses.first();
    let first =
        first.ok_or_else(|| invalid_argument("this host has only loopback addresses", "choose one with --address"))?;
    Ok(first.parse()?)
}

/// Gives a cluster that no other host can reach an address. Its workloads and their connections continue.
fn listen_for_hosts(address: Option<SocketAddr>, global: &GlobalArgs) -> Result<()> {
    let config = global.require_config()?;
    if config.address != daemon::PRIVATE_ADDRESS {
        if address.is_some_and(|address| address.to_string() != config.address) {
            let message = format!("cannot use --address: this host listens at {} already", config.address);
            return Err(invalid_argument(message, "`pollux serve daemon --address` changes that").into());
        }
        return Ok(());
    }
    let address = address.map_or_else(default_address, Ok)?;
    if global.client().daemon().is_listening() {
        daemon::stop(global)?;
    }
    let changed = daemon::as_owner(global, |global| daemon::change_address(address, global));
    daemon::start(global)?;
    changed?;
    // The store's URL has the host's address.
    global.client().daemon().move_store(&StoreMoveRequest::default())?;
    tracing::info!("{} now listens for other hosts at {address}", config.name);
    Ok(())
}

fn token(name: Option<String>, global: &GlobalArgs) -> Result<()> {
    let config = global.require_config()?;
    let addresses = vec![config.address];
    let valid = Invitation::DEFAULT_VALIDITY;
    let token = global.host_state_dir().trust().invite(&Invitation {
        name,
        joiner_role: Role::Host,
        issuer_role: Role::Host,
        addresses,
        validity: valid,
    })?;
    global.print(&serde_json::json!({ "token": token.to_string() }), token)
}

fn join(token: &Token, config: Config, global: &GlobalArgs) -> Result<Config> {
    let dir = global.host_state_dir();
    dir.create().with_context(|| format!("cannot create {}", dir.path().display()))?;
    let peer = dir.trust().join(token, std::slice::from_ref(&config.address), JOIN_TIMEOUT)?;
    let (name, location) = pollux_daemon::fetch_membership(&dir, &peer.addresses)
        .with_context(|| format!("cannot get the cluster's configuration from {}", peer.name))?;
    let hint = "choose one with `pollux cluster token NAME`";
    check_host_name(&name.0)
        .map_err(|error| Error::from_chain(&error).context("cannot use this host's name").hint(hint))?;
    dir.trust().set_name(&name.0)?;
    let mut config = Config { name, store: location.url.clone(), ..config };
    dir.forget_store()?;
    dir.store(&config)?.set_location(&location)?;
    daemon::register(&dir, &mut config, None).map(|()| config)
}

fn hosts(HostList { hosts, stale, .. }: &HostList, global: &GlobalArgs) -> Result<()> {
    if let Some(cause) = &stale {
        tracing::warn!("this list is out of date: {cause}");
    }
    for host in hosts.iter().filter(|host| !host.compatible) {
        tracing::warn!("{} cannot replicate with every other host; upgrade the older ones", host.name);
    }
    for host in hosts {
        if let Some(fault) = &host.fault {
            tracing::warn!("{} is faulty: {fault}", host.name);
        }
    }
    global.print_table(hosts, ["HOST", "STATE", "ADDRESS", "RACK", "SOFTWARE", "REPLICAS"], |host| {
        let rack = or_dash(host.rack.as_ref());
        let software = or_dash(host.software.as_ref());
        [
            host.name.to_string(),
            host.state.to_string(),
            host.address.clone(),
            rack,
            software,
            host.workloads.len().to_string(),
        ]
    })
}
