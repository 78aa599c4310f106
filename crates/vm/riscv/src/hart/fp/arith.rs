//! Reference implementation of add, multiply, divide, square root and fused multiply-add in integer
//! arithmetic.
//!
//! Each operation computes a significand that is exact or ends in a sticky bit, and leaves rounding to
//! [`round_pack`]. Source: IEEE 754-2019, 5.4.1, 6.1 to 6.3, 7.2, 7.3.

use super::format::{
    Finite, Format, Value, infinity, invalid, propagate_nan, round_pack, shift_right_jam, shift_right_jam_wide, unpack,
    zero,
};
use super::{DZ, Rounding};

/// The sign of an exact zero sum of numbers of opposite signs (IEEE 754-2019, 6.3).
#[inline]
fn zero_sum_sign(a: bool, b: bool, rm: Rounding) -> bool {
    if a == b { a } else { rm == Rounding::Rdn }
}

/// `a + b`.
pub(super) fn add<F: Format>(a: u64, b: u64, rm: Rounding, flags: &mut u8) -> u64 {
    match (unpack::<F>(a), unpack::<F>(b)) {
        (Value::Nan, _) | (_, Value::Nan) => propagate_nan::<F>(&[a, b], flags),
        (Value::Infinity(x), Value::Infinity(y)) if x != y => invalid::<F>(flags),
        (Value::Infinity(_), _) | (Value::Finite(_), Value::Zero(_)) => a,
        (_, Value::Infinity(_)) | (Value::Zero(_), Value::Finite(_)) => b,
        (Value::Zero(x), Value::Zero(y)) => zero::<F>(zero_sum_sign(x, y, rm)),
        (Value::Finite(x), Value::Finite(y)) => match add_finite(x, y) {
            Some(sum) => round_pack::<F>(sum, rm, flags),
            None => zero::<F>(rm == Rounding::Rdn),
        },
    }
}

/// Returns `a + b`, or `None` for an exact zero.
///
/// Both significands have at least eleven trailing zero bits, one of which is used for the carry. The smaller
/// operand loses non-zero bits only if it is shifted by two or more places. In that case at most one leading
/// bit cancels, so the sticky bit stays well below the rounding position.
#[inline]
fn add_finite(a: Finite, b: Finite) -> Option<Finite> {
    let (large, small) = if (a.exp, a.sig) >= (b.exp, b.sig) { (a, b) } else { (b, a) };
    let shifted = shift_right_jam(small.sig >> 1, large.exp.abs_diff(small.exp));
    let sum = if large.sign == small.sign { (large.sig >> 1) + shifted } else { (large.sig >> 1) - shifted };
    if sum == 0 {
        return None;
    }
    let leading_zeros = sum.leading_zeros();
    Some(Finite { sign: large.sign, exp: large.exp + 1 - leading_zeros as i32, sig: sum << leading_zeros })
}

/// `a * b`.
pub(super) fn mul<F: Format>(a: u64, b: u64, rm: Rounding, flags: &mut u8) -> u64 {
    let sign = (a ^ b) & F::SIGN != 0;
    match (unpack::<F>(a), unpack::<F>(b)) {
        (Value::Nan, _) | (_, Value::Nan) => propagate_nan::<F>(&[a, b], flags),
        (Value::Infinity(_), Value::Zero(_)) | (Value::Zero(_), Value::Infinity(_)) => invalid::<F>(flags),
        (Value::Infinity(_), _) | (_, Value::Infinity(_)) => infinity::<F>(sign),
        (Value::Zero(_), _) | (_, Value::Zero(_)) => zero::<F>(sign),
        (Value::Finite(x), Value::Finite(y)) => round_pack::<F>(narrow(product(x, y)), rm, flags),
    }
}

/// A [`Finite`] with a significand twice as wide: `sig / 2^127 * 2^exp`.
struct Wide {
    sign: bool,
    exp: i32,
    sig: u128,
}

/// The exact product.
#[inline]
fn product(a: Finite, b: Finite) -> Wide {
    let sig = u128::from(a.sig) * u128::from(b.sig);
    let leading_zeros = sig.leading_zeros();
    Wide { sign: a.sign != b.sign, exp: a.exp + b.exp + 1 - leading_zeros as i32, sig: sig << leading_zeros }
}

/// Returns the upper 64 bits, with the lower half folded into a sticky bit.
#[inline]
fn narrow(wide: Wide) -> Finite {
    let sig = (wide.sig >> 64) as u64 | u64::from(wide.sig as u64 != 0);
    Finite { sign: wide.sign, exp: wide.exp, sig }
}

