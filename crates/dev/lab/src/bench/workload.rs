//! The list of workloads. `guest/driver` and `guests/workloads` implement them under the same names.

use anyhow::{Result, bail};
use std::sync::LazyLock;

#[derive(PartialEq, Eq, Debug)]
pub struct Workload {
    /// Name in the driver script and in the results.
    pub name: &'static str,
    /// One-line summary.
    pub description: &'static str,
    origin: Origin,
}

/// Source of the program.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// From `guests/workloads`.
    BuiltIn,
    /// From a Debian package.
    Debian,
}

/// Name of the row for the time from process start until init is ready.
pub const BOOT: &str = "boot";

const fn built_in(name: &'static str, description: &'static str) -> Workload {
    Workload { name, description, origin: Origin::BuiltIn }
}

const fn debian(name: &'static str, description: &'static str) -> Workload {
    Workload { name, description, origin: Origin::Debian }
}

/// All workloads, in execution order.
pub static WORKLOADS: [Workload; 28] = [
    built_in("integer", "list, matrices, state machine, CRC, as in CoreMark"),
    built_in("calls", "recursive calls"),
    built_in("indirect", "indirect calls in an unpredictable order"),
    built_in("dispatch", "indirect calls in a short repeating order"),
    built_in("sieve", "byte sieve over 8 MB"),
    built_in("chase", "pointer chasing over 64 MB"),
    built_in("nbody", "double precision with division and square root"),
    built_in("getppid", "500,000 system calls"),
    built_in("pipe", "10,000 round trips between two processes"),
    built_in("fork", "1000 rounds of fork and wait"),
    built_in("exec", "500 rounds of fork, exec and wait"),
    built_in("fault", "map, touch and unmap 49,152 pages"),
    built_in("quiet", "quiet floating-point comparisons, 20 million rounds"),
    built_in("quad", "the compiler's emulation of 128-bit floating point"),
    built_in("crossing", "two million doubleword loads and stores that cross page boundaries"),
    debian("openssl-sha256", "SHA-256 of 16 MiB"),
    debian("openssl-aes", "AES-128-CTR of 16 MiB"),
    debian("openssl-prime", "primality test of a 1279-bit number"),
    debian("python", "dictionaries, strings, calls, big numbers"),
    debian("libm", "sine, exponential, logarithm, powers: 2.4 million calls by awk"),
    debian("gron", "a Go program that flattens and sorts a JSON document of 4000 records"),
    debian("java", "objects, maps, strings, streams: exercises the JIT compiler and garbage collector"),
    debian("gcc", "compiles a C file of 600 lines with -O2"),
    debian("sqlite", "fills, indexes and queries a table of 20,000 rows"),
    debian("disk-write", "1000 synchronous writes of 8 KiB"),
    debian("disk-read", "2000 reads of 8 KiB that bypass the guest's page cache"),
    debian("redis", "4000 SET and 4000 GET, 16 connections, inside the guest"),
    debian("pipelined", "32,000 SET and 32,000 GET, 16 connections, 16 requests at a time on each"),
];

/// Trailing section of `pollux-lab bench vm --help`.
pub static HELP: LazyLock<String> = LazyLock::new(|| {
    let mut text = String::from("Workloads:\n");
    for workload in &WORKLOADS {
        text.push_str(&format!("  {:<15} {}\n", workload.name, workload.description));
    }
    text + "\nExamples:\n  pollux-lab bench vm\n  pollux-lab bench vm --only integer,fork,redis --engines \
         pollux,qemu --rounds 5\n\nThe first run builds and caches a Debian guest with the host's apt, \
         which takes a few minutes. Other load on the host affects the times more than the ratios, \
         because the systems alternate."
});

impl Workload {
    /// Returns whether the workload is built in, so that it runs without Debian and on the host.
    pub fn is_built_in(&self) -> bool {
        self.origin == Origin::BuiltIn
    }
}

/// Returns the named workloads, or all of them if `names` is empty.
pub fn select(names: &[String]) -> Result<Vec<&'static Workload>> {
    for name in names {
        if !WORKLOADS.iter().any(|w| w.name == name) {
            let known: Vec<_> = WORKLOADS.iter().map(|w| w.name).collect();
            bail!("unknown workload {name} in --only\nhint: choose from {}", known.join(", "));
        }
    }
    Ok(WORKLOADS.iter().filter(|w| names.is_empty() || names.iter().any(|name| name == w.name)).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_workload_is_implemented() {
        let program = super::super::native::SOURCE;
        let driver = super::super::guest::DRIVER_SCRIPT;
        for workload in &WORKLOADS {
            let is_defined = if workload.is_built_in() {
                program.contains(&format!("{{\"{}\", ", workload.name))
            } else {
                driver.contains(&format!("    {})", workload.name))
            };
            assert!(is_defined, "{}", workload.name);
        }
    }

    #[test]
    fn unknown_name_error_lists_workloads() {
        assert_eq!(select(&[]).expect("select all workloads").len(), WORKLOADS.len());
        let selected = select(&["redis".into(), "calls".into()]).expect("select two known workloads");
        assert_eq!(selected.iter().map(|w| w.name).collect::<Vec<_>>(), ["calls", "redis"]);
        let error = select(&["quake".into()]).expect_err("an unknown workload must be rejected").to_string();
        assert!(error.contains("quake") && error.contains("openssl-aes"), "{error}");
    }
}
