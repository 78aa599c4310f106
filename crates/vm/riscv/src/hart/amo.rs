//! Executes the A and Zacas extensions, and `cbo.zero`.
//!
//! Implementation choices: a misaligned address raises an address-misaligned exception, and a device address raises an
//! access fault. `sc` succeeds if the hart still has a reservation on exactly that doubleword (see
//! [`Hart::reservation`]). An `sc` without a reservation touches no memory, so it cannot fault. Source: unprivileged
//! specification, "A", "Zacas"; CMO.

use super::code::{PackedInst, X0_SINK};
use super::execute::Env;
use super::memory::{Target, invalidate_stale_caches, resolve};
use super::trap::{Exception, cause};
use super::{Access, Hart, NO_RESERVATION};
use crate::ram::{RAM_BASE, Ram};
use pollux_isa::code;

/// Cache block size in bytes (CMO), as reported in the device tree.
pub(crate) const CACHE_BLOCK_BYTES: u64 = 64;

/// Executes one instruction of the A extension.
#[inline(never)]
pub(super) fn execute(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, op: PackedInst) -> Result<(), Exception> {
    let kind = op.kind();
    let is_doubleword = kind >= code::LrD;
    let bytes = if is_doubleword { 8 } else { 4 };
    let addr = hart.x[op.rs1()];
    let is_lr = kind == code::LrW || kind == code::LrD;
    if !addr.is_multiple_of(bytes) {
        let cause = if is_lr { cause::LOAD_MISALIGNED } else { cause::STORE_MISALIGNED };
        return Err(Exception { cause, tval: addr });
    }
    if is_lr {
        let ram_offset = resolve_ram(hart, ram, addr, bytes, Access::Load)?;
        hart.reservation = RAM_BASE + (ram_offset & !7) as u64;
        hart.x[op.rd()] = read(ram, ram_offset, is_doubleword);
        // The walk may have set an accessed bit in a page that holds code.
        invalidate_stale_caches(ram, env);
        return Ok(());
    }
    let source = hart.x[op.rs2()];
    if kind == code::ScW || kind == code::ScD {
        let reservation = core::mem::replace(&mut hart.reservation, NO_RESERVATION);
        if reservation == NO_RESERVATION {
            hart.x[op.rd()] = 1;
            return Ok(());
        }
        let ram_offset = resolve_ram(hart, ram, addr, bytes, Access::Store)?;
        let is_reserved = reservation == RAM_BASE + (ram_offset & !7) as u64;
        if is_reserved {
            write(ram, env, ram_offset, is_doubleword, source);
        }
        hart.x[op.rd()] = u64::from(!is_reserved);
        return Ok(());
    }
    let ram_offset = resolve_ram(hart, ram, addr, bytes, Access::Store)?;
    let old = read(ram, ram_offset, is_doubleword);
    let new = combine(kind, old, if is_doubleword { source } else { source as i32 as u64 });
    write(ram, env, ram_offset, is_doubleword, new);
    hart.x[op.rd()] = old;
    Ok(())
}

/// Returns whether an `amocas.q` names an odd register, which is reserved. An rd of x0 has been replaced by
/// [`X0_SINK`], which is even.
pub(super) fn has_odd_register(op: PackedInst) -> bool {
    (op.rd() | op.rs2()) & 1 != 0
}

/// Executes one Zacas instruction. The memory must be writable even if the comparison fails.
#[inline(never)]
pub(super) fn compare_and_swap(
    hart: &mut Hart,
    ram: &mut Ram,
    env: &mut Env<'_>,
    op: PackedInst,
) -> Result<(), Exception> {
    let bytes = match op.kind() {
        code::AmocasW => 4,
        code::AmocasD => 8,
        _ => 16,
    };
    let addr = hart.x[op.rs1()];
    if !addr.is_multiple_of(bytes) {
        return Err(Exception { cause: cause::STORE_MISALIGNED, tval: addr });
    }
    let ram_offset = resolve_ram(hart, ram, addr, bytes, Access::Store)?;
    // An rd of x0 is mapped to the sink register, whose value is arbitrary. Compare with zero instead.
    let rd_is_x0 = op.rd() == usize::from(X0_SINK);
    let expected = if rd_is_x0 { 0 } else { hart.x[op.rd()] };
    if bytes < 16 {
        let is_doubleword = bytes == 8;
        let old = read(ram, ram_offset, is_doubleword);
        if old == if is_doubleword { expected } else { expected as i32 as u64 } {
            write(ram, env, ram_offset, is_doubleword, hart.x[op.rs2()]);
        }
        hart.x[op.rd()] = old;
        invalidate_stale_caches(ram, env);
        return Ok(());
    }
    let upper = |first: usize, hart: &Hart| if first == 0 { 0 } else { hart.x[first + 1] };
    let expected_upper = if rd_is_x0 { 0 } else { upper(op.rd(), hart) };
    let low = read(ram, ram_offset, true);
    let high = read(ram, ram_offset + 8, true);
    if (low, high) == (expected, expected_upper) {
        let source = (hart.x[op.rs2()], upper(op.rs2(), hart));
        write(ram, env, ram_offset, true, source.0);
        write(ram, env, ram_offset + 8, true, source.1);
    }
    hart.x[op.rd()] = low;
    if !rd_is_x0 {
        hart.x[op.rd() + 1] = high;
    }
    invalidate_stale_caches(ram, env);
    Ok(())
}

