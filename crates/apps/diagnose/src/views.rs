//! The views of `pollux observe`, in the formats of `ps`, `dmesg`, `lsmod` and `ss`.

use crate::core_file as core;
use crate::guest::{Guest, Observation, ThreadStack, format_age};
use crate::native_guest::{LibraryOs, NativeGuest};
use crate::read::{self, KernelMemory, NativeMemory};
use crate::unsupported;
use anyhow::{Context, Result};
use clap::Subcommand;
use pollux_api::{Interval, ReadRequest};
use pollux_observer::detect::Finding;
use pollux_observer::module::Module;
use pollux_observer::proc;
use pollux_view::{File, LogRecord, Mapping, Mount, Pressure, Process, Socket, System, Thread, Wait};
use serde::Serialize;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

#[derive(Subcommand, Clone, Debug)]
pub(crate) enum View {
    /// List the processes
    Ps,
    /// Show the load, the memory and the pressure
    Load,
    /// Print the kernel log, or the crashes of a native workload's programs
    Dmesg,
    /// List the loaded kernel modules
    Modules,
    /// List the sockets and the processes that own them
    Sockets,
    /// List the mounted file systems
    Mounts,
    /// List the threads of a process, and what they wait for
    Threads {
        /// The process ID in the guest
        pid: u32,
    },
    /// List the open files of a process
    Files {
        /// The process ID in the guest
        pid: u32,
    },
    /// List the memory mappings of a process
    Maps {
        /// The process ID in the guest
        pid: u32,
    },
    /// Print a file of /proc
    CatProc {
        #[arg(help = proc::FILES)]
        file: String,
    },
    /// Check once for crashes, hangs, intrusions and pressure
    Check {
        /// How long a task may be blocked before it counts as hung [default: the workload's watch.hung, or 10s]
        #[arg(long, value_name = "DURATION")]
        hung: Option<Interval>,
    },
    /// Write the kernel's symbols to a file for gdb's `symbol-file`
    Symbols {
        /// The file to create
        file: PathBuf,
    },
    /// Print values in the memory of a process, all of one instant, from the backup if there is one
    Read {
        /// The process ID in the guest, or a name, which selects the oldest such process
        process: String,
        /// ADDRESS, SYMBOL or the name of a mapped file, optionally with +OFFSET and :TYPE. Brackets follow a pointer.
        /// TYPE is u8 to u64, i8 to i64, f32, f64, str, or a number of bytes; the default is u64
        #[arg(required = true, value_name = "EXPRESSION")]
        values: Vec<String>,
        /// Read from the primary
        #[arg(long)]
        primary: bool,
    },
    /// Write the memory of a VM, or of one process of a native workload, to a core file for gdb and drgn
    Core {
        /// The file to create
        file: PathBuf,
        /// The process of a native workload [default: 1]
        #[arg(long)]
        pid: Option<u32>,
    },
    /// Print each thread's stack: in the kernel of a VM, or in the program of a native workload
    Stack {
        /// The process ID in the guest
        pid: u32,
    },
}

impl View {
    /// Returns the file that this view creates, if any.
    pub(crate) fn file(&self) -> Option<&Path> {
        match self {
            Self::Symbols { file } | Self::Core { file, .. } => Some(file),
            _ => None,
        }
    }
}

/// Prints a view, and on standard error the instant and the age of its state.
pub(crate) fn show(guest: &dyn Guest, observation: Observation, view: &View, json: bool) -> Result<()> {
    let age_ms = observation.age_ms;
    write(guest, observation, view, json, &mut io::BufWriter::new(io::stdout().lock()))?;
    print_instant(guest.icount(), age_ms, json);
    Ok(())
}

/// Like [`show`], for a native workload.
pub(crate) fn show_native(os: &mut impl LibraryOs, observation: Observation, view: &View, json: bool) -> Result<()> {
    match view {
        // The list of all processes would take time that grows with their memory.
        View::Read { process, values, .. } => {
            let request = ReadRequest { process: process.clone(), values: values.clone() };
            let response = read::read(&mut NativeMemory(os), &request, observation.age_ms)?;
            read::write(&response, json, &mut io::stdout().lock())?;
            print_instant(response.icount, response.age_ms, json);
            Ok(())
        }
        View::Core { file, pid } => core::write_process_core(os, pid.unwrap_or(1), file),
        _ => show(&NativeGuest::new(os)?, observation, view, json),
    }
}

