//! The resources that a replica has in every role: its specification, host I/O, API server and background
//! threads.

use crate::control::RequestHandler;
use crate::control::exec::ExecSessions;
use crate::control::sessions::GuestSessions;
use crate::control::shutdown::Shutdown;
use crate::control::termination;
use crate::election::claim::ElectionState;
use crate::exit::ReplicaExit;
use crate::history::HistoryWriter;
use crate::host_io::SystemIo;
use crate::host_io::devices;
use crate::host_io::join_state::JoinRequest;
use crate::host_settings::HostSettings;
use crate::inspect::Inspector;
use crate::join::machine_copy::{CopyHandle, MachineCopier};
use crate::join::sender::{self, Identity};
use crate::layer::LayerFile;
use crate::machine::{self, AnyMachine};
use crate::orbit::Orbits;
use crate::publish::EmbeddedSwitch;
use crate::replica::run_loop::RunLoop;
use crate::runner_upgrade::RunnerUpgrades;
use anyhow::{Context as _, Result};
use pollux_api::server::{self, Server};
use pollux_api::spec::Console;
use pollux_api::{Error, ErrorCode, OutputRecord, Spec};
use pollux_io::clock;
use pollux_io::console_clients::ConsoleClients;
use pollux_replication::{Outcome, Replicator};
use std::io::ErrorKind;
use std::sync::mpsc::{Receiver, channel};

/// How much of the guest's last output is logged if it has no other destination.
const LOGGED_OUTPUT_BYTES: usize = 2000;

/// Fields are dropped in declaration order: the NICs close before their embedded switch, and the socket file
/// is removed last.
pub(crate) struct ReplicaContext {
    pub(crate) spec: Spec,
    pub(crate) host: HostSettings,
    pub(crate) layer: Option<LayerFile>,
    pub(crate) io: SystemIo,
    pub(crate) switch: Option<EmbeddedSwitch>,
    run_loop: RunLoop,
    copy_handle: CopyHandle,
    join_requests: Option<Receiver<JoinRequest>>,
    console_clients: ConsoleClients,
    exec: Option<ExecSessions>,
    shutdown: Shutdown,
    _server: Server,
}

impl ReplicaContext {
    /// Starts the API server and the signal handler. No device is opened yet, so a duplicate name fails
    /// without side effects.
    pub(crate) fn new(spec: Spec, host: HostSettings, layer: Option<LayerFile>) -> Result<Self> {
        let mut io = SystemIo::new()?;
        io.exchange.policy = host.policy.clone();
        io.exchange.state_dir = host.state_dir.clone();
        let status = io.status.clone();
        let events = io.sender();
        status.set_spec(&spec);
        status.lock().pid = std::process::id();
        status.lock().version = env!("CARGO_PKG_VERSION").into();
        let (copier, copy_handle) = MachineCopier::new(events.clone());
        let (inspector, inspect) = Inspector::new(events.clone());
        let (requests, join_requests) = channel();
        let (upgrades, upgrade_requests) = RunnerUpgrades::new();
        let console_clients = ConsoleClients::default();
        let exec = machine::factory(&spec).has_exec_agent().then(|| ExecSessions::new(events.clone()));
        let shutdown = Shutdown::new(status.clone(), events.clone(), exec.clone(), host.state_dir.clone());
        shutdown.watch_directory().context("cannot open the workload's directory")?;
        let sessions = GuestSessions::new(exec.clone(), console_clients.clone());
        let control = RequestHandler {
            status: status.clone(),
            events: events.clone(),
            join: io.join.clone(),
            join_requests: requests,
            upgrade_requests,
            has_store: host.store.is_some(),
            verifier: io.verifier.clone(),
            console_clients: console_clients.clone(),
            inspect,
            exec: exec.clone(),
            sessions: sessions.clone(),
            shutdown: shutdown.clone(),
        };
        // Install the handler before the socket exists, because a client that sees the socket may send a
        // signal.
        termination::handle_signals(events.clone(), Some(shutdown.clone()))?;
        let server = server::serve(&host.socket, move |request, connection| control.handle(request, connection));
        let server = server.map_err(|error| {
            let message = format!("cannot serve {}: {error}", host.socket.display());
            match error.kind() {
                ErrorKind::AddrInUse => Error::new(ErrorCode::AlreadyExists, message)
                    .hint(format!("a workload named {} is running; choose another --name", spec.name)),
                _ => Error::new(ErrorCode::Failed, message),
            }
        })?;
        let growth = super::volume_growth::VolumeGrowth::start(&spec, layer.clone(), status.clone())?;
        crate::history::schedule::spawn(status)?;
        let run_loop =
            RunLoop { copier, inspector, history: HistoryWriter::new(&spec), orbits: None, growth, upgrades, sessions };
        let join_requests = Some(join_requests);
        let switch = None;
        Ok(Self {
            spec,
            host,
            layer,
            io,
            switch,
            run_loop,
            copy_handle,
            join_requests,
            console_clients,
            exec,
            shutdown,
            _server: server,
        })
    }

