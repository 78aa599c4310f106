//! Integration tests for the replication loop, built as one binary to avoid compiling the same code
//! repeatedly.

mod active;
mod common;
mod completions;
mod epochs;
mod exchange;
mod fences;
mod handover;
mod standby;
