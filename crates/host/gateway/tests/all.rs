//! Integration tests for the switch, in one binary to save compile time.

mod common;
mod datagrams;
mod gateway;
mod ports;
