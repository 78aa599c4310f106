//! Serves the workload's output. An exec agent keeps it inside the machine, where it survives a failover. Otherwise this
//! host's copy is used.

use super::RequestHandler;
use pollux_api::server::HandlerResult;
use pollux_api::{ErrorCode, LogEvent, LogStart, Response, wire};
use pollux_io::console_clients::ConsoleClients;
use std::io::{self, BufReader};
use std::os::unix::net::UnixStream;

const RECORD_BYTES: usize = 64 << 10;

impl RequestHandler {
    pub(super) fn logs(
        &self,
        follow: bool,
        container: Option<&str>,
        connection: &mut BufReader<&UnixStream>,
    ) -> HandlerResult {
        let verb = "read the output of";
        self.require_running(verb)?;
        let container = container.map(|name| self.find_container(verb, Some(name))).transpose()?;
        // The agent of a guest that does not execute responds later. A follower needs its offsets, and can wait.
        if let Some(agent) = &self.exec
            && (follow || self.require_executing(verb).is_ok())
        {
            return agent.logs(follow, container, connection);
        }
        // The host has only the output of all containers together.
        if container.is_some() {
            self.require_executing(verb)?;
        }
        let result = serve_host_log(&self.console_clients, follow, connection);
        result.map_err(|error| self.error(ErrorCode::Failed, verb, &error.to_string()))
    }
}

fn serve_host_log(
    console: &ConsoleClients,
    follow: bool,
    connection: &mut BufReader<&UnixStream>,
) -> io::Result<Option<Response>> {
    let stream = *connection.get_ref();
    stream.set_write_timeout(None)?;
    wire::send(stream, &(), &[])?;
    let end = console.log().end();
    wire::send(stream, &LogStart { end, run: None }, &[])?;
    let mut offset = 0;
    send_records(console, &mut offset, stream)?;
    if !follow {
        wire::send(stream, &LogEvent::End, &[])?;
        return Ok(None);
    }
    let writer = stream.try_clone()?;
    let source = console.clone();
    // The subscription only announces new output. Its offsets and times are in the log.
    let _subscription = console.subscribe(move |_| send_records(&source, &mut offset, &writer).is_ok())?;
    super::exec::wait_for_log_reader(connection);
    // Interrupts a write that the subscription's thread may be blocked in.
    let _ = stream.shutdown(std::net::Shutdown::Both);
    Ok(None)
}

/// Sends the log from `offset` to its present end, and advances `offset`.
fn send_records(console: &ConsoleClients, offset: &mut u64, stream: &UnixStream) -> io::Result<()> {
    let end = console.log().end();
    while *offset < end {
        let Some(record) = console.log().read(*offset, RECORD_BYTES) else { break };
        *offset = record.end();
        wire::send(stream, &LogEvent::Part(record.header), &record.bytes)?;
    }
    Ok(())
}
