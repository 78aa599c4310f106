//! This crate has no code. Its manifest turns on every feature that any crate of the workspace needs of a dependency.
//!
//! Cargo derives those features from the selected packages, and from whether it builds tests. Without this crate,
//! `cargo run`, `cargo test` and `cargo test -p NAME` would each compile the dependencies again.
//!
//! The other crates have it only as a development dependency. A release therefore gets no feature that it does not need,
//! and the pure crates still compile without `std`.
#![no_std]
