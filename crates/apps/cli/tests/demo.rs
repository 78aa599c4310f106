//! `cargo demo`: executes `pollux demo` from the build of the tests. `.cargo/config.toml` says why this is a test target.

// Cargo.toml says why the tests depend on it.
use regex as _;
use std::os::unix::process::CommandExt;
use std::process::Command;

fn main() -> std::io::Result<()> {
    let mut command = Command::new(env!("CARGO_BIN_EXE_pollux"));
    command.arg("demo").args(std::env::args_os().skip(1));
    // Cargo starts a test in the directory of its package, but paths in the arguments are relative to the shell's.
    if let Some(directory) = std::env::var_os("PWD") {
        command.current_dir(directory);
    }
    Err(command.exec())
}
