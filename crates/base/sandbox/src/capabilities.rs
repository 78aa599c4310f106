//! Drops the capabilities of the calling thread, and so of those that it starts.
//!
//! Source: capabilities(7).

use crate::files::{Access, FileRule};
use rustix::fs::{self, AtFlags, CWD, accessat};
use rustix::io::Errno;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set, set_capabilities,
};
use std::io;

/// Returns whether only `CAP_DAC_OVERRIDE` gives this thread what one of `rules` allows, as for another user's disk image.
pub(crate) fn needs_override(rules: &[FileRule]) -> io::Result<bool> {
    let sets = capabilities(None)?;
    if !sets.effective.contains(CapabilitySet::DAC_OVERRIDE) {
        return Ok(false);
    }
    set_capabilities(None, CapabilitySets { effective: CapabilitySet::empty(), ..sets })?;
    let is_denied = |rule: &&FileRule| {
        let needed = match rule.access {
            Access::Read | Access::Execute | Access::List => fs::Access::READ_OK,
            Access::Write | Access::Manage => fs::Access::READ_OK | fs::Access::WRITE_OK,
            Access::Create => fs::Access::WRITE_OK,
        };
        accessat(CWD, &rule.path, needed, AtFlags::EACCESS) == Err(Errno::ACCESS)
    };
    // The process could have changed the mode of a file in a directory that it manages.
    let is_managed = |rule: &FileRule| {
        rules.iter().any(|other| other.access == Access::Manage && rule.path.parent() == Some(&other.path))
    };
    let denied = rules.iter().filter(|rule| !is_managed(rule)).find(is_denied);
    set_capabilities(None, sets)?;
    if let Some(rule) = denied {
        tracing::info!("keeping CAP_DAC_OVERRIDE, because {} belongs to another user", rule.path.display());
    }
    Ok(denied.is_some())
}

/// Drops all capabilities but `kept`. A program that the thread executes gets no ambient ones.
pub(crate) fn keep_only(kept: CapabilitySet) -> io::Result<()> {
    for capability in CapabilitySet::all().difference(kept).iter() {
        // The thread lacks `CAP_SETPCAP`, or the kernel is older than the capability. With `no_new_privs`, what remains in
        // the bounding set grants nothing.
        let _ = remove_capability_from_bounding_set(capability);
    }
    let permitted = capabilities(None)?.permitted & kept;
    // The ambient set is a subset of the inheritable one.
    let inheritable = CapabilitySet::empty();
    Ok(set_capabilities(None, CapabilitySets { effective: permitted, permitted, inheritable })?)
}