    /// Opens the console, and connects the exec agent if the machine has one.
    pub(crate) fn open_console(&mut self) -> Result<()> {
        let on_eof = self.exec.as_ref().map(|exec| exec.connect(&mut self.io)).transpose()?;
        devices::open_console(&self.spec, self.console_clients.clone(), on_eof, &mut self.io)
    }

    /// Starts accepting requests to copy `machine` to a backup or a snapshot. Its disks must be attached.
    pub(crate) fn accept_joins(&mut self, machine: &mut AnyMachine, claim: Option<&ElectionState>) -> Result<()> {
        self.io.status.lock().runner = machine.guest_process().map(|process| process.runner_digest());
        self.io.status.lock().cpu = machine.guest_process().and_then(|process| process.cpu());
        let identity = match claim {
            Some(claim) => Identity::from_claim(claim),
            None => Identity::without_store(&self.spec.name, self.host.new_process_name()),
        };
        let requests = self.join_requests.take().context("joins are already being accepted")?;
        let copy_handle = self.copy_handle.clone();
        let policy = self.host.policy.clone();
        Ok(sender::spawn(&self.io, identity, machine.layout(), requests, copy_handle, policy)?)
    }

    /// Runs the replication loop until it finishes. Returns its outcome, and the exit status for the process.
    pub(crate) fn run(&mut self, replicator: &mut Replicator<AnyMachine>) -> (Outcome, ReplicaExit) {
        self.io.status.lock().timeline.started_ns = clock::now().0;
        let orbit_runner = replicator.machine().orbit_runner(&self.spec, self.layer.as_ref());
        self.run_loop.orbits = orbit_runner.map(|(port, runner)| Orbits::new(port, runner, replicator, &mut self.io));
        let outcome = self.run_loop.run(replicator, &mut self.io);
        let exit = crate::exit::report(&outcome);
        if matches!(replicator, Replicator::Primary(_)) && !matches!(outcome, Outcome::Halted(_)) {
            self.save_output(replicator.machine(), exit.status);
        }
        (outcome, exit)
    }

    /// Shows the guest's last state to the observers that wait for it, if the guest has exited.
    pub(crate) fn serve_last_state(&mut self, replicator: &mut Replicator<AnyMachine>, outcome: &Outcome) {
        use pollux_protocol::HaltReason::WorkloadExited;
        let has_exited = !matches!(outcome, Outcome::Halted(cause) if *cause != pollux_replication::HaltCause::Protocol(WorkloadExited));
        if has_exited && !self.io.status.lock().machine.stalled {
            self.run_loop.inspector.serve_last_state(replicator);
        }
    }

    /// Saves or logs the guest's last output, which would be lost on exit.
    fn save_output(&self, machine: &mut AnyMachine, status: u8) {
        // A stalled guest process would not respond.
        let is_stalled = self.io.status.lock().machine.stalled;
        let kept = if is_stalled { None } else { machine.log_exit() };
        if self.shutdown.record_exit(status, kept.as_ref().unwrap_or(&self.console_clients.log().save())) {
            return;
        }
        let is_unseen = match self.spec.console {
            None | Some(Console::Stdio) => false,
            Some(Console::Attach) => true,
            Some(_) => status != 0,
        };
        let saved = if is_unseen { kept.unwrap_or_default() } else { Default::default() };
        let output = Vec::from_iter(OutputRecord::decode_log(&saved, None).into_iter().flat_map(|record| record.bytes));
        let text = String::from_utf8_lossy(&output[output.len().saturating_sub(LOGGED_OUTPUT_BYTES)..]);
        if !text.trim().is_empty() {
            tracing::warn!("the program's last output:\n{}", text.trim_end());
        }
    }
}
