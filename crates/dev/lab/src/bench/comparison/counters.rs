//! Counts what the processes of a protected server do, without tracing them.
//!
//! A thread or a process that starts during the measurement counts for its parent, except for the allocations of such a
//! process, which are missing.
//!
//! The crate `perf_event2` has the library name `perf_event`. Sources: perf_event_open(2), proc_pid_map_files(5).

use super::load::TIMEOUT;
use super::server::Server;
use crate::measure::workload::Side;
use anyhow::{Context, Result, ensure};
use object::{Object, ObjectSection};
use perf_event::events::{Event, Software, Tracepoint};
use perf_event::{Builder, Counter};
use pollux_api::ReplicaStatus;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

/// Values by their names, such as `syscalls: primary gateway`. The name without a colon is that of the sum.
pub type Figures = BTreeMap<String, f64>;

/// The name of the workers' calls of lseek(2). They count as syscalls too.
pub const SEEKS: &str = "seeks";
const WORKERS: &str = "workers";
/// The section in which the allocator of `pollux-native` counts.
const ALLOCATIONS_SECTION: &str = ".pollux.allocations";

/// A number that only grows.
enum Source {
    Kernel(Counter),
    Memory { file: File, address: u64 },
}

impl Source {
    fn read(&mut self) -> Result<u64> {
        match self {
            Self::Kernel(counter) => Ok(counter.read()?),
            Self::Memory { file, address } => {
                let mut bytes = [0; 8];
                file.read_exact_at(&mut bytes, *address).context("a process has exited during the measurement")?;
                Ok(u64::from_ne_bytes(bytes))
            }
        }
    }
}

struct Probe {
    quantity: &'static str,
    /// The host and the kind of the process.
    process: String,
    source: Source,
    initial: u64,
}

/// A measurement in progress.
pub struct Counters {
    probes: Vec<Probe>,
    status: ReplicaStatus,
}

impl Counters {
    /// Starts counting. Fails if the kernel has no tracepoint for syscalls.
    pub fn start(server: &Server, scratch: &Path) -> Result<Self> {
        let syscalls = find_tracepoint("raw_syscalls/sys_enter", scratch)?;
        let seeks = find_tracepoint("syscalls/sys_enter_lseek", scratch)?;
        let status = replayed_status(server)?;
        let mut probes = Vec::new();
        for (side, host) in [(Side::Primary, "primary"), (Side::Backup, "backup")] {
            for pid in server.processes(side)? {
                let Some(kind) = process_kind(pid) else { continue };
                let mut sources = vec![("allocations", open_allocations(pid, kind)?)];
                for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
                    let tid = thread?.file_name().to_string_lossy().parse()?;
                    sources.push(("syscalls", open_counter(syscalls, tid)?));
                    if kind == WORKERS {
                        sources.push((SEEKS, open_counter(seeks, tid)?));
                    }
                    sources.push(("context switches", open_counter(Software::CONTEXT_SWITCHES, tid)?));
                    sources.push(("page faults", open_counter(Software::PAGE_FAULTS, tid)?));
                }
                for (quantity, source) in sources {
                    let Some(mut source) = source else { continue };
                    let initial = source.read()?;
                    probes.push(Probe { quantity, process: format!("{host} {kind}"), source, initial });
                }
            }
        }
        Ok(Self { probes, status })
    }

    /// Returns what has happened for each of `requests` since the start, once the backup has replayed it.
    pub fn finish(mut self, server: &Server, requests: f64) -> Result<Figures> {
        let status = replayed_status(server)?;
        ensure!(status.generation == self.status.generation, "the workload has lost a backup during the load");
        let mut figures = Figures::new();
        figures.insert("log bytes".into(), status.log.sent_bytes.saturating_sub(self.status.log.sent_bytes) as f64);
        for probe in &mut self.probes {
            let count = probe.source.read()?.saturating_sub(probe.initial);
            add(&mut figures, probe.quantity, &probe.process, count as f64);
        }
        for value in figures.values_mut() {
            *value /= requests;
        }
        Ok(figures)
    }
}

fn add(figures: &mut Figures, quantity: &str, part: &str, value: f64) {
    *figures.entry(quantity.into()).or_default() += value;
    *figures.entry(format!("{quantity}: {part}")).or_default() += value;
}

/// Returns the primary's status when the backup has nothing left to replay.
fn replayed_status(server: &Server) -> Result<ReplicaStatus> {
    let status = server.protected_status()?.context("the workload has no backup")?;
    server.wait_for_replay(TIMEOUT)?;
    Ok(status)
}

/// Uses the arguments and not the name of the process, so that it works for any build.
fn process_kind(pid: u32) -> Option<&'static str> {
    let command = fs::read_to_string(format!("/proc/{pid}/cmdline")).ok()?;
    command.split('\0').find_map(|argument| match argument {
        "daemon" => Some("daemon"),
        "gateway" => Some("gateway"),
        "replica" => Some("replica"),
        "guest-process" => Some(WORKERS),
        _ => None,
    })
}

fn find_tracepoint(name: &str, scratch: &Path) -> Result<Tracepoint> {
    let script = r#"at=$(mktemp -d -p "$SCRATCH"); mount -t tracefs none "$at"; cat "$at/events/$EVENT/id""#;
    let id = super::shell(script, &[("SCRATCH", scratch), ("EVENT", Path::new(name))])
        .with_context(|| format!("cannot find the tracepoint {name}"))?;
    Ok(Tracepoint::with_id(id.trim().parse()?))
}

/// Returns `None` if the thread has exited.
fn open_counter(event: impl Event, tid: i32) -> Result<Option<Source>> {
    match Builder::new(event).observe_pid(tid).include_kernel().inherit(true).enabled(true).build() {
        Ok(counter) => Ok(Some(Source::Kernel(counter))),
        Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => Ok(None),
        Err(error) => Err(error).context("cannot open a performance counter"),
    }
}

/// Returns `None` if the build does not count its allocations.
fn open_allocations(pid: u32, kind: &str) -> Result<Option<Source>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let program = fs::read_link(format!("/proc/{pid}/exe"))?;
    // A replica maps the runner too, but only a worker executes it.
    let name = if kind == WORKERS { pollux_native::runner::MEMFD_NAME } else { &program.to_string_lossy() };
    let Some(first_mapping) = maps.lines().find(|line| line.contains(name)) else { return Ok(None) };
    let (range, _) = first_mapping.split_once(' ').context("cannot parse a mapping")?;
    let (start, _) = range.split_once('-').context("cannot parse a mapping")?;
    let elf = object::ReadCache::new(File::open(format!("/proc/{pid}/map_files/{range}"))?);
    let elf = object::File::parse(&elf)?;
    let Some(section) = elf.section_by_name(ALLOCATIONS_SECTION) else { return Ok(None) };
    let address = u64::from_str_radix(start, 16)? + section.address();
    Ok(Some(Source::Memory { file: File::open(format!("/proc/{pid}/mem"))?, address }))
}
