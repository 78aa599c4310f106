//! Comparison, minimum, maximum and classification.
//!
//! Source: Unprivileged ISA, F extension; IEEE 754-2019, 5.11, 9.6. Since version 2.2 of F, `fmin` and `fmax` are IEEE
//! 754-2019's `minimumNumber` and `maximumNumber`: if only one operand is a NaN, even a signalling one, the result is
//! the other operand.

use super::NV;
use super::format::{Format, is_nan, is_signalling, propagate_nan};

/// Returns an integer key that sorts like the number, with -0 just below +0. `bits` must not be a NaN.
#[inline]
fn sort_key<F: Format>(bits: u64) -> i64 {
    let magnitude = (bits & !F::SIGN) as i64;
    if bits & F::SIGN == 0 { magnitude } else { -1 - magnitude }
}

/// Whether both are zeros, of whatever sign.
#[inline]
fn both_zero<F: Format>(a: u64, b: u64) -> bool {
    (a | b) & !F::SIGN == 0
}

/// `a == b`.
#[inline]
pub(super) fn eq<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    if is_nan::<F>(a) || is_nan::<F>(b) {
        if is_signalling::<F>(a) || is_signalling::<F>(b) {
            *flags |= NV;
        }
        return false;
    }
    a == b || both_zero::<F>(a, b)
}

/// `a < b`.
#[inline]
pub(super) fn lt<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    if is_nan::<F>(a) || is_nan::<F>(b) {
        *flags |= NV;
        return false;
    }
    sort_key::<F>(a) < sort_key::<F>(b) && !both_zero::<F>(a, b)
}

/// `a <= b`.
#[inline]
pub(super) fn le<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    if is_nan::<F>(a) || is_nan::<F>(b) {
        *flags |= NV;
        return false;
    }
    sort_key::<F>(a) <= sort_key::<F>(b) || both_zero::<F>(a, b)
}

/// `a < b`, quiet.
pub(super) fn lt_quiet<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    check_ordered_quiet::<F>(a, b, flags) && lt::<F>(a, b, flags)
}

/// `a <= b`, quiet.
pub(super) fn le_quiet<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    check_ordered_quiet::<F>(a, b, flags) && le::<F>(a, b, flags)
}

/// Returns whether neither operand is a NaN. Raises NV for a signalling NaN.
fn check_ordered_quiet<F: Format>(a: u64, b: u64, flags: &mut u8) -> bool {
    if is_signalling::<F>(a) || is_signalling::<F>(b) {
        *flags |= NV;
    }
    !is_nan::<F>(a) && !is_nan::<F>(b)
}

/// Returns the smaller operand, or NaN if either operand is a NaN.
pub(super) fn min_or_nan<F: Format>(a: u64, b: u64, flags: &mut u8) -> u64 {
    if is_nan::<F>(a) || is_nan::<F>(b) { propagate_nan::<F>(&[a, b], flags) } else { min::<F>(a, b, flags) }
}

/// Returns the larger operand, or NaN if either operand is a NaN.
pub(super) fn max_or_nan<F: Format>(a: u64, b: u64, flags: &mut u8) -> u64 {
    if is_nan::<F>(a) || is_nan::<F>(b) { propagate_nan::<F>(&[a, b], flags) } else { max::<F>(a, b, flags) }
}

/// Returns the smaller operand, ignoring a single NaN.
pub(super) fn min<F: Format>(a: u64, b: u64, flags: &mut u8) -> u64 {
    min_max_with_nan::<F>(a, b, flags).unwrap_or(if sort_key::<F>(a) <= sort_key::<F>(b) { a } else { b })
}

/// Returns the larger operand, ignoring a single NaN.
pub(super) fn max<F: Format>(a: u64, b: u64, flags: &mut u8) -> u64 {
    min_max_with_nan::<F>(a, b, flags).unwrap_or(if sort_key::<F>(a) >= sort_key::<F>(b) { a } else { b })
}

/// Returns the result of `min` or `max` if an operand is a NaN, and `None` otherwise.
fn min_max_with_nan<F: Format>(a: u64, b: u64, flags: &mut u8) -> Option<u64> {
    if is_signalling::<F>(a) || is_signalling::<F>(b) {
        *flags |= NV;
    }
    match (is_nan::<F>(a), is_nan::<F>(b)) {
        (false, false) => None,
        (false, true) => Some(a),
        (true, false) => Some(b),
        (true, true) => Some(F::NAN),
    }
}

/// The `fclass` mask.
pub(super) fn class<F: Format>(bits: u64) -> u64 {
    let magnitude = bits & !F::SIGN;
    if is_nan::<F>(bits) {
        return if is_signalling::<F>(bits) { 1 << 8 } else { 1 << 9 };
    }
    // Rank the classes from zero to infinity. Negative values use bits 3 down to 0, and positive values bits 4 up to 7.
    let rank = match magnitude {
        0 => 0,
        m if m <= F::FRACTION_MASK => 1,
        m if m < F::INFINITY => 2,
        _ => 3,
    };
    if bits & F::SIGN == 0 { 1 << (4 + rank) } else { 1 << (3 - rank) }
}
