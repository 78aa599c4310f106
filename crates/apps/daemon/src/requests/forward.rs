//! Forwards an API request to a replica, on this host or through another host's daemon, and then relays the
//! connection's bytes in both directions without parsing them.

use crate::host::config::HostDir;
use crate::host::process::run_log_name;
use crate::host::{files, remote};
use crate::requests::handler::{Handler, find_record, find_record_of_any_version, wrong_state};
use crate::state::ClusterSnapshot;
use crate::store::records::{self, Store};
use pollux_api::{
    Connection, Error, ErrorCode, LogEvent, LogStart, OutputLog, OutputRecord, OutputStream, ReplicaRequest,
    ReplicaStatus, Request, Returns, Side, VolumeRequest, server, wire,
};
use pollux_cluster::{Host, WorkloadName};
use pollux_replica::ErrorExt;
use pollux_trust::Stream;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;

/// How much of an exited replica's log `pollux logs` shows.
const LOG_TAIL_BYTES: usize = 256 << 10;

/// A connection that one thread can read while another writes.
pub(crate) trait Duplex: Sync {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize>;
    fn transmit(&self, bytes: &[u8]) -> io::Result<()>;
    /// Removes the timeouts, because a streaming session may be idle indefinitely.
    fn disable_timeouts(&self) -> io::Result<()>;
    fn close(&self);
}

impl Read for &dyn Duplex {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.receive(buffer)
    }
}

impl Write for &dyn Duplex {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.transmit(bytes).map(|()| bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Duplex for UnixStream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn transmit(&self, bytes: &[u8]) -> io::Result<()> {
        (&*self).write_all(bytes)
    }

    fn disable_timeouts(&self) -> io::Result<()> {
        self.set_read_timeout(None).and_then(|()| self.set_write_timeout(None))
    }

    fn close(&self) {
        let _ = self.shutdown(Shutdown::Both);
    }
}

impl Duplex for Stream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }

    fn transmit(&self, bytes: &[u8]) -> io::Result<()> {
        (&*self).write_all(bytes).and_then(|()| (&*self).flush())
    }

    fn disable_timeouts(&self) -> io::Result<()> {
        remote::set_timeouts(self, None)
    }

    fn close(&self) {
        let _ = self.shutdown(Shutdown::Both);
    }
}

/// How a client reaches this daemon.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ClientLink {
    Local,
    /// It may be slow, and a copy from a primary slows the guest's writes down to its own rate.
    Network,
}

/// What serves a session.
#[derive(Debug)]
pub(crate) enum Destination {
    Replica(Side, ReplicaRequest),
    /// The saved output of the N-th last run that has ended, counted from 1.
    EarlierRun {
        back: usize,
        container: Option<String>,
    },
    Storage(pollux_api::StorageRequest),
    /// The name is that of a volume.
    Volume(VolumeRequest, ClientLink),
}

impl<S: Store> Handler<S> {
    /// Returns a socket on which a new thread serves a session. A failure arrives as its first response.
    pub(crate) fn spawn_forward(&self, name: String, destination: Destination) -> io::Result<UnixStream> {
        let (caller, client) = UnixStream::pair()?;
        let mut handler = self.clone();
        std::thread::Builder::new().name("forward".into()).spawn(move || {
            let result = match destination {
                Destination::Replica(side, request) => handler.forward(&name, side, request, &client),
                Destination::Storage(request) => handler.forward_storage(&name, request, &client),
                Destination::Volume(request, link) => handler.route_volume(&name, request, link, &client),
                Destination::EarlierRun { back, container } => handler
                    .shared
                    .wait_fresh()
                    .and_then(|snapshot| handler.send_run_log(&snapshot, &name, (back, container.as_deref()), &client)),
            };
            let _ = result.or_else(|error| wire::send_error(&client, error));
        })?;
        Ok(caller)
    }

    fn connect(&self, name: String, destination: Destination) -> Result<Connection, Error> {
        let peer = format!("the replica of {name}");
        let socket = self.spawn_forward(name, destination);
        let socket = socket.and_then(|socket| socket.set_read_timeout(Some(remote::TIMEOUT)).map(|()| socket));
        Ok(Connection::new(socket.map_err(|error| Error::from_chain(&error))?, peer))
    }

    /// Starts a session.
    pub(crate) fn open(&self, name: String, destination: Destination) -> Result<Connection, Error> {
        self.connect(name, destination)?.into_session()
    }

