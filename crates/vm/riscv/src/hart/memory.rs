//! The slow paths of loads and stores: translation, misaligned and page-crossing accesses, devices, and cache
//! invalidation.
//!
//! Implementation choices: misaligned RAM accesses are supported, and a page-crossing access checks both
//! pages before it touches either. Misaligned device accesses raise access faults. Source: unprivileged
//! specification, "Load and Store Instructions"; privileged specification, "Address Translation".

use super::csr::{envcfg, status};
use super::execute::Env;
use super::trap::{Exception, cause};
use super::{Access, Hart, Mode, NO_RESERVATION};
use crate::mmu::walk::{Fault, WalkRequest, walk};
use crate::mmu::{Entry, PAGE_MASK};
use crate::ram::{PAGE, Ram};

/// The exception that a failed access of this kind raises.
fn exception(fault: Fault, access: Access, addr: u64) -> Exception {
    let cause = match (fault, access) {
        (Fault::Page, Access::Fetch) => cause::FETCH_PAGE,
        (Fault::Page, Access::Load) => cause::LOAD_PAGE,
        (Fault::Page, Access::Store) => cause::STORE_PAGE,
        (Fault::Access, Access::Fetch) => cause::FETCH_ACCESS,
        (Fault::Access, Access::Load) => cause::LOAD_ACCESS,
        (Fault::Access, Access::Store) => cause::STORE_ACCESS,
    };
    Exception { cause, tval: addr }
}

/// Returns the effective privilege mode of an access.
fn effective_mode(hart: &Hart, access: Access) -> Mode {
    if access == Access::Fetch { hart.mode } else { hart.data_mode() }
}

/// Translates an address by walking the page tables; see [`WalkRequest::commit`]. The caller must check PMP
/// on the result.
pub(super) fn translate(
    hart: &mut Hart,
    ram: &mut Ram,
    addr: u64,
    access: Access,
    commit: bool,
) -> Result<u64, Exception> {
    let mode = effective_mode(hart, access);
    let satp = hart.satp_for(mode);
    if satp >> 60 == 0 {
        return Ok(addr);
    }
    let mstatus = hart.csrs.mstatus;
    let sum = mstatus & status::SUM != 0;
    let mxr = mstatus & status::MXR != 0;
    let updates_ad_bits = hart.csrs.menvcfg & envcfg::ADUE != 0;
    let allows_pbmt = hart.csrs.menvcfg & envcfg::PBMTE != 0;
    let request = WalkRequest { satp, mode, sum, mxr, access, commit, updates_ad_bits, allows_pbmt };
    walk(ram, &hart.pmp, &request, addr).map_err(|fault| exception(fault, access, addr))
}

/// The target of an access within one page.
pub(crate) enum Target {
    /// RAM, at this offset.
    Ram(usize),
    /// A physical address outside RAM.
    Device(u64),
}

/// Translates an access within one page, checks PMP, and caches the translation if the whole page allows it.
pub(super) fn resolve(
    hart: &mut Hart,
    ram: &mut Ram,
    addr: u64,
    bytes: u64,
    access: Access,
) -> Result<Target, Exception> {
    let physical = translate(hart, ram, addr, access, true)?;
    check_and_cache(hart, ram, addr, physical, bytes, access)
}

/// Caches the translation of an upcoming access, if that has no side effects. Returns whether it succeeded
/// and the target is RAM.
pub(crate) fn prefill_tlb(hart: &mut Hart, ram: &mut Ram, addr: u64, access: Access) -> bool {
    translate(hart, ram, addr, access, false)
        .and_then(|physical| check_and_cache(hart, ram, addr, physical, 1, access))
        .is_ok_and(|target| matches!(target, Target::Ram(_)))
}

fn check_and_cache(
    hart: &mut Hart,
    ram: &Ram,
    addr: u64,
    physical: u64,
    bytes: u64,
    access: Access,
) -> Result<Target, Exception> {
    let mode = effective_mode(hart, access);
    if !hart.pmp.allows(physical, bytes, access, mode) {
        return Err(exception(Fault::Access, access, addr));
    }
    let Some(at) = ram.offset(physical, bytes) else { return Ok(Target::Device(physical)) };
    if hart.pmp.allows(physical & PAGE_MASK, PAGE as u64, access, mode) {
        let entry = Entry { tag: addr & PAGE_MASK | hart.data.tag(addr), delta: (at as u64).wrapping_sub(addr) };
        match access {
            Access::Load => hart.tlb.read[hart.data.slot(addr)] = entry,
            _ => hart.tlb.write[hart.data.slot(addr)] = entry,
        }
    }
    Ok(Target::Ram(at))
}

