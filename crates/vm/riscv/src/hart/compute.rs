//! Executes the integer register-to-register instructions outside the base ISA: M, Zimop, Zicond and Zb*, in
//! specification order.
//!
//! They have a separate `match` so that they do not slow down the common instructions in the interpreter's inner loop.
//! (Moving the base instructions here too made the interpreter 40% slower.)

use super::Hart;
use super::code::PackedInst;
use pollux_isa::code;

/// Returns the value written to rd, or `None` if `op` is not implemented in this module.
#[inline(never)]
pub(super) fn execute(hart: &Hart, op: PackedInst) -> Option<u64> {
    let a = || hart.x[op.rs1()];
    let b = || hart.x[op.rs2()];
    let value = match op.kind() {
        // Zimop, Zicond
        code::MopR | code::MopRr => 0,
        code::CzeroEqz => {
            if b() == 0 {
                0
            } else {
                a()
            }
        }
        code::CzeroNez => {
            if b() == 0 {
                a()
            } else {
                0
            }
        }
        // M
        code::Mul => a().wrapping_mul(b()),
        code::Mulh => ((i128::from(a() as i64) * i128::from(b() as i64)) >> 64) as u64,
        code::Mulhsu => ((i128::from(a() as i64) * i128::from(b())) >> 64) as u64,
        code::Mulhu => ((u128::from(a()) * u128::from(b())) >> 64) as u64,
        code::Div => divide(a() as i64, b() as i64),
        code::Divu => a().checked_div(b()).unwrap_or(u64::MAX),
        code::Rem => remainder(a() as i64, b() as i64),
        code::Remu => a().checked_rem(b()).unwrap_or(a()),
        code::Mulw => sign_extend_word(a().wrapping_mul(b())),
        code::Divw => sign_extend_word(divide(i64::from(a() as i32), i64::from(b() as i32))),
        code::Divuw => (a() as u32).checked_div(b() as u32).unwrap_or(u32::MAX) as i32 as u64,
        code::Remw => sign_extend_word(remainder(i64::from(a() as i32), i64::from(b() as i32))),
        code::Remuw => {
            let dividend = a() as u32;
            dividend.checked_rem(b() as u32).unwrap_or(dividend) as i32 as u64
        }
        _ => return execute_bitmanip(hart, op),
    };
    Some(value)
}

/// Executes a Zba, Zbb, Zbc, Zbs or Zbkb instruction.
#[inline(always)]
fn execute_bitmanip(hart: &Hart, op: PackedInst) -> Option<u64> {
    let a = || hart.x[op.rs1()];
    let b = || hart.x[op.rs2()];
    let value = match op.kind() {
        // Zba
        code::AddUw => zero_extend_word(a()).wrapping_add(b()),
        code::Sh1add => (a() << 1).wrapping_add(b()),
        code::Sh1addUw => (zero_extend_word(a()) << 1).wrapping_add(b()),
        code::Sh2add => (a() << 2).wrapping_add(b()),
        code::Sh2addUw => (zero_extend_word(a()) << 2).wrapping_add(b()),
        code::Sh3add => (a() << 3).wrapping_add(b()),
        code::Sh3addUw => (zero_extend_word(a()) << 3).wrapping_add(b()),
        code::SlliUw => zero_extend_word(a()) << (op.imm() & 63),
        // Zbb
        code::Andn => a() & !b(),
        code::Orn => a() | !b(),
        code::Xnor => !(a() ^ b()),
        code::Clz => u64::from(a().leading_zeros()),
        code::Clzw => u64::from((a() as u32).leading_zeros()),
        code::Ctz => u64::from(a().trailing_zeros()),
        code::Ctzw => u64::from((a() as u32).trailing_zeros()),
        code::Cpop => u64::from(a().count_ones()),
        code::Cpopw => u64::from((a() as u32).count_ones()),
        code::Max => (a() as i64).max(b() as i64) as u64,
        code::Maxu => a().max(b()),
        code::Min => (a() as i64).min(b() as i64) as u64,
        code::Minu => a().min(b()),
        code::SextB => a() as i8 as u64,
        code::SextH => a() as i16 as u64,
        code::ZextH => a() & 0xffff,
        code::Rol => a().rotate_left(b() as u32 & 63),
        code::Rolw => (a() as u32).rotate_left(b() as u32 & 31) as i32 as u64,
        code::Ror => a().rotate_right(b() as u32 & 63),
        code::Rori => a().rotate_right(op.imm() as u32 & 63),
        code::Roriw => (a() as u32).rotate_right(op.imm() as u32 & 31) as i32 as u64,
        code::Rorw => (a() as u32).rotate_right(b() as u32 & 31) as i32 as u64,
        code::OrcB => or_combine_bytes(a()),
        code::Rev8 => a().swap_bytes(),
        // Zbc
        code::Clmul => carryless_multiply(a(), b()) as u64,
        code::Clmulh => (carryless_multiply(a(), b()) >> 64) as u64,
        code::Clmulr => (carryless_multiply(a(), b()) >> 63) as u64,
        // Zbs
        code::Bclr => a() & !(1 << (b() & 63)),
        code::Bclri => a() & !(1 << (op.imm() & 63)),
        code::Bext => a() >> (b() & 63) & 1,
        code::Bexti => a() >> (op.imm() & 63) & 1,
        code::Binv => a() ^ 1 << (b() & 63),
        code::Binvi => a() ^ 1 << (op.imm() & 63),
        code::Bset => a() | 1 << (b() & 63),
        code::Bseti => a() | 1 << (op.imm() & 63),
        // Zbkb
        code::Pack => zero_extend_word(a()) | b() << 32,
        code::Packh => a() & 0xff | (b() & 0xff) << 8,
        code::Packw => sign_extend_word(a() & 0xffff | b() << 16),
        code::Brev8 => a().reverse_bits().swap_bytes(),
        _ => return None,
    };
    Some(value)
}

/// Sign-extends the low 32 bits, as every W instruction does with its result.
#[inline(always)]
pub(super) fn sign_extend_word(value: u64) -> u64 {
    value as i32 as u64
}

/// The low word, zero-extended.
#[inline(always)]
fn zero_extend_word(value: u64) -> u64 {
    u64::from(value as u32)
}

/// Signed division. Division by zero returns all ones, and overflow returns the dividend (M, "Semantics for division by
/// zero").
#[inline(always)]
fn divide(dividend: i64, divisor: i64) -> u64 {
    if divisor == 0 { u64::MAX } else { dividend.wrapping_div(divisor) as u64 }
}

/// Signed remainder. Division by zero returns the dividend, and overflow returns zero.
#[inline(always)]
fn remainder(dividend: i64, divisor: i64) -> u64 {
    if divisor == 0 { dividend as u64 } else { dividend.wrapping_rem(divisor) as u64 }
}

/// Returns the full carry-less product (Zbc).
fn carryless_multiply(a: u64, b: u64) -> u128 {
    (0..64).filter(|bit| b >> bit & 1 != 0).fold(0, |sum, bit| sum ^ u128::from(a) << bit)
}

/// `orc.b`: every byte that has a bit set becomes all ones.
fn or_combine_bytes(value: u64) -> u64 {
    u64::from_le_bytes(value.to_le_bytes().map(|byte| if byte == 0 { 0 } else { 0xff }))
}
