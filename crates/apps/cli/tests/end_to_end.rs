//! Tests that start real `pollux` processes. They share one test binary, because linking many binaries is slow.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod common;

#[cfg(target_arch = "x86_64")]
mod abi;
#[cfg(target_arch = "x86_64")]
mod api;
mod bad_input;
mod cluster;
#[cfg(target_arch = "x86_64")]
mod containers;
mod debian;
#[cfg(target_arch = "x86_64")]
mod debian_services;
mod debug;
#[cfg(target_arch = "x86_64")]
mod detectors;
#[cfg(target_arch = "x86_64")]
mod differential;
mod disks;
#[cfg(target_arch = "x86_64")]
mod exec;
mod faults;
mod formats;
mod history;
mod hostile;
#[cfg(target_arch = "x86_64")]
mod image_build;
#[cfg(target_arch = "x86_64")]
mod images;
mod logging;
#[cfg(target_arch = "x86_64")]
mod matrix;
#[cfg(target_arch = "x86_64")]
mod native_machine;
mod observe;
mod orbit;
#[cfg(target_arch = "x86_64")]
mod programs;
mod protect;
#[cfg(target_arch = "x86_64")]
mod random_syscalls;
mod reboots;
mod snapshots;
#[cfg(target_arch = "x86_64")]
mod stalls;
mod starts;
mod systemd;
#[cfg(target_arch = "x86_64")]
mod tcp_ip;
#[cfg(target_arch = "x86_64")]
mod terminal;
mod trust;
#[cfg(target_arch = "x86_64")]
mod two_backups;
mod vm_services;
#[cfg(target_arch = "x86_64")]
mod volumes;
mod watch;
mod witness;
