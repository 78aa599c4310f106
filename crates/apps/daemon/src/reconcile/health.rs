//! Runs the health check of a workload whose primary is on this host. The rules are those of Docker's `HEALTHCHECK`.
//!
//! A failure does not count while the guest is paused, or while its outputs cannot reach any client, because a restart
//! would not help.

use crate::host::process::ReplicaProcess;
use crate::network::GuestStream;
use crate::state::SharedState;
use pollux_api::spec::{HealthCheck, HttpTarget};
use pollux_api::{ExecRequest, Health, ProtectionState, ReplicaRequest, Response, StreamRequest, WorkloadClient};
use std::io;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

const SIGKILL: u32 = 9;
/// Until a check has passed, further checks run this often, as with Docker's `--start-interval`. Their failures do not
/// count.
const START_INTERVAL: Duration = Duration::from_secs(1);

/// Connects to a port of the workload. The timeout also applies to each read and write.
pub(crate) type Dial = Box<dyn Fn(u16, Duration) -> io::Result<Box<dyn GuestStream>> + Send>;

/// The thread that checks one run of a workload. Dropping the value ends it.
#[derive(Debug)]
pub(crate) struct HealthMonitor {
    /// The number of the checked process, and the check.
    pub(crate) subject: (u64, HealthCheck),
    health: Arc<Mutex<Health>>,
    _stop: Sender<()>,
}

impl HealthMonitor {
    pub(crate) fn spawn(
        subject: (u64, HealthCheck),
        process: ReplicaProcess,
        dial: Dial,
        state: SharedState,
    ) -> io::Result<Self> {
        let health = Arc::new(Mutex::new(Health::Starting));
        let (stop, stopped) = channel();
        let check = subject.1.clone();
        let shared = health.clone();
        let mut started = Some(Instant::now());
        let mut failures = 0;
        std::thread::Builder::new().name("health".into()).spawn(move || {
            let mut counted_at = Instant::now();
            loop {
                let remaining = check.interval.0.saturating_sub(counted_at.elapsed());
                let is_extra = started.is_some() && remaining > START_INTERVAL;
                let pause = if is_extra { START_INTERVAL } else { remaining };
                if stopped.recv_timeout(pause) != Err(RecvTimeoutError::Timeout) {
                    return;
                }
                let could_serve = can_serve(&process);
                let outcome = run(&check, &process, &dial);
                if is_extra && outcome.is_err() {
                    continue;
                }
                counted_at = Instant::now();
                let result = match outcome {
                    Ok(()) => {
                        started = None;
                        failures = 0;
                        Health::Healthy
                    }
                    Err(_) if !could_serve || !can_serve(&process) => {
                        started = started.map(|_| Instant::now());
                        continue;
                    }
                    Err(cause) if started.is_some_and(|at| at.elapsed() < check.start_period.0) => {
                        Health::NotReady(cause)
                    }
                    Err(cause) => {
                        failures = check.retries.min(failures + 1);
                        match started {
                            _ if failures == check.retries => Health::Unhealthy(cause),
                            Some(_) => Health::NotReady(cause),
                            None => continue,
                        }
                    }
                };
                if std::mem::replace(&mut *shared.lock().unwrap_or_else(PoisonError::into_inner), result.clone())
                    != result
                {
                    state.notify_replica_changed(process.name());
                }
            }
        })?;
        Ok(Self { subject, health, _stop: stop })
    }

    pub(crate) fn health(&self) -> Health {
        self.health.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

fn can_serve(process: &ReplicaProcess) -> bool {
    process.status().is_ok_and(|status| {
        let is_waiting = status.paused || status.protection == ProtectionState::AwaitingBackup;
        status.role.is_primary() && !is_waiting && status.devices.nets_down.is_empty()
    })
}

/// Runs the check once. The cause of a failure is kept in the store, so it contains no output of the workload.
fn run(check: &HealthCheck, process: &ReplicaProcess, dial: &Dial) -> Result<(), String> {
    let connect = |port| dial(port, check.timeout.0).map_err(|error| format!("cannot connect to port {port}: {error}"));
    match (check.tcp, &check.http) {
        (Some(port), _) => connect(port).map(drop),
        (_, Some(target)) => get(&mut *connect(target.port)?, target, &process.name().0),
        (None, None) => exec(check, process),
    }
}

/// Sends a GET request (RFC 9112), and checks the status code of the response.
fn get(connection: &mut dyn GuestStream, target: &HttpTarget, host: &str) -> Result<(), String> {
    let request =
        format!("GET {} HTTP/1.1\r\nHost: {host}\r\nUser-Agent: pollux\r\nConnection: close\r\n\r\n", target.path);
    let mut start = [0; b"HTTP/1.1 200".len()];
    let exchange = connection.write_all(request.as_bytes()).and_then(|()| connection.read_exact(&mut start));
    exchange.map_err(|_| format!("port {} has sent no HTTP response", target.port))?;
    let code = start.strip_prefix(b"HTTP/1.").and_then(|rest| str::from_utf8(&rest[2..]).ok()?.parse::<u16>().ok());
    match code {
        Some(200..=399) => Ok(()),
        Some(code) => Err(format!("the HTTP status is {code}")),
        None => Err(format!("port {} does not speak HTTP", target.port)),
    }
}

fn exec(check: &HealthCheck, process: &ReplicaProcess) -> Result<(), String> {
    let client = WorkloadClient::for_socket(process.socket());
    let deadline = Instant::now() + check.timeout.0;
    let request = ReplicaRequest::Exec(ExecRequest { command: check.command.clone(), ..ExecRequest::default() });
    let (_, mut connection) =
        client.with_timeout(Some(check.timeout.0)).open(request).map_err(|error| error.message)?;
    let _ = connection.send(&StreamRequest::CloseStdin, &[]);
    // A timeout of zero is an error.
    while connection.stream().set_read_timeout(Some(deadline.saturating_duration_since(Instant::now()))).is_ok() {
        match connection.receive() {
            Ok((Response::Exited(0), _)) => return Ok(()),
            Ok((Response::Exited(status), _)) => return Err(format!("the command has exited with status {status}")),
            Ok(_) => {}
            Err(error) if error.code == pollux_api::ErrorCode::Unreachable => break,
            Err(error) => return Err(error.message),
        }
    }
    let _ = connection.send(&StreamRequest::Signal(SIGKILL), &[]);
    Err(format!("the command has not exited within {}", check.timeout))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write;
    use std::os::unix::net::UnixStream;

    #[test]
    fn http_check_accepts_only_success_and_redirection() {
        for (response, is_healthy) in [
            ("HTTP/1.0 200 OK\r\n", true),
            ("HTTP/1.1 302 Found", true),
            ("HTTP/1.1 503 Busy", false),
            ("HTTP/1.1 2", false),
            ("-ERR unknown command", false),
            ("HTTP/1.1 \u{20ac}", false),
        ] {
            let (mut client, mut server) = UnixStream::pair().unwrap();
            server.write_all(response.as_bytes()).and_then(|()| server.shutdown(std::net::Shutdown::Write)).unwrap();
            assert_eq!(get(&mut client, &"80/up".parse().unwrap(), "web").is_ok(), is_healthy, "{response}");
        }
    }
}
