//! The text of `/proc/sysvipc/*`.
//!
//! Source: proc_sysvipc(5).

use crate::ipc::sysv::IpcObject;
use alloc::format;
use alloc::string::String;

/// Formats one line. The object's own columns stand before and after those of its owners.
pub(super) fn proc_line<T>(object: &IpcObject<T>, before: &[u64], after: &[u64]) -> String {
    let columns = |values: &[u64]| values.iter().map(|value| format!(" {value:10}")).collect::<String>();
    let id = object.id;
    let it = object.permissions;
    format!("\n{:10} {id:10}  {:4o}{} {}{}", it.key, it.mode, columns(before), it.owner_columns(), columns(after))
}

pub(super) fn proc_table(header: &str, lines: impl Iterator<Item = String>) -> String {
    format!("       key {header}{}", lines.collect::<String>())
}
