//! This program itself, as the guest's process runs it: which build it is, and where in memory.
//!
//! What the library OS remembers has pointers to tables and texts of the program in it. So a machine moves between processes
//! of one build that have it at one address.

use std::os::unix::process::CommandExt;
use std::process::Command;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// "Tell me", to `personality`.
const ASK: libc::c_ulong = 0xffff_ffff;

/// Starts this program over, with these words and with addresses that are the same each time. Comes back if they are so already
/// or if this host does not allow it; then the machine runs, and cannot be copied to where the program is elsewhere.
pub(crate) fn start_over_without_chance(words: &[&str]) {
    // SAFETY: it asks for, and then sets, a flag that counts from the next program on.
    let is_set = unsafe {
        let now = libc::personality(ASK);
        now >= 0
            && now & libc::ADDR_NO_RANDOMIZE == 0
            && libc::personality((now | libc::ADDR_NO_RANDOMIZE) as libc::c_ulong) >= 0
    };
    if is_set {
        // It comes back only if it has failed, and then this process is as good as it can be.
        let _failed = Command::new("/proc/self/exe").args(words).exec();
    }
}

/// A number for this program's code and constants, and where they are. With equal ones two processes can have each other's
/// heap, pointers to tables and texts of the program included.
pub(crate) fn identity() -> u64 {
    // SAFETY: the kernel says where the program's own headers are, and those say which parts are mapped. Only what nobody
    // writes is read.
    unsafe {
        let table: *const libc::Elf64_Phdr =
            std::ptr::with_exposed_provenance(libc::getauxval(libc::AT_PHDR) as usize);
        let headers = std::slice::from_raw_parts(table, libc::getauxval(libc::AT_PHNUM) as usize);
        let own = headers.iter().find(|header| header.p_type == libc::PT_PHDR);
        let base = table.addr() - own.map_or(0, |header| header.p_vaddr as usize);
        let fixed = headers
            .iter()
            .filter(|header| header.p_type == libc::PT_LOAD && header.p_flags & libc::PF_W == 0);
        fixed.fold(base as u64, |sum, header| {
            let start = std::ptr::with_exposed_provenance::<u8>(base + header.p_vaddr as usize);
            xxh3_64_with_seed(std::slice::from_raw_parts(start, header.p_filesz as usize), sum)
        })
    }
}
