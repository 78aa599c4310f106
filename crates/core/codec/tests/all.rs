//! Codec integration tests, built as one binary to avoid compiling the same code repeatedly.

mod channel;
mod chunks;
mod common;
mod logfile;
mod snapshot;
