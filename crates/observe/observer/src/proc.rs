//! Reconstructs some files of `/proc` in Linux's format. `meminfo` and `status` have only a subset of their
//! lines.
//!
//! Source: proc(5).

use crate::{Kernel, Record};
use alloc::format;
use alloc::string::String;
use pollux_view::{Pressure, Process, System};

/// The supported files, for help and error messages.
pub const FILES: &str =
    "meminfo, PID/{comm,cmdline,environ,status}; in a VM also version, cmdline, pressure/{cpu,memory,io}";
/// The limit for a process's arguments or environment.
const MAX_STRINGS_BYTES: u64 = 128 << 10;

fn format_pressure(stats: Pressure) -> String {
    let line = |name, [avg10, avg60, avg300]: [f64; 3], total| {
        format!("{name} avg10={avg10:.2} avg60={avg60:.2} avg300={avg300:.2} total={total}\n")
    };
    line("some", stats.some, stats.some_total_us) + &line("full", stats.full, stats.full_total_us)
}

/// Returns the first two lines of `meminfo`.
#[must_use]
pub fn format_meminfo(system: &System) -> String {
    format!("MemTotal:       {:8} kB\nMemFree:        {:8} kB\n", system.memory_kib, system.free_kib)
}

impl Kernel<'_> {
    /// Returns one of [`FILES`], with NUL bytes replaced by newlines, or `None` if it is unknown or
    /// unreadable.
    #[must_use]
    pub fn proc_file(&self, path: &str) -> Option<String> {
        match path.split_once('/').unwrap_or(("", path)) {
            ("", "version") => self.read_string(self.symbol("linux_banner")?),
            ("", "cmdline") => Some(self.read_string(self.read_u64(self.find_symbol("saved_command_line")?)?)? + "\n"),
            ("", "meminfo") => Some(format_meminfo(&self.system())),
            // Linux shows `full` CPU pressure only for control groups.
            ("pressure", "cpu") => {
                Some(format_pressure(Pressure { full: [0.0; 3], full_total_us: 0, ..self.system().cpu? }))
            }
            ("pressure", "memory") => self.system().memory.map(format_pressure),
            ("pressure", "io") => self.system().io.map(format_pressure),
            (pid, name) => self.process_file(&self.thread_group_leader(pid.parse().ok()?)?, name),
        }
    }

    fn process_file(&self, task: &Record<'_>, name: &str) -> Option<String> {
        let strings = |fields| {
            let bytes = task.follow("mm", "mm_struct").and_then(|mm| self.read_range(&mm, fields, MAX_STRINGS_BYTES));
            Some(String::from_utf8_lossy(&bytes.unwrap_or_default()).replace('\0', "\n"))
        };
        match name {
            "comm" => Some(self.comm(task) + "\n"),
            "cmdline" => strings(["arg_start", "arg_end"]),
            "environ" => strings(["env_start", "env_end"]),
            "status" => {
                let Process { comm, pid, ppid, vsz_kib, rss_kib, threads, .. } = self.process(task);
                let cred = task.follow("real_cred", "cred")?;
                let ids = |all: [_; 4]| {
                    all.into_iter().map(|id| Some(format!("\t{}", cred.read_u64(id)?))).collect::<Option<String>>()
                };
                let uids = ids(["uid", "euid", "suid", "fsuid"])?;
                let gids = ids(["gid", "egid", "sgid", "fsgid"])?;
                Some(format!(
                    "Name:\t{comm}\nTgid:\t{pid}\nPid:\t{pid}\nPPid:\t{ppid}\nUid:{uids}\nGid:{gids}\n\
                     VmSize:\t{vsz_kib:8} kB\nVmRSS:\t{rss_kib:8} kB\nThreads:\t{threads}\n"
                ))
            }
            _ => None,
        }
    }
}
