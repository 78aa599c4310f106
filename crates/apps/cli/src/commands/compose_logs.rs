//! Prints the output of several services, each line after the name of its service.

use super::logs::{Line, LogOptions, read_lines};
use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Args;
use pollux_api::WorkloadInfo;
use pollux_compose::SERVICE_LABEL;
use std::io::Write;

#[derive(Args, Clone, Debug, Default)]
pub struct ServiceLogOptions {
    #[command(flatten)]
    lines: LogOptions,
    /// Leave out the names of the services
    #[arg(long)]
    no_log_prefix: bool,
    /// Print no colours, as Pollux never does
    #[arg(long)]
    no_color: bool,
}

impl ServiceLogOptions {
    /// The options for `compose up` in the foreground.
    pub fn following() -> Self {
        Self { lines: LogOptions { follow: true, ..LogOptions::default() }, ..Self::default() }
    }
}

pub fn service_of(info: &WorkloadInfo) -> &str {
    info.spec.labels.get(SERVICE_LABEL).map_or("", String::as_str)
}

/// With `--follow`, returns once all workloads have stopped. As in Docker Compose, both streams go to standard output.
pub fn print_logs(workloads: &[WorkloadInfo], options: &ServiceLogOptions, global: &GlobalArgs) -> Result<()> {
    let width = workloads.iter().map(|info| service_of(info).len()).max().unwrap_or(0);
    let print_service = |info: &WorkloadInfo| {
        let service = service_of(info);
        let prefix = if options.no_log_prefix { String::new() } else { format!("{service:width$} | ") };
        let print = |line: &Line| {
            if global.json {
                let mut object = line.to_json();
                object["service"] = service.into();
                return writeln!(std::io::stdout(), "{object}");
            }
            let text = line.format(&options.lines);
            std::io::stdout().write_all(&[prefix.as_bytes(), text.strip_suffix(b"\n").unwrap_or(&text), b"\n"].concat())
        };
        read_lines(global.workload(&info.name)?, &options.lines, None, &print)
    };
    if !options.lines.follow {
        return workloads.iter().try_for_each(print_service);
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = workloads.iter().map(|info| scope.spawn(|| print_service(info))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