/// `a / b`.
pub(super) fn div<F: Format>(a: u64, b: u64, rm: Rounding, flags: &mut u8) -> u64 {
    let sign = (a ^ b) & F::SIGN != 0;
    match (unpack::<F>(a), unpack::<F>(b)) {
        (Value::Nan, _) | (_, Value::Nan) => propagate_nan::<F>(&[a, b], flags),
        (Value::Infinity(_), Value::Infinity(_)) | (Value::Zero(_), Value::Zero(_)) => invalid::<F>(flags),
        (Value::Infinity(_), _) => infinity::<F>(sign),
        (Value::Zero(_), _) | (_, Value::Infinity(_)) => zero::<F>(sign),
        (Value::Finite(_), Value::Zero(_)) => {
            *flags |= DZ;
            infinity::<F>(sign)
        }
        (Value::Finite(x), Value::Finite(y)) => round_pack::<F>(quotient(sign, x, y), rm, flags),
    }
}

/// Returns `a / b` to 64 bits, with the remainder folded into a sticky bit.
fn quotient(sign: bool, a: Finite, b: Finite) -> Finite {
    // The dividend is shifted so that the quotient has its top bit at 63: one place more if a.sig < b.sig.
    let less = a.sig < b.sig;
    let dividend = u128::from(a.sig) << if less { 64 } else { 63 };
    let divisor = u128::from(b.sig);
    let sig = (dividend / divisor) as u64 | u64::from(dividend % divisor != 0);
    Finite { sign, exp: a.exp - b.exp - i32::from(less), sig }
}

/// The square root of `a`.
pub(super) fn sqrt<F: Format>(a: u64, rm: Rounding, flags: &mut u8) -> u64 {
    match unpack::<F>(a) {
        Value::Nan => propagate_nan::<F>(&[a], flags),
        Value::Zero(_) | Value::Infinity(false) => a,
        Value::Infinity(true) => invalid::<F>(flags),
        Value::Finite(x) if x.sign => invalid::<F>(flags),
        Value::Finite(x) => round_pack::<F>(root(x), rm, flags),
    }
}

/// Returns the square root to 64 bits, with the remainder folded into a sticky bit.
fn root(a: Finite) -> Finite {
    // With an even exponent 2e, a = sig * 2^(2e - 63), so sqrt(a) = isqrt(sig << 63) / 2^63 * 2^e. An odd
    // exponent moves a factor of two into the significand. In both cases the root's top bit is bit 63.
    let odd = a.exp & 1;
    let radicand = u128::from(a.sig) << (63 + odd);
    let root = radicand.isqrt();
    let sig = root as u64 | u64::from(root * root != radicand);
    Finite { sign: false, exp: a.exp >> 1, sig }
}

/// `a * b + c`, rounded once.
pub(super) fn fma<F: Format>(a: u64, b: u64, c: u64, rm: Rounding, flags: &mut u8) -> u64 {
    let sign = (a ^ b) & F::SIGN != 0;
    match (unpack::<F>(a), unpack::<F>(b), unpack::<F>(c)) {
        // RISC-V: invalid even if the addend is a quiet NaN.
        (Value::Infinity(_), Value::Zero(_), _) | (Value::Zero(_), Value::Infinity(_), _) => invalid::<F>(flags),
        (Value::Nan, _, _) | (_, Value::Nan, _) | (_, _, Value::Nan) => propagate_nan::<F>(&[a, b, c], flags),
        (Value::Infinity(_), _, Value::Infinity(z)) | (_, Value::Infinity(_), Value::Infinity(z)) if z != sign => {
            invalid::<F>(flags)
        }
        (Value::Infinity(_), _, _) | (_, Value::Infinity(_), _) => infinity::<F>(sign),
        (_, _, Value::Infinity(_)) => c,
        (Value::Zero(_), _, Value::Zero(z)) | (_, Value::Zero(_), Value::Zero(z)) => {
            zero::<F>(zero_sum_sign(sign, z, rm))
        }
        (Value::Zero(_), _, _) | (_, Value::Zero(_), _) => c,
        (Value::Finite(x), Value::Finite(y), Value::Zero(_)) => round_pack::<F>(narrow(product(x, y)), rm, flags),
        (Value::Finite(x), Value::Finite(y), Value::Finite(z)) => match add_wide(product(x, y), z) {
            Some(sum) => round_pack::<F>(narrow(sum), rm, flags),
            None => zero::<F>(rm == Rounding::Rdn),
        },
    }
}

/// Returns `a + b`, or `None` for an exact zero. The reasoning of [`add_finite`] applies, because a product
/// of two 53-bit significands has 22 trailing zero bits.
#[inline]
fn add_wide(a: Wide, b: Finite) -> Option<Wide> {
    let b = Wide { sign: b.sign, exp: b.exp, sig: u128::from(b.sig) << 64 };
    let (large, small) = if (a.exp, a.sig) >= (b.exp, b.sig) { (a, b) } else { (b, a) };
    let shifted = shift_right_jam_wide(small.sig >> 1, large.exp.abs_diff(small.exp));
    let sum = if large.sign == small.sign { (large.sig >> 1) + shifted } else { (large.sig >> 1) - shifted };
    if sum == 0 {
        return None;
    }
    let leading_zeros = sum.leading_zeros();
    Some(Wide { sign: large.sign, exp: large.exp + 1 - leading_zeros as i32, sig: sum << leading_zeros })
}
