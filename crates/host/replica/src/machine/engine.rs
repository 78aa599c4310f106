//! The choice between the JIT and the interpreter for a RISC-V machine.

use anyhow::{Context, Result};
use pollux_api::spec::Engine;
use pollux_jit::{CODE_BYTES, Jit};

/// Creates the requested engine. Returns `None` for the interpreter. The default is the JIT on hosts that
/// support it.
///
/// Fails only if the JIT is explicitly requested and cannot be created.
pub fn create(requested: Option<Engine>) -> Result<Option<Box<dyn pollux_riscv::engine::Engine>>> {
    if requested == Some(Engine::Interpreter) {
        return Ok(None);
    }
    match Jit::new(CODE_BYTES) {
        Ok(jit) => Ok(Some(Box::new(jit))),
        Err(error) if requested.is_none() => {
            tracing::info!(%error, "using the interpreter");
            Ok(None)
        }
        Err(error) => Err(error).context("cannot use the JIT (--engine interpreter works on every host)"),
    }
}