fn print_instant(icount: u64, age_ms: Option<u64>, json: bool) {
    match age_ms {
        _ if json => eprintln!("{}", serde_json::json!({ "icount": icount, "age_ms": age_ms })),
        Some(age_ms) => eprintln!("state at icount {icount}, {}", format_age(age_ms)),
        None => eprintln!("saved state at icount {icount}"),
    }
}

/// Writes a view.
pub(crate) fn write(
    guest: &dyn Guest,
    mut observation: Observation,
    view: &View,
    json: bool,
    out: &mut impl Write,
) -> Result<()> {
    let written = match view {
        View::Ps => write_list(out, json, &guest.processes(), PS_HEADER, ps_line),
        View::Load => write_load(out, json, guest),
        View::Dmesg => write_list(out, json, &guest.log(), "", log_line),
        View::Modules => write_list(out, json, &guest.kernel()?.modules(), MODULES_HEADER, module_line),
        View::Sockets => write_list(out, json, &guest.sockets(), SOCKETS_HEADER, socket_line),
        View::Mounts => write_list(out, json, &guest.mounts()?, "", mount_line),
        View::CatProc { file } => {
            let file = file.trim_start_matches("/proc/");
            if let Some(Ok(pid)) = file.split('/').next().map(str::parse) {
                guest.threads(pid)?;
            }
            let text = guest.proc_file(file);
            let text = text.with_context(|| format!("cannot read /proc/{file}; supported are {}", proc::FILES))?;
            write_list(out, json, &text.lines().collect::<Vec<_>>(), "", |line| (*line).into())
        }
        View::Check { hung } => {
            observation.settings.hung = hung.or(observation.settings.hung);
            let findings = observation.check(guest);
            if findings.is_empty() && !json {
                let is_complete = guest.kernel().ok().is_none_or(|kernel| kernel.is_complete());
                eprintln!("{}", if is_complete { "no findings" } else { "the check is incomplete" });
            }
            write_list(out, json, &findings, "", finding_lines)
        }
        View::Symbols { file } => return core::write_symbols(guest.kernel()?, file),
        View::Core { file, pid: None } => return core::write_core(guest.kernel()?, file),
        View::Core { pid: Some(_), .. } => {
            return Err(unsupported("cannot use --pid: a VM's core file has all memory").into());
        }
        View::Read { process, values, .. } => {
            let request = ReadRequest { process: process.clone(), values: values.clone() };
            return read::write(
                &read::read(&mut KernelMemory::new(guest.kernel()?), &request, observation.age_ms)?,
                json,
                out,
            );
        }
        View::Threads { pid } => write_list(out, json, &guest.threads(*pid)?, THREADS_HEADER, thread_line),
        View::Files { pid } => write_list(out, json, &guest.files(*pid)?, "   FD MODE     POSITION NAME", file_line),
        View::Maps { pid } => write_list(out, json, &guest.mappings(*pid)?, "", mapping_line),
        View::Stack { pid } => write_list(out, json, &guest.stacks(*pid)?, "", stack_lines),
    };
    match written.and_then(|()| out.flush()) {
        // A closed pipe, as with `head`, is not an error.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write the output"),
    }
}

/// Writes one line per item, or a JSON array.
fn write_list<T: Serialize>(
    out: &mut impl Write,
    json: bool,
    items: &[T],
    header: &str,
    line: impl Fn(&T) -> String,
) -> io::Result<()> {
    if json {
        serde_json::to_writer(&mut *out, items)?;
        return writeln!(out);
    }
    if !header.is_empty() {
        writeln!(out, "{header}")?;
    }
    items.iter().try_for_each(|item| writeln!(out, "{}", sanitize(&line(item))))
}

/// Replaces control characters, so that text from a guest cannot inject terminal escape sequences.
pub(crate) fn sanitize(text: &str) -> String {
    text.chars().map(|c| if c.is_control() && c != '\n' && c != '\t' { '\u{fffd}' } else { c }).collect()
}

const PS_HEADER: &str = "    UID     PID    PPID    VSZ KiB    RSS KiB TTY      STAT      TIME COMMAND";

fn ps_line(process: &Process) -> String {
    let Process { uid, pid, ppid, vsz_kib, rss_kib, stat, args, .. } = process;
    let tty = process.tty.as_deref().unwrap_or("?");
    let time = format_time(process.cpu_ns);
    format!("{uid:>7} {pid:>7} {ppid:>7} {vsz_kib:>10} {rss_kib:>10} {tty:<8} {stat:<4} {time:>9} {args}")
}

const THREADS_HEADER: &str = "    TID STAT      TIME NAME             WAITS FOR";