    /// Forwards a request, and returns its response.
    pub(crate) fn query<T: serde::de::DeserializeOwned>(
        &self,
        name: String,
        destination: impl FnOnce(Returns<T>) -> Destination,
    ) -> Result<T, Error> {
        self.connect(name, destination(Returns::default()))?.into_response()
    }

    pub(crate) fn replica_status(&self, name: &str, side: Side) -> Result<ReplicaStatus, Error> {
        self.query(name.into(), |returns| Destination::Replica(side, ReplicaRequest::Status(returns)))
    }

    pub(crate) fn read_memory(
        &self,
        name: &str,
        side: Side,
        request: &pollux_api::ReadRequest,
    ) -> Result<pollux_api::ReadResponse, Error> {
        // A guest may have taken its reader over, so that serves no other workload.
        let kept = self.shared.lock().memory_reader.take_if(|(owner, _)| owner == name);
        let mut reader = kept.map(|(_, reader)| reader).unwrap_or_default();
        let open = || {
            let destination = Destination::Replica(side, ReplicaRequest::Observe { at_exit: false });
            pollux_replica::inspect::InspectClient::wait_for_start(self.open(name.into(), destination)?)
        };
        let response = reader.read(open, request);
        let replaced = self.shared.lock().memory_reader.replace((name.into(), reader));
        // This waits for a process, and so must not happen under the lock.
        drop(replaced);
        response
    }

    pub(super) fn forward(
        &self,
        name: &str,
        side: Side,
        mut request: ReplicaRequest,
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let workload = records::name(name)?;
        if let ReplicaRequest::Volume { slot, request: VolumeRequest::Resize { capacity } } = request {
            let mut handler = self.clone();
            let record = records::get_known(&mut handler.store, &self.key, name)?;
            // The replica reports that there is no such volume.
            if let Some(attachment) = record.state.attached.get(usize::from(slot)) {
                handler.prepare_resize(&record, &attachment.name, capacity)?;
            }
        }
        if let ReplicaRequest::UpgradeRunner { runner, is_checked, .. } = &mut request {
            let snapshot = self.shared.wait_fresh()?;
            *runner = super::runners::choose(&snapshot.view, &find_record(&snapshot, name)?.state, runner.as_deref())?;
            *is_checked = runner.is_some();
        }
        let (is_logs, container) = match &request {
            ReplicaRequest::Logs { container, .. } => (true, container.clone()),
            _ => (false, None),
        };
        let request = &Request::Replica { name: name.into(), request };
        // A local replica is reached without the store, which may be slow or down.
        let is_local = self.dir.replica(&workload).status().is_ok_and(|status| match side {
            Side::Primary => status.role.is_primary(),
            Side::Backup => status.role == pollux_api::Role::Backup,
        });
        if is_local {
            return to_local(&self.dir, &workload, request, client);
        }
        let snapshot = self.shared.wait_fresh_or_stale();
        let record = find_record_of_any_version(&snapshot, name);
        let state = &*record.map_err(|error| snapshot.error.clone().unwrap_or(error))?.view_state();
        let view = &snapshot.view;
        let primary = snapshot.view.primary_host(&workload);
        if is_logs && primary.is_none() && !state.runs.is_empty() {
            return self.send_run_log(&snapshot, name, (1, container.as_deref()), client);
        }
        let (host, role) = match side {
            Side::Primary => (primary.or(is_logs.then_some(&state.home)), "primary"),
            Side::Backup => (state.backups.first().map(|backup| &backup.host), "backup"),
        };
        match host.and_then(|host| view.hosts.get(host)) {
            Some(Host { name, .. }) if *name == self.config.name => to_local(&self.dir, &workload, request, client),
            Some(host) => to_host(&self.dir, host, request, client),
            None => {
                let diagnosis = view.diagnose(state);
                let error = wrong_state(format!(
                    "cannot reach the {role} of {name}: it is {}: {}",
                    diagnosis.state, diagnosis.cause
                ));
                Err(Error { hint: diagnosis.hint, ..error })
            }
        }
    }

