//! Replaces `kvm.rs` on hosts that are not x86-64. Every operation fails.

use super::hardware::Hardware;
use super::interface::{AnyBuilder, AnyMachine};
use anyhow::Result;
use pollux_api::spec::VmSpec;
use pollux_api::{Error, ErrorCode, Spec};
use pollux_machine::MemorySource;

fn unsupported() -> Error {
    Error::new(ErrorCode::Unsupported, "cannot use an x86-64 VM: this host is not x86-64").hint("use a RISC-V VM")
}

/// Checks that this process can run VMs on KVM.
///
/// Always fails with `Unsupported`, because this host is not x86-64.
pub fn check_kvm() -> Result<(), Error> {
    Err(unsupported())
}

pub(crate) fn is_snapshot(_: &[u8]) -> bool {
    false
}

pub(super) fn boot(_: &VmSpec, _: &Spec, _: Hardware) -> Result<AnyMachine> {
    Err(unsupported().into())
}

pub(crate) fn builder(_: Box<dyn MemorySource>) -> Result<AnyBuilder> {
    Err(unsupported().into())
}
