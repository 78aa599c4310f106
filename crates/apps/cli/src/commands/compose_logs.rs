//! Prints the output of several services line by line, and follows it across failovers and restarts.

use crate::global::GlobalArgs;
use anyhow::Result;
use pollux_api::{ErrorCode, ReplicaRequest, Response, State, WorkloadInfo};
use pollux_compose::SERVICE_LABEL;
use std::collections::VecDeque;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::Write;
use std::time::Duration;

/// How soon the output of a service that has moved is requested again.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Longer lines are split.
const MAX_LINE_BYTES: usize = 64 << 10;
/// How many printed lines are remembered. A replica keeps fewer.
const MAX_REMEMBERED_LINES: usize = 1 << 17;

pub fn service_of(info: &WorkloadInfo) -> &str {
    info.spec.labels.get(SERVICE_LABEL).map_or("", String::as_str)
}

pub fn print_logs(workloads: &[WorkloadInfo], follows: bool, global: &GlobalArgs) -> Result<()> {
    let width = workloads.iter().map(|info| service_of(info).len()).max().unwrap_or(0);
    let print = |info: &WorkloadInfo| {
        print_service_log(info, follows, global, &|line| match global.json {
            true => writeln!(
                std::io::stdout(),
                "{}",
                serde_json::json!({ "service": service_of(info), "text": String::from_utf8_lossy(line) })
            ),
            false => std::io::stdout()
                .write_all(&[format!("{:width$} | ", service_of(info)).as_bytes(), line, b"\n"].concat()),
        })
    };
    if !follows {
        return workloads.iter().try_for_each(print);
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = workloads.iter().map(|info| scope.spawn(|| print(info))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Prints the lines of one workload. With `follows`, it continues until the workload has stopped.
fn print_service_log(
    info: &WorkloadInfo,
    follows: bool,
    global: &GlobalArgs,
    print: &dyn Fn(&[u8]) -> std::io::Result<()>,
) -> Result<()> {
    let workload = global.workload(&info.name)?;
    let mut lines = LineBuffer::default();
    loop {
        // The state is read first, so that the last output of a workload that has stopped is not missed.
        let state = follows.then(|| workload.info());
        let is_over = |info: &WorkloadInfo| info.diagnosis.state == State::Stopped;
        let is_last = state
            .as_ref()
            .is_none_or(|state| state.as_ref().map_or_else(|error| error.code == ErrorCode::NotFound, is_over));
        let is_running = state.is_some_and(|state| state.is_ok_and(|info| info.primary.is_some()));
        match (is_last || is_running).then(|| workload.open(ReplicaRequest::Logs { follow: !is_last })) {
            Some(Ok((_, mut connection))) => {
                connection.stream().set_read_timeout(None)?;
                lines.start_session();
                while let Ok((Response::Stdout | Response::Stderr, bytes)) = connection.receive() {
                    lines.push(&bytes).iter().try_for_each(|line| print(line))?;
                }
            }
            Some(Err(error)) if !follows => return Err(error.into()),
            _ => {}
        }
        if is_last {
            return Ok(lines.finish().map_or(Ok(()), |rest| print(&rest))?);
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Splits output into lines. Each session starts with the recent output, so the lines that an earlier session has
/// delivered are dropped.
#[derive(Default)]
struct LineBuffer {
    partial: Vec<u8>,
    /// The hashes of the printed lines.
    printed: VecDeque<u64>,
    /// While a session repeats lines: the index in `printed` after the last repeated one.
    repeated_until: Option<usize>,
    /// The recent output may start in the middle of a line.
    is_first_line: bool,
}

impl LineBuffer {
    fn start_session(&mut self) {
        self.partial = Vec::new();
        self.repeated_until = Some(0);
        self.is_first_line = true;
    }

    /// Returns the new lines that `bytes` complete.
    fn push(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        let mut lines = Vec::new();
        for byte in bytes {
            self.partial.extend((*byte != b'\n').then_some(*byte));
            if *byte == b'\n' || self.partial.len() == MAX_LINE_BYTES {
                lines.extend(self.finish_line());
            }
        }
        lines
    }

    fn finish_line(&mut self) -> Option<Vec<u8>> {
        let line = std::mem::take(&mut self.partial);
        let mut hasher = DefaultHasher::new();
        line.hash(&mut hasher);
        let hash = hasher.finish();
        let is_first = std::mem::take(&mut self.is_first_line);
        let repeated = self
            .repeated_until
            .and_then(|from| Some(from + 1 + self.printed.range(from..).position(|own| *own == hash)?));
        self.repeated_until = repeated.or(is_first.then_some(0));
        if repeated.is_some() {
            return None;
        }
        self.printed.push_back(hash);
        self.printed.drain(..self.printed.len().saturating_sub(MAX_REMEMBERED_LINES));
        self.repeated_until.take_if(|_| self.printed.len() == 1);
        Some(line)
    }

    /// Returns the last line if it has no end.
    fn finish(self) -> Option<Vec<u8>> {
        Some(self.partial).filter(|rest| !rest.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_of_an_earlier_session_are_not_repeated() {
        let mut buffer = LineBuffer::default();
        let mut session = |text: &str| {
            buffer.start_session();
            String::from_utf8(buffer.push(text.as_bytes()).join(&b' ')).unwrap()
        };
        assert_eq!(session("a\na\nbb\nc\npar"), "a a bb c");
        assert_eq!(session("a\nbb\nc\npartial\na\n"), "partial a");
        assert_eq!(session("b\nc\npartial\na\nd\n"), "b d");
    }
}