fn thread_line(Thread { tid, state, cpu_ns, name, wait, .. }: &Thread) -> String {
    let wait = match wait {
        None => "-".into(),
        Some(Wait::Poll) => "any of its descriptors".into(),
        Some(Wait::Read(fd)) => format!("descriptor {fd}"),
        Some(Wait::Futex(futex)) => format!("futex {:#x}", futex.address),
        Some(Wait::Other) => "another syscall".into(),
    };
    format!("{tid:>7} {state:<4} {:>9} {name:<16} {wait}", format_time(*cpu_ns))
}

/// Formats nanoseconds as `1:02:03` or `2:03`.
fn format_time(ns: u64) -> String {
    let seconds = ns / 1_000_000_000;
    let hours = seconds / 3600;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    if hours > 0 { format!("{hours}:{minutes:02}:{seconds:02}") } else { format!("{minutes}:{seconds:02}") }
}

fn write_load(out: &mut impl Write, json: bool, guest: &dyn Guest) -> io::Result<()> {
    let system = guest.system();
    if json {
        return writeln!(out, "{}", serde_json::to_string(&system)?);
    }
    let System { hostname, release, load, memory_kib, free_kib, files_kib, .. } = &system;
    writeln!(out, "{} (Linux {}), up {}", sanitize(hostname), sanitize(release), format_time(system.up_ns))?;
    writeln!(out, "load {:.2} {:.2} {:.2}", load[0], load[1], load[2])?;
    let mib = |kib: &u64| kib / 1024;
    writeln!(out, "memory {} MiB: free {}, files {}", mib(memory_kib), mib(free_kib), mib(files_kib))?;
    for (name, pressure) in [("cpu", system.cpu), ("memory", system.memory), ("io", system.io)] {
        if let Some(Pressure { some, full, .. }) = pressure {
            let [ten_s, one_minute, five_minutes] = some;
            writeln!(
                out,
                "pressure {name:<6} some {ten_s:>6.2} {one_minute:>6.2} {five_minutes:>6.2}  full {:>6.2} {:>6.2} {:>6.2}",
                full[0], full[1], full[2]
            )?;
        }
    }
    Ok(())
}

fn log_line(line: &LogRecord) -> String {
    let seconds = line.time_ns / 1_000_000_000;
    let micros = line.time_ns / 1000 % 1_000_000;
    let stamp = format!("[{seconds:>5}.{micros:06}] ");
    line.text.lines().map(|text| format!("{stamp}{text}")).collect::<Vec<_>>().join("\n")
}

const MODULES_HEADER: &str = "Module                  Size  Used by";

fn module_line(module: &Module) -> String {
    format!("{:<19} {:>8}  {} {}", module.name, module.size, module.uses, module.used_by.join(","))
}

const SOCKETS_HEADER: &str = "Netid State      Recv-Q Send-Q                    Local Address:Port                     Peer Address:Port Process";

fn socket_line(socket: &Socket) -> String {
    let users: Vec<String> =
        socket.users.iter().map(|user| format!("{}({}):{}", user.comm, user.pid, user.fd)).collect();
    let Socket { kind, state, received, unsent, local, peer, .. } = socket;
    format!("{kind:<5} {state:<10} {received:>6} {unsent:>6} {local:>37} {peer:>37} {}", users.join(" "))
}

fn mount_line(mount: &Mount) -> String {
    format!("{} {} {} {}", mount.device, mount.path, mount.kind, mount.options)
}

fn file_line(file: &File) -> String {
    format!("{:>5} {:<4} {:>12} {}", file.fd, file.mode, file.position, file.name)
}

fn mapping_line(mapping: &Mapping) -> String {
    let Mapping { start, end, mode, offset, name } = mapping;
    format!("{start:08x}-{end:08x} {mode} {offset:08x} {name}").trim_end().into()
}

pub(crate) fn finding_lines(finding: &Finding) -> String {
    let pid = finding.pid.map_or(String::new(), |pid| format!(" (process {pid})"));
    let evidence = finding.evidence.iter().map(|line| format!("\n  {line}")).collect::<String>();
    let next_step = finding.next_step.iter().map(|next_step| format!("\n  see also: {next_step}")).collect::<String>();
    let age = finding.age_ms.map_or(String::new(), |age_ms| format!(", {}", format_age(age_ms)));
    format!("{}: {}{pid} [{}{age}]{evidence}{next_step}", finding.detector, finding.message, finding.kind)
}

fn stack_lines(thread: &ThreadStack) -> String {
    let frames = if thread.stack.is_empty() { "  in user mode, or exited".into() } else { thread.stack.join("\n  ") };
    format!("{} {}:\n  {}", thread.tid, thread.name, frames.trim_start())
}
