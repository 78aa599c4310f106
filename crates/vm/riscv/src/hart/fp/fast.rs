//! Fast paths that use the host's add, multiply and divide where the result is fully determined.
//!
//! IEEE 754 fully specifies these operations for finite operands and round to nearest even, which is how Rust
//! defines `f32` and `f64` arithmetic. Cases that depend on NaN patterns or host flags return `None`, and the
//! caller falls back to [`super::arith`]. The technique is from Cota and Carloni, "Cross-ISA Machine
//! Instrumentation using Fast and Scalable Dynamic Binary Translation" (VEE 2019), which applies it to QEMU.
//!
//! - A sum is inexact if and only if the error term of Knuth's TwoSum is non-zero. That term is always
//!   representable and a tiny sum is always exact, so UF cannot occur.
//! - A product or quotient is safe if NX is already set and the result is in the normal range, because only
//!   NX could be raised. A product is also safe if the significands are short enough for it to be exact.
//!
//! Do not use `mul_add` here: it is a library call on some hosts and an instruction on others.

use super::{NX, Rounding};

macro_rules! host_arithmetic {
    ($module:ident, $float:ty, $bits:ty, $digits:expr) => {
        pub(super) mod $module {
            use super::*;

            /// Twice the smallest normal number. Results of at least this magnitude cannot have underflowed.
            const SMALL: $float = <$float>::MIN_POSITIVE * 2.0;

            /// Returns whether a result is finite and large enough that it cannot have underflowed.
            #[inline]
            fn safe(result: $float) -> bool {
                let magnitude = result.abs();
                (SMALL..=<$float>::MAX).contains(&magnitude)
            }

            /// `a + b`, if it is finite and not so large that the error term overflows.
            #[inline]
            pub(crate) fn add(a: $bits, b: $bits, rm: Rounding, flags: &mut u8) -> Option<$bits> {
                if rm != Rounding::Rne {
                    return None;
                }
                let (a, b) = (<$float>::from_bits(a), <$float>::from_bits(b));
                let sum = a + b;
                if *flags & NX != 0 {
                    return (sum.abs() <= <$float>::MAX).then(|| sum.to_bits());
                }
                let b_part = sum - a;
                let a_part = sum - b_part;
                let error = (a - a_part) + (b - b_part);
                // False after an overflow or with special operands, because the error is then infinite or a
                // NaN.
                if error.abs() <= <$float>::MAX {
                    if error != 0.0 {
                        *flags |= NX;
                    }
                    return Some(sum.to_bits());
                }
                None
            }

            /// Whether the significands of `a` and `b` are so short that their product needs no rounding.
            ///
            /// With z trailing zeros a significand has at most `digits - z` bits, and a product at most the
            /// sum of its factors' bits. A power of two adds none at all.
            #[inline]
            fn short(a: $bits, b: $bits) -> bool {
                const TOP: $bits = 1 << ($digits - 1);
                let (a, b) = ((a & (TOP - 1) | TOP).trailing_zeros(), (b & (TOP - 1) | TOP).trailing_zeros());
                a + b >= $digits || a == $digits - 1 || b == $digits - 1
            }

            /// Returns `a * b` if the operation cannot raise a new flag.
            #[inline]
            pub(crate) fn mul(a: $bits, b: $bits, rm: Rounding, flags: u8) -> Option<$bits> {
                let product = <$float>::from_bits(a) * <$float>::from_bits(b);
                let certain = rm == Rounding::Rne && safe(product) && (flags & NX != 0 || short(a, b));
                certain.then(|| product.to_bits())
            }

            /// Returns `a / b` if the operation cannot raise a new flag.
            #[inline]
            pub(crate) fn div(a: $bits, b: $bits, rm: Rounding, flags: u8) -> Option<$bits> {
                if rm != Rounding::Rne || flags & NX == 0 {
                    return None;
                }
                let (a, b) = (<$float>::from_bits(a), <$float>::from_bits(b));
                let quotient = a / b;
                safe(quotient).then(|| quotient.to_bits())
            }
        }
    };
}

host_arithmetic!(single, f32, u32, 24);
host_arithmetic!(double, f64, u64, 53);