    /// Sends the output of the `back`-th last run, from this host or from any other that has it.
    fn send_run_log(
        &self,
        snapshot: &ClusterSnapshot,
        name: &str,
        (back, container): (usize, Option<&str>),
        client: &dyn Duplex,
    ) -> Result<(), Error> {
        let view = &snapshot.view;
        let state = &find_record(snapshot, name)?.state;
        let error =
            |cause: String| Error::new(ErrorCode::NotFound, format!("cannot read the output of {name}: {cause}"));
        let run = back.checked_sub(1).and_then(|index| state.runs.iter().rev().nth(index));
        let run = run.ok_or_else(|| error(format!("the cluster keeps {} of its earlier runs", state.runs.len())))?;
        let bytes = run.exit.ok_or_else(|| error(format!("it was not saved, because {}", run.cause)))?.log_bytes;
        let file = std::path::PathBuf::from(run_log_name(run.number));
        let from_peer = |host: &Host| {
            let mut output = Vec::new();
            files::request(&self.dir, &host.address, &state.name, &file, bytes).ok()?.read_to_end(&mut output).ok()?;
            Some(output)
        };
        let mut peers = view
            .replicas(&state.name)
            .filter_map(|(host, _)| view.hosts.get(host))
            .filter(|host| host.name != self.config.name);
        let local = if bytes == 0 {
            Some(Vec::new())
        } else {
            std::fs::read(self.dir.replica(&state.name).directory().join(&file)).ok()
        };
        let output = local
            .or_else(|| peers.find_map(from_peer))
            .ok_or_else(|| error(format!("only {} has it, and is down", run.host)))?;
        send_log(client, run.number.0, OutputRecord::decode_log(&output, container))
            .map_err(|error| Error::from_chain(&error))
    }
}

/// Sends a whole session with the saved [`OutputLog`] of a run that has ended.
fn send_log(client: &dyn Duplex, run: u64, records: Vec<OutputRecord>) -> io::Result<()> {
    let mut bytes = wire::encode(&(), &[])?;
    let end = records.last().map_or(0, OutputRecord::end);
    wire::send(&mut bytes, &LogStart { end, run: Some(run) }, &[])?;
    for record in records {
        wire::send(&mut bytes, &LogEvent::Part(record.header), &record.bytes)?;
    }
    wire::send(&mut bytes, &LogEvent::End, &[])?;
    client.transmit(&bytes)
}

/// Relays `client` to the replica of `name` on this host.
pub(crate) fn to_local(
    dir: &HostDir,
    name: &WorkloadName,
    request: &Request,
    client: &dyn Duplex,
) -> Result<(), Error> {
    let forward = || {
        // A workload that has never run has no output, and the log of its replica says why.
        if matches!(request, Request::Replica { request: ReplicaRequest::Logs { .. }, .. })
            && dir.replica(name).is_dead()
        {
            let mut log = OutputLog::default();
            let now_ns = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
            log.append(OutputStream::Stderr, now_ns, &dir.replica(name).log_tail(LOG_TAIL_BYTES));
            return send_log(client, 0, OutputRecord::decode_log(&log.save(), None));
        }
        let replica = pollux_fs::socket::connect_within(dir.replica(name).socket(), server::TIMEOUT)?;
        wire::send(&replica, request, &[])?;
        relay(client, &replica)
    };
    forward()
        .map_err(|error| Error::new(ErrorCode::Unreachable, format!("cannot reach the replica of {name}: {error}")))
}

/// Relays `client` to the daemon of `host`.
pub(crate) fn to_host(dir: &HostDir, host: &Host, request: &Request, client: &dyn Duplex) -> Result<(), Error> {
    remote::send(dir, &host.address, request).and_then(|daemon| relay(client, &daemon)).map_err(|error| {
        Error::new(ErrorCode::Unreachable, format!("cannot reach host {}: {error}", host.name)).with_hint_of(&error)
    })
}

/// Returns when either side has closed its connection. The protocol has no half-close.
fn relay(client: &dyn Duplex, server: &dyn Duplex) -> io::Result<()> {
    client.disable_timeouts()?;
    server.disable_timeouts()?;
    let copy = |from: &dyn Duplex, to: &dyn Duplex| {
        let mut buffer = vec![0; 64 << 10];
        loop {
            match from.receive(&mut buffer) {
                Ok(read @ 1..) if to.transmit(&buffer[..read]).is_ok() => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => break,
            }
        }
        to.close();
    };
    std::thread::scope(|scope| {
        std::thread::Builder::new().name("relay".into()).spawn_scoped(scope, || copy(client, server))?;
        copy(server, client);
        server.close();
        Ok(())
    })
}
