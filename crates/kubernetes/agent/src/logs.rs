//! Prints the output of a local primary's guest as the container's own, for `kubectl logs` and log collectors.
//!
//! A new primary first prints the recent output that the guest has kept, so a failover repeats lines and loses none.

use crate::{POLL_INTERVAL, Pod};
use pollux_api::{Connection, LogEvent, LogStart, OutputHeader, OutputStream, ReplicaRequest, Spec};
use std::io::Write;

/// Where the printed output ends. The offsets start again with each run, so the time comes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Position {
    time_ns: u64,
    offset: u64,
}

/// Prints the guest's output for ever.
pub(crate) fn print_output(pod: &Pod) {
    let mut printed = Position::default();
    let mut printed_run = None;
    loop {
        let info = pod.daemon.workload(pod.workload_name()).ok();
        let container = only_container(info.as_ref().map_or(&pod.config.spec, |info| &info.spec));
        // A run that has crashed at once was never seen as the primary.
        let last_run = info.and_then(|mut info| info.runs.pop());
        if let Some(run) = last_run.filter(|run| run.host == pod.name && Some(run.number) != printed_run) {
            printed_run = Some(run.number);
            if let Ok(connection) = pod.daemon.previous_logs(pod.workload_name(), container.as_deref(), 1) {
                print_session(connection, &mut printed);
            }
        }
        if pod.local_primary().is_some()
            && let Ok(spec) = pod.replica().spec()
            && let request = (ReplicaRequest::Logs { follow: true, container: only_container(&spec) })
            && let Ok(connection) = pod.replica().open(request)
            && connection.stream().set_read_timeout(None).is_ok()
        {
            print_session(connection, &mut printed);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Returns the container whose output is printed as it is. The lines of several start with their containers' names.
fn only_container(spec: &Spec) -> Option<String> {
    if let [container] = spec.containers() { Some(container.name.clone()) } else { None }
}

fn print_session(mut connection: Connection, printed: &mut Position) {
    if connection.receive::<LogStart>().is_err() {
        return;
    }
    while let Ok((LogEvent::Part(header), bytes)) = connection.receive() {
        print_part(header, &bytes, printed);
    }
}

fn print_part(OutputHeader { offset, time_ns, stream }: OutputHeader, bytes: &[u8], printed: &mut Position) {
    let end = Position { time_ns, offset: offset.saturating_add(bytes.len() as u64) };
    if end <= *printed {
        return;
    }
    let repeated = if time_ns == printed.time_ns { printed.offset.saturating_sub(offset) } else { 0 };
    let bytes = bytes.get(repeated as usize..).unwrap_or_default();
    *printed = end;
    // Nothing can report that the container's output is closed.
    let _ = match stream {
        OutputStream::Stdout => std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush()),
        OutputStream::Stderr => std::io::stderr().write_all(bytes),
    };
}
