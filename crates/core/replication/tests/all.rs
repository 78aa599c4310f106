//! Integration tests for the replication loop, built as one binary to avoid compiling the same code
//! repeatedly.

mod backup_loop;
mod common;
mod completions;
mod disk_queue;
mod epochs;
mod exchange;
mod fences;
mod handover;
mod log_flush;
mod primary_loop;
mod temporary_remus;
