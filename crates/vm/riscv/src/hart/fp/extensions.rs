//! The Zfhmin (half-precision conversions) and Zfa (additional floating-point instructions) extensions.
//!
//! Source: unprivileged specification, "Zfhmin", "Zfa"; IEEE 754-2019, 9.6 (`minimum`, `maximum`), 5.9
//! (integers).

use super::format::{Double, Half, Single};
use super::{CANONICAL_NAN_D, CANONICAL_NAN_S, NX, Rounding, compare, convert};

/// Extracts a half from a 64-bit register: the low 16 bits if NaN-boxed, otherwise the canonical NaN.
#[must_use]
pub const fn unbox_half(register: u64) -> u16 {
    const CANONICAL_NAN: u16 = 0x7e00;
    if register >> 16 == 0xffff_ffff_ffff { register as u16 } else { CANONICAL_NAN }
}

/// NaN-boxes a half for a 64-bit register.
#[must_use]
pub const fn boxed_half(half: u16) -> u64 {
    !0xffff | half as u64
}

/// Half to single: exact.
pub fn cvt_s_h(a: u16, rm: Rounding, flags: &mut u8) -> u32 {
    convert::between_formats::<Half, Single>(a.into(), rm, flags) as u32
}

/// Single to half.
pub fn cvt_h_s(a: u32, rm: Rounding, flags: &mut u8) -> u16 {
    convert::between_formats::<Single, Half>(a.into(), rm, flags) as u16
}

/// Half to double: exact.
pub fn cvt_d_h(a: u16, rm: Rounding, flags: &mut u8) -> u64 {
    convert::between_formats::<Half, Double>(a.into(), rm, flags)
}

/// Double to half.
pub fn cvt_h_d(a: u64, rm: Rounding, flags: &mut u8) -> u16 {
    convert::between_formats::<Double, Half>(a, rm, flags) as u16
}

/// The `fli` constants as (significand in quarters, exponent). Entry 1 is the format's smallest normal
/// number, 30 is infinity and 31 is NaN.
const CONSTANTS: [(u64, i32); 32] = [
    (4, 0),
    (0, 0),
    (4, -16),
    (4, -15),
    (4, -8),
    (4, -7),
    (4, -4),
    (4, -3),
    (4, -2),
    (5, -2),
    (6, -2),
    (7, -2),
    (4, -1),
    (5, -1),
    (6, -1),
    (7, -1),
    (4, 0),
    (5, 0),
    (6, 0),
    (7, 0),
    (4, 1),
    (5, 1),
    (6, 1),
    (4, 2),
    (4, 3),
    (4, 4),
    (4, 7),
    (4, 8),
    (4, 15),
    (4, 16),
    (0, 0),
    (0, 0),
];

/// Encodes `fli` constant `index` in the given format.
fn constant(index: usize, fraction_bits: u32, max_exponent: u64, nan: u64) -> u64 {
    match index & 31 {
        1 => 1 << fraction_bits,
        30 => max_exponent << fraction_bits,
        31 => nan,
        index => {
            let (quarters, exp) = CONSTANTS[index];
            let sign = u64::from(index == 0) * ((max_exponent + 1) << fraction_bits);
            let exponent = (max_exponent as i64 / 2 + i64::from(exp)) as u64;
            sign | exponent << fraction_bits | (quarters & 3) << (fraction_bits - 2)
        }
    }
}

/// Returns constant `index` of `fli.s`.
#[must_use]
pub fn li_s(index: usize) -> u32 {
    constant(index, 23, 0xff, CANONICAL_NAN_S.into()) as u32
}

/// Returns constant `index` of `fli.d`.
#[must_use]
pub fn li_d(index: usize) -> u64 {
    constant(index, 52, 0x7ff, CANONICAL_NAN_D)
}

/// `fminm.s`: returns the smaller operand, or NaN if either operand is a NaN.
pub fn minm_s(a: u32, b: u32, flags: &mut u8) -> u32 {
    compare::min_or_nan::<Single>(a.into(), b.into(), flags) as u32
}

/// `fmaxm.s`: returns the larger operand, or NaN if either operand is a NaN.
pub fn maxm_s(a: u32, b: u32, flags: &mut u8) -> u32 {
    compare::max_or_nan::<Single>(a.into(), b.into(), flags) as u32
}

/// `fminm.d`: returns the smaller operand, or NaN if either operand is a NaN.
pub fn minm_d(a: u64, b: u64, flags: &mut u8) -> u64 {
    compare::min_or_nan::<Double>(a, b, flags)
}

/// `fmaxm.d`: returns the larger operand, or NaN if either operand is a NaN.
pub fn maxm_d(a: u64, b: u64, flags: &mut u8) -> u64 {
    compare::max_or_nan::<Double>(a, b, flags)
}

/// Rounds a single to an integral value. With `raise_inexact`, an inexact result raises NX (`froundnx`).
pub fn round_s(a: u32, rm: Rounding, raise_inexact: bool, flags: &mut u8) -> u32 {
    with_inexact_mask(raise_inexact, flags, |flags| convert::round::<Single>(a.into(), rm, flags)) as u32
}

/// Rounds a double to an integral value. With `raise_inexact`, an inexact result raises NX (`froundnx`).
pub fn round_d(a: u64, rm: Rounding, raise_inexact: bool, flags: &mut u8) -> u64 {
    with_inexact_mask(raise_inexact, flags, |flags| convert::round::<Double>(a, rm, flags))
}

fn with_inexact_mask(raise_inexact: bool, flags: &mut u8, round: impl Fn(&mut u8) -> u64) -> u64 {
    let mut raised = 0;
    let result = round(&mut raised);
    *flags |= if raise_inexact { raised } else { raised & !NX };
    result
}

/// `fcvtmod.w.d`: converts to a 32-bit integer with JavaScript's modular semantics.
pub fn cvtmod_w_d(a: u64, flags: &mut u8) -> u64 {
    convert::to_i32_modular::<Double>(a, flags)
}

/// `a < b`, quiet.
pub fn ltq_s(a: u32, b: u32, flags: &mut u8) -> bool {
    compare::lt_quiet::<Single>(a.into(), b.into(), flags)
}

/// `a <= b`, quiet.
pub fn leq_s(a: u32, b: u32, flags: &mut u8) -> bool {
    compare::le_quiet::<Single>(a.into(), b.into(), flags)
}

/// `a < b`, quiet.
pub fn ltq_d(a: u64, b: u64, flags: &mut u8) -> bool {
    compare::lt_quiet::<Double>(a, b, flags)
}

/// `a <= b`, quiet.
pub fn leq_d(a: u64, b: u64, flags: &mut u8) -> bool {
    compare::le_quiet::<Double>(a, b, flags)
}
