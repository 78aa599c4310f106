//! Protocol integration tests, built as one binary to avoid compiling the same code repeatedly.

mod checkpoints;
mod faults;
mod handover;
mod join_limits;
mod joining;
mod pairing;
mod peers;
mod progress;
mod rules;
mod two_backups;