/// Bytes of an access that lie in the page it starts in.
fn bytes_in_first_page(addr: u64, bytes: u64) -> u64 {
    bytes.min(PAGE as u64 - addr % PAGE as u64)
}

/// Performs any load and zero-extends the result.
#[cold]
#[inline(never)]
pub(super) fn load(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, addr: u64, bytes: u64) -> Result<u64, Exception> {
    let first_len = bytes_in_first_page(addr, bytes);
    let mut buffer = [0u8; 8];
    match resolve(hart, ram, addr, first_len, Access::Load)? {
        Target::Device(physical) => {
            let fault = exception(Fault::Access, Access::Load, addr);
            if physical % bytes != 0 {
                return Err(fault);
            }
            hart.reservation = NO_RESERVATION;
            env.must_exit = true;
            let now = env.time();
            return env.board.read(ram, now, physical, bytes as u8).ok_or(fault);
        }
        Target::Ram(at) => {
            let second_addr = addr.wrapping_add(first_len);
            let mut second_offset = 0;
            if first_len < bytes {
                match resolve(hart, ram, second_addr, bytes - first_len, Access::Load)? {
                    Target::Ram(second) => second_offset = second,
                    Target::Device(_) => {
                        return Err(exception(Fault::Access, Access::Load, second_addr));
                    }
                }
            }
            for i in 0..bytes {
                let from = if i < first_len { at + i as usize } else { second_offset + (i - first_len) as usize };
                buffer[i as usize] = ram.load::<1>(from)[0];
            }
            // The walk may have set an accessed bit in a page that holds code.
            invalidate_stale_caches(ram, env);
        }
    }
    Ok(u64::from_le_bytes(buffer))
}

/// Stores the low `bytes` bytes of `value` at any address.
#[cold]
#[inline(never)]
pub(super) fn store(
    hart: &mut Hart,
    ram: &mut Ram,
    env: &mut Env<'_>,
    addr: u64,
    bytes: u64,
    value: u64,
) -> Result<(), Exception> {
    let first_len = bytes_in_first_page(addr, bytes);
    match resolve(hart, ram, addr, first_len, Access::Store)? {
        Target::Device(physical) => {
            let fault = exception(Fault::Access, Access::Store, addr);
            if physical % bytes != 0 {
                return Err(fault);
            }
            hart.reservation = NO_RESERVATION;
            env.must_exit = true;
            let now = env.time();
            let value = if bytes == 8 { value } else { value & ((1 << (8 * bytes)) - 1) };
            env.board.write(ram, now, physical, bytes as u8, value).ok_or(fault)?;
        }
        Target::Ram(at) => {
            let second_addr = addr.wrapping_add(first_len);
            let mut second_offset = 0;
            if first_len < bytes {
                match resolve(hart, ram, second_addr, bytes - first_len, Access::Store)? {
                    Target::Ram(second) => second_offset = second,
                    Target::Device(_) => {
                        return Err(exception(Fault::Access, Access::Store, second_addr));
                    }
                }
            }
            store_ram(ram, at, &value.to_le_bytes()[..first_len as usize]);
            store_ram(ram, second_offset, &value.to_le_bytes()[first_len as usize..bytes as usize]);
            invalidate_stale_caches(ram, env);
        }
    }
    Ok(())
}

/// Stores a few bytes at an offset in RAM, within one page.
fn store_ram(ram: &mut Ram, at: usize, bytes: &[u8]) {
    match *bytes {
        [a, b, c, d, e, f, g, h] => _ = ram.store(at, [a, b, c, d, e, f, g, h]),
        [a, b, c, d] => _ = ram.store(at, [a, b, c, d]),
        _ => {
            for (i, byte) in bytes.iter().enumerate() {
                _ = ram.store(at + i, [*byte]);
            }
        }
    }
}

/// Drops the decoded instructions that a store invalidated. Exits the interpreter loop if a watchpoint was hit or
/// translations are stale, because other harts may cache those translations too.
#[cold]
#[inline(never)]
pub(crate) fn invalidate_stale_caches(ram: &mut Ram, env: &mut Env<'_>) {
    if ram.is_stale() {
        env.code.invalidate_written(ram);
        env.must_exit |= ram.stale_translations() || ram.has_trigger_hit();
    }
}
