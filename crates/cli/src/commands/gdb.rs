//! `pollux gdb`: the host's gdb, attached to the process of a native machine. `gdb.py` shows it the program in there.
//!
//! Not here: RISC-V machines and recordings (`debug`).

use super::status::folder_of;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_host::control::{Request, ask};
use std::ffi::OsString;
use std::process::Command;

#[derive(Args, Debug)]
pub struct GdbArgs {
    /// The instance, as `pollux status` names it
    pub instance: String,
    /// More words for gdb, such as: -batch -ex bt
    #[arg(last = true)]
    pub words: Vec<OsString>,
}

pub fn run(GdbArgs { instance, words }: &GdbArgs) -> Result<u8> {
    let status = ask(&folder_of(instance)?.join(format!("{instance}.sock")), Request::Status)?;
    let pid = status["pid"].as_u64().and_then(pollux_native::process_of);
    let pid = pid.with_context(|| {
        format!("{instance} is no native machine; `pollux debug` is for a VM with a kernel")
    })?;
    ensure!(
        status["protected"] == false,
        "{instance} is protected, and what gdb does would happen on one side only: `pollux unprotect` comes first"
    );
    let folder = tempfile::tempdir().context("cannot make a folder for the program's symbols")?;
    let script = folder.path().join("pollux.py");
    let known =
        format!("FOLDER, ROOT = {}, {}\n", serde_json::to_string(folder.path())?, pollux_native::ROOT_PLACE);
    std::fs::write(&script, known + include_str!("gdb.py"))?;
    // Ctrl-C is for gdb.
    signal_hook::flag::register(signal_hook::consts::SIGINT, Default::default())?;
    let ended = Command::new("gdb")
        .args(["-q", "-iex", "set auto-load python-scripts off", "-p", &pid.to_string(), "-x"])
        .arg(script)
        .args(words)
        .status();
    Ok(u8::from(!ended.context("cannot start gdb; Debian's package of that name has it")?.success()))
}