/// Returns the value that an AMO stores. Words are passed sign-extended, which preserves signed and unsigned
/// order.
fn combine(kind: u8, old: u64, source: u64) -> u64 {
    let signed_old = old as i64;
    let signed_source = source as i64;
    match kind {
        code::AmoswapW | code::AmoswapD => source,
        code::AmoaddW | code::AmoaddD => old.wrapping_add(source),
        code::AmoxorW | code::AmoxorD => old ^ source,
        code::AmoandW | code::AmoandD => old & source,
        code::AmoorW | code::AmoorD => old | source,
        code::AmominW | code::AmominD => signed_old.min(signed_source) as u64,
        code::AmomaxW | code::AmomaxD => signed_old.max(signed_source) as u64,
        code::AmominuW | code::AmominuD => old.min(source),
        _ => old.max(source),
    }
}

fn resolve_ram(hart: &mut Hart, ram: &mut Ram, addr: u64, bytes: u64, access: Access) -> Result<usize, Exception> {
    let cached = if access == Access::Load { &hart.tlb.read } else { &hart.tlb.write };
    let entry = &cached[hart.data.slot(addr)];
    if entry.tag == addr & crate::mmu::PAGE_MASK | hart.data.tag(addr) {
        return Ok(addr.wrapping_add(entry.delta) as usize);
    }
    match resolve(hart, ram, addr, bytes, access)? {
        Target::Ram(ram_offset) => Ok(ram_offset),
        Target::Device(_) => {
            let cause = if access == Access::Load { cause::LOAD_ACCESS } else { cause::STORE_ACCESS };
            Err(Exception { cause, tval: addr })
        }
    }
}

fn read(ram: &Ram, ram_offset: usize, is_doubleword: bool) -> u64 {
    if is_doubleword {
        u64::from_le_bytes(ram.load(ram_offset))
    } else {
        i32::from_le_bytes(ram.load(ram_offset)) as u64
    }
}

fn write(ram: &mut Ram, env: &mut Env<'_>, ram_offset: usize, is_doubleword: bool, value: u64) {
    let stale = if is_doubleword {
        ram.store(ram_offset, value.to_le_bytes())
    } else {
        ram.store(ram_offset, (value as u32).to_le_bytes())
    };
    if stale {
        invalidate_stale_caches(ram, env);
    }
}

/// `cbo.zero`: zeroes the cache block around an address.
pub(super) fn zero_block(hart: &mut Hart, ram: &mut Ram, env: &mut Env<'_>, addr: u64) -> Result<(), Exception> {
    let block = addr & !(CACHE_BLOCK_BYTES - 1);
    let ram_offset = resolve_ram(hart, ram, block, CACHE_BLOCK_BYTES, Access::Store)
        .map_err(|exception| Exception { tval: addr, ..exception })?;
    if ram.store(ram_offset, [0u8; CACHE_BLOCK_BYTES as usize]) {
        invalidate_stale_caches(ram, env);
    }
    Ok(())
}

/// Checks permissions for a cache-block management instruction. It is allowed if a load or a store is
/// allowed, and otherwise faults like a store (CMO, "Traps").
pub(super) fn check_cache_block_access(hart: &mut Hart, ram: &mut Ram, addr: u64) -> Result<(), Exception> {
    let block = addr & !(CACHE_BLOCK_BYTES - 1);
    if resolve(hart, ram, block, CACHE_BLOCK_BYTES, Access::Load).is_ok() {
        return Ok(());
    }
    resolve(hart, ram, block, CACHE_BLOCK_BYTES, Access::Store)
        .map(|_| ())
        .map_err(|exception| Exception { tval: addr, ..exception })
}
