//! The build ID and load address of the running executable.
//!
//! The library OS heap points to the executable's code and constants. A machine can therefore move only between
//! processes of the same build at the same address.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Makes `personality` return the current value without changing it.
const QUERY_PERSONALITY: libc::c_ulong = 0xffff_ffff;

/// Re-executes this program with `args` and ASLR disabled, unless it is disabled already. Returns `false` if the host
/// forbids that. The machine then runs, but has only one worker, and cannot move to another process.
pub(crate) fn disable_aslr(args: &[OsString]) -> bool {
    // SAFETY: this only reads a flag.
    let current = unsafe { libc::personality(QUERY_PERSONALITY) };
    if current >= 0 && current & libc::ADDR_NO_RANDOMIZE != 0 {
        return true;
    }
    // SAFETY: this sets a flag that takes effect at the next `execve`.
    if current >= 0 && unsafe { libc::personality((current | libc::ADDR_NO_RANDOMIZE) as libc::c_ulong) } >= 0 {
        // `exec` returns only on failure, and the process then continues with ASLR.
        let _failed = Command::new("/proc/self/exe").args(args).exec();
    }
    false
}

/// Hashes the executable's read-only segments and load address. Processes with equal hashes can use each
/// other's heap.
pub(crate) fn build_id() -> u64 {
    // SAFETY: the kernel provides the address of the program headers, which describe the mapped segments.
    // Only read-only segments are read.
    unsafe {
        let table: *const libc::Elf64_Phdr = std::ptr::with_exposed_provenance(libc::getauxval(libc::AT_PHDR) as usize);
        let headers = std::slice::from_raw_parts(table, libc::getauxval(libc::AT_PHNUM) as usize);
        let phdr = headers.iter().find(|header| header.p_type == libc::PT_PHDR);
        let base = table.addr() - phdr.map_or(0, |header| header.p_vaddr as usize);
        let read_only =
            headers.iter().filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0);
        read_only.fold(base as u64, |hash, header| {
            let start = std::ptr::with_exposed_provenance::<u8>(base + header.p_vaddr as usize);
            xxh3_64_with_seed(std::slice::from_raw_parts(start, header.p_filesz as usize), hash)
        })
    }
}
