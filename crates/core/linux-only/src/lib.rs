//! Stops a build for a system other than Linux, before a dependency fails with many errors of its own.
//!
//! Of the crates that are ready to compile, Cargo starts those with the most dependents first, and it starts none after
//! an error. This crate must therefore have no dependencies, and on those systems `pollux-types` depends on it.

#![no_std]

#[cfg(not(target_os = "linux"))]
compile_error!("Pollux runs only on Linux, so build it in a Linux VM or container, or in WSL 2.");
