//! `pollux serve`: runs the daemon or a witness (tie-breaker server).

pub mod daemon;
pub mod replica;
pub mod witness;

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::Subcommand;

#[derive(Subcommand, Debug)]
pub enum ServeCommand {
    /// Run this host's daemon; workloads keep running when it exits
    Daemon {
        /// Start it in the background
        #[arg(short, long)]
        detach: bool,
        /// Stop the running daemon
        #[arg(long, conflicts_with = "detach")]
        stop: bool,
        /// Before the host is switched off: move its replicas to other hosts, shut down the workloads that cannot move until it returns, and stop the daemon
        #[arg(long, conflicts_with_all = ["detach", "stop"])]
        shutdown: bool,
        /// How long --shutdown waits at most for the replicas to move
        #[arg(long, value_name = "DURATION", default_value = "10m", requires = "shutdown")]
        drain_timeout: pollux_api::Interval,
        /// Change the address at which other hosts reach this one, for this start and all later ones
        #[arg(long, value_name = "IP:PORT", conflicts_with_all = ["stop", "shutdown"])]
        address: Option<std::net::SocketAddr>,
        /// Leave the terminal's session; --detach passes this to the new process
        #[arg(long, hide = true)]
        new_session: bool,
    },
    /// Run this host's gateway of the cluster network; the daemon starts this command
    #[command(hide = true)]
    Gateway,
    /// Run a pod of a ProtectedSet; the Kubernetes operator sets this as the container's command
    #[command(hide = true)]
    Pod {
        /// The container's own command and arguments
        #[arg(last = true)]
        args: Vec<String>,
    },
    /// Copy this program into a pod of a ProtectedSet; the Kubernetes operator runs this in an init container
    #[command(hide = true)]
    InitPod,
    /// Describe a further container of a ProtectedSet to its pod; the Kubernetes operator runs this in an init container
    #[command(hide = true)]
    PodContainer {
        /// The container's name in the template
        name: String,
        /// The container's own command and arguments
        #[arg(last = true)]
        args: Vec<String>,
    },
    /// Serve the claims of a plain workload to the pods of a ProtectedSet; the Kubernetes operator runs this in a pod
    #[command(hide = true)]
    Claims {
        /// Let the pods replace the claims' content
        #[arg(long)]
        writable: bool,
    },
    /// Build the machine of a specification without running it, and print the result; the daemon starts this command
    #[command(hide = true)]
    CheckBoot {
        /// The specification as JSON
        file: std::path::PathBuf,
        /// The size of each disk
        #[arg(long, value_name = "BYTES")]
        disk_bytes: Vec<u64>,
    },
    /// Run a witness (tie-breaker) as the store of hosts that share no storage
    Witness(witness::WitnessArgs),
}

pub fn run(command: ServeCommand, global: &GlobalArgs) -> Result<()> {
    if let ServeCommand::Daemon { address: Some(address), .. } = command {
        daemon::as_owner(global, |global| daemon::change_address(address, global))?;
    }
    match command {
        ServeCommand::Daemon { detach: true, .. } => {
            daemon::start(global).and_then(|()| global.print_message("the daemon is running"))
        }
        ServeCommand::Daemon { shutdown: true, drain_timeout, .. } => daemon::shut_down(drain_timeout.0, global)
            .and_then(|()| {
                global
                    .print_message("the replicas, the gateway and the daemon have exited; the host can be switched off")
            }),
        ServeCommand::Daemon { stop: true, .. } => daemon::stop(global)
            .and_then(|()| global.print_message("the daemon has exited; its workloads keep running")),
        ServeCommand::Daemon { new_session, .. } => {
            if new_session {
                rustix::process::setsid()?;
            }
            daemon::serve(global)
        }
        ServeCommand::Gateway => {
            let config = global.require_config()?;
            let dir = global.host_state_dir();
            let _broker = pollux_daemon::network::confine_gateway(&dir).context("cannot run the gateway")?;
            crate::logs::start_queue();
            pollux_daemon::network::run_gateway(&config, dir).context("cannot run the gateway")
        }
        ServeCommand::Pod { args } => pollux_agent::run(args, global.host_state_dir()),
        ServeCommand::InitPod => pollux_agent::init_pod(),
        ServeCommand::PodContainer { name, args } => pollux_agent::record_container(&name, args),
        ServeCommand::Claims { writable } => pollux_agent::serve_claims(writable),
        ServeCommand::CheckBoot { file, disk_bytes } => {
            let spec: pollux_api::Spec = serde_json::from_slice(&std::fs::read(file)?)?;
            let result = pollux_replica::machine::factory(&spec).boot(&spec, &disk_bytes, None).map(drop);
            let result = result.map_err(|error| crate::errors::from_command(&error, "start the workload"));
            Ok(serde_json::to_writer(std::io::stdout(), &result)?)
        }
        ServeCommand::Witness(args) => witness::run(&args, global),
    }
}
