//! The commands of an operator.

use super::Chaos;
use anyhow::{Context, Result};
use pollux_testbed::{LocalCluster, wait_until};
use std::time::Duration;

/// How long an operator repeats a command that fails.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// Bressoud and Schneider's original protocol is left out, because it stalls the guest on a slow link.
const STRATEGIES: [&str; 5] = ["lockstep", "epoch", "checkpoint", "journal", "remus"];

/// The result of [`Chaos::run_command`].
#[derive(Default)]
pub struct Outcome {
    /// Whether the workload starts again from its disk. A command that only moves replicas interrupts no client.
    pub restarts: bool,
    /// The command that reverses it, if the workloads need one to be protected.
    pub undo: Option<String>,
}

#[derive(Clone, Copy)]
enum Command {
    Switchover,
    MigratePrimary,
    MigrateBackup,
    Drain,
    Restart,
    Stop,
    /// A change that needs a restart.
    ApplyEnvironment,
    /// A change that needs none.
    ApplyLabel,
}

impl Command {
    const ALL: [Self; 8] = [
        Self::Switchover,
        Self::MigratePrimary,
        Self::MigrateBackup,
        Self::Drain,
        Self::Restart,
        Self::Stop,
        Self::ApplyEnvironment,
        Self::ApplyLabel,
    ];

    fn name(self) -> &'static str {
        match self {
            Self::Switchover => "switchover",
            Self::MigratePrimary | Self::MigrateBackup => "migrate",
            Self::Drain => "drain",
            Self::Restart => "restart",
            Self::Stop => "stop",
            Self::ApplyEnvironment | Self::ApplyLabel => "apply",
        }
    }

    fn restarts(self) -> bool {
        matches!(self, Self::Restart | Self::Stop | Self::ApplyEnvironment)
    }
}

impl Chaos<'_> {
    /// Runs a random command, and does not wait for its effect.
    pub(super) fn run_command(&mut self, workload: usize) -> Outcome {
        let name = &self.deployment.clients[workload].name;
        let hosts = self.deployment.replica_hosts().len();
        let host = LocalCluster::host_name(self.choose(hosts));
        let command = self.random.pick(&Command::ALL);
        let line = match command {
            Command::Switchover => format!("switchover {name}"),
            Command::MigratePrimary => format!("migrate {name} --to {host}"),
            Command::MigrateBackup => format!("migrate {name} --backup --to {host}"),
            Command::Drain => format!("cluster drain {host}"),
            Command::Restart => format!("restart {name}"),
            Command::Stop => format!("stop {name}"),
            Command::ApplyEnvironment => format!("apply --name {name} --env ROUND={}", self.round),
            Command::ApplyLabel => format!("apply --name {name} --label round={}", self.round),
        };
        tracing::info!("  pollux {line}");
        let args: Vec<_> = line.split(' ').chain(["--no-wait"]).collect();
        // The cluster refuses some commands, such as a migration to the host that has the replica.
        if let Err(error) = self.deployment.testbed.run(self.choose(hosts), &args) {
            tracing::info!("  {error}");
            return Outcome::default();
        }
        self.statistics.count_command(command.name());
        let undo = match command {
            Command::Drain => Some(format!("cluster drain {host} --undo")),
            Command::Stop => Some(format!("start {name} --no-wait")),
            _ => None,
        };
        Outcome { restarts: command.restarts(), undo }
    }

    /// Gives a workload a random strategy, which it keeps in later rounds.
    pub(super) fn change_strategy(&mut self, workload: usize) -> Result<()> {
        let client = &self.deployment.clients[workload];
        let is_parallel = client.service.is_native() && self.args.cpus > 1;
        let strategies: &[&str] = if is_parallel { &["remus"] } else { &STRATEGIES };
        let strategy = self.random.pick(strategies);
        tracing::info!("pollux protect {} --strategy {strategy}", client.name);
        self.deployment.testbed.run(0, &["protect", &client.name, "--strategy", strategy])?;
        self.statistics.count_command("protect");
        Ok(())
    }

    /// Repeats `pollux LINE` on `host` until it succeeds. The host's daemon may be down.
    pub(super) fn run_until_accepted(&self, host: usize, line: &str) -> Result<()> {
        let testbed = &self.deployment.testbed;
        let args: Vec<_> = line.split(' ').collect();
        let mut last_error = String::new();
        let result =
            wait_until(COMMAND_TIMEOUT, || match testbed.start_daemon(host).and_then(|()| testbed.run(host, &args)) {
                Ok(_) => Ok(Some(())),
                Err(error) => {
                    last_error = format!("{error:#}");
                    Ok(None)
                }
            });
        result.with_context(|| format!("cannot run `pollux {line}`: {last_error}"))
    }
}
