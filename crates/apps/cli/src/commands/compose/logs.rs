//! Prints the output of several services, each line after the name of its service.

use super::services::{SelectedService, Selection};
use crate::commands::logs::{Line, LogOptions, read_lines};
use crate::global::GlobalArgs;
use anyhow::Result;
use clap::Args;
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

/// With `--follow`, returns once all workloads have stopped. As in Docker Compose, both streams go to standard output.
pub fn print_logs(selections: &[Selection], options: &ServiceLogOptions, global: &GlobalArgs) -> Result<()> {
    let services = Vec::from_iter(selections.iter().flat_map(Selection::services));
    let width = services.iter().map(|service| service.name.len()).max().unwrap_or(0);
    let print_service = |selected: &SelectedService<'_>| {
        let service = selected.name;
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
        let lines = LogOptions { container: selected.container(), ..options.lines.clone() };
        read_lines(global.workload(&selected.workload.name)?, &lines, None, &print)
    };
    if !options.lines.follow {
        return services.iter().try_for_each(print_service);
    }
    std::thread::scope(|scope| {
        let threads: Vec<_> = services.iter().map(|service| scope.spawn(|| print_service(service))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}
