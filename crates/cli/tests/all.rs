//! Tests that start real `pollux` processes. They are one program, because linking many is slow.
#![allow(unreachable_pub, reason = "a test program exports nothing")]

mod common;

mod bad_input;
mod cluster;
mod debian;
mod debug;
mod disks;
#[cfg(target_arch = "x86_64")]
mod exec;
mod faults;
mod history;
mod hostile;
mod image_build;
#[cfg(target_arch = "x86_64")]
mod like_linux;
#[cfg(target_arch = "x86_64")]
mod matrix;
#[cfg(target_arch = "x86_64")]
mod native_machine;
#[cfg(target_arch = "x86_64")]
mod natives;
mod observe;
mod orbit;
#[cfg(target_arch = "x86_64")]
mod programs;
mod protect;
mod reboots;
mod services;
mod snapshots;
mod starts;
mod systemd;
mod trust;
#[cfg(target_arch = "x86_64")]
mod volumes;
mod watch;
mod witness;
