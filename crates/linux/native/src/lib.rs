//! A native machine: unmodified x86-64 Linux programs on the host's own CPU, with the library OS (`pollux-libos`) in the place
//! of a kernel. It is a [`Machine`](pollux_machine::Machine) like every other, because what happens to it happens at system
//! calls: one task runs at a time, and between two *steps* nothing but its own instructions changes what it sees.
//!
//! ```text
//! node's process                       guest's process, confined
//!   NativeMachine (machine) ── talk ──   serve ── core ── libos
//!                                                  │  └── board: memory, vector registers
//!                                                sys::enter ── guest code
//! ```
//!
//! Map: `machine`, `config`, `process`, `initial`, `snapshot` and `talk` are the node's; `file` says where in the machine's memory what is, `slice`
//! ends the turn of who keeps others waiting, and `watchdog` names who cannot be stopped. In `native/`, `core` is the machine's
//! loop; `board` what the library OS calls; `patch` makes system calls jump instead of trap; `code` finds instructions that would
//! show the host; `cpu` says what `cpuid` answers, by a `model`; `sys` has all that is `unsafe`.
//!
//! Not here: system calls (`pollux-libos`).
mod config;
mod file;
mod initial;
mod machine;
mod model;
mod process;
mod slice;
mod snapshot;
mod talk;
mod watchdog;

/// What runs guest code, where it can run.
#[cfg(target_arch = "x86_64")]
mod native {
    pub(crate) mod board;
    pub(crate) mod code;
    pub(crate) mod core;
    pub(crate) mod cpu;
    pub(crate) mod patch;
    pub(crate) mod serve;
    pub(crate) mod sys;
}

pub use machine::{BuildError, NativeMachine};
pub use model::CpuModel;
#[cfg(target_arch = "x86_64")]
use native::{serve::serve, sys::program::start_over_without_chance as start_over};
pub use process::{ROOT_PLACE, process_of};
pub use snapshot::{Builder, FIRST_BYTES, SnapshotError, is_native};
pub use talk::serve_if_asked;

/// Reads `bytes` as the node reads what a guest's process says, and as the guest's process reads code: for fuzzing.
#[doc(hidden)]
pub fn read_anything(bytes: &[u8]) {
    let mut link = talk::Link::new(std::io::Cursor::new(bytes.to_vec()));
    while link.receive::<talk::Answer>().is_ok() {}
    #[cfg(target_arch = "x86_64")]
    for (place, _) in native::code::leaks(bytes) {
        assert_eq!(bytes[place], 0x0f);
    }
}

/// Reads `bytes` as the snapshot of a machine that has begun, as far as the node reads it: for fuzzing. Whether it is one.
#[doc(hidden)]
#[must_use]
pub fn read_any_snapshot(bytes: &[u8]) -> bool {
    snapshot::read_anything(bytes)
}

/// The guest's process of a host that cannot run the guest's code has nothing at any address.
#[cfg(not(target_arch = "x86_64"))]
fn start_over(_words: &[&str]) {}

/// The guest's process of a host that cannot run the guest's code.
#[cfg(not(target_arch = "x86_64"))]
fn serve(link: &mut talk::Link<std::fs::File>) -> std::io::Result<()> {
    let (talk::Ask::Begin { .. } | talk::Ask::Resume { .. }) = link.receive()? else { return Ok(()) };
    link.send(&talk::Answer::Refused { why: "native machines need an x86-64 host".into() })
}
