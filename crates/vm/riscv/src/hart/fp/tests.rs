//! Tests against three references: special values from the specifications, host arithmetic (round to nearest
//! even), and `rustc_apfloat` (every operation and rounding mode, with flags).
//!
//! `rustc_apfloat` detects tininess from the encoded result, and does not report an overflow that rounds to
//! the largest finite number. RISC-V detects both after rounding with an unbounded exponent. To derive UF and
//! OF, each operation is therefore repeated in a format with the same precision and a much wider exponent.

use super::format::is_nan;
use super::*;
use crate::tests::prng;
use rustc_apfloat::ieee::{DoubleS, IeeeFloat, Semantics, SingleS};
use rustc_apfloat::{Float, FloatConvert, Round, Status, StatusAnd};
use std::vec::Vec;

const MODES: [Rounding; 5] = [Rounding::Rne, Rounding::Rtz, Rounding::Rdn, Rounding::Rup, Rounding::Rmm];
const ITERATIONS: usize = 200_000;

/// The precision of binary64 with 15 exponent bits, so that no double-precision operation underflows or
/// overflows.
struct WideDoubleS;
impl Semantics for WideDoubleS {
    const BITS: usize = 68;
    const EXP_BITS: usize = 15;
}

/// Like [`WideDoubleS`], with the precision of binary32.
struct WideSingleS;
impl Semantics for WideSingleS {
    const BITS: usize = 39;
    const EXP_BITS: usize = 15;
}

/// A seeded generator, so that failures are reproducible.
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        prng::splitmix(&mut self.0)
    }

    fn below(&mut self, n: u64) -> u64 {
        self.next() % n
    }

    fn mode(&mut self) -> Rounding {
        MODES[self.below(5) as usize]
    }

    /// Returns an operand biased towards edge cases: mid-range, extreme or special exponents, and random,
    /// short or nearly all-ones significands.
    fn operand<F: Format>(&mut self) -> u64 {
        let field = match self.below(10) {
            0 => 0,
            1 => F::EXP_SPECIAL,
            2 => 1 + self.below(3),
            3 => F::EXP_SPECIAL - 1 - self.below(3),
            4 => self.below(F::EXP_SPECIAL),
            5 => F::EXP_SPECIAL / 4 + self.below(80),
            _ => F::EXP_SPECIAL / 2 - 8 + self.below(16),
        };
        let fraction = match self.below(8) {
            0 => 0,
            1 => 1 << self.below(F::FRACTION.into()),
            2 => F::FRACTION_MASK << self.below(F::FRACTION.into()),
            3 => F::FRACTION_MASK >> self.below(F::FRACTION.into()),
            4 => self.next() << self.below(F::FRACTION.into()),
            5 => self.below(4),
            _ => self.next(),
        };
        (self.next() & F::SIGN) | field << F::FRACTION | fraction & F::FRACTION_MASK
    }
}

fn apfloat_rounding(rm: Rounding) -> Round {
    match rm {
        Rounding::Rne => Round::NearestTiesToEven,
        Rounding::Rtz => Round::TowardZero,
        Rounding::Rdn => Round::TowardNegative,
        Rounding::Rup => Round::TowardPositive,
        Rounding::Rmm => Round::NearestTiesToAway,
    }
}

/// Converts a `rustc_apfloat` status to `fflags`.
fn fflags_from_status(status: Status) -> u8 {
    let has = |s: Status, bit: u8| if status.contains(s) { bit } else { 0 };
    has(Status::INVALID_OP, NV) | has(Status::DIV_BY_ZERO, DZ) | has(Status::OVERFLOW, OF) | has(Status::INEXACT, NX)
}

/// Returns the expected bits and flags, given the result of the same operation in the wide-exponent format.
fn reference_result<F: Format, S: Semantics, R: Semantics>(
    result: StatusAnd<IeeeFloat<S>>,
    wide_exponent: IeeeFloat<R>,
) -> (u64, u8) {
    let mut flags = fflags_from_status(result.status);
    let tiny = wide_exponent.is_finite_non_zero() && wide_exponent.ilogb() < F::EXP_MIN;
    if wide_exponent.is_finite_non_zero() && wide_exponent.ilogb() > F::BIAS {
        flags |= OF;
    }
    if tiny && flags & NX != 0 {
        flags |= UF;
    }
    let bits = if result.value.is_nan() { F::NAN } else { result.value.to_bits() as u64 };
    (bits, flags)
}

/// Evaluates an operation on up to three operands with `rustc_apfloat`.
fn reference_operation<S: Semantics>(
    name: &str,
    [a, b, c]: [IeeeFloat<S>; 3],
    rm: Rounding,
) -> StatusAnd<IeeeFloat<S>> {
    let round = apfloat_rounding(rm);
    match name {
        "add" => a.add_r(b, round),
        "sub" => a.sub_r(b, round),
        "mul" => a.mul_r(b, round),
        "div" => a.div_r(b, round),
        "fmadd" => a.mul_add_r(b, c, round),
        "fmsub" => a.mul_add_r(b, -c, round),
        "fnmsub" => (-a).mul_add_r(b, c, round),
        "fnmadd" => (-a).mul_add_r(b, -c, round),
        _ => unreachable!("unknown operation"),
    }
}

fn reference<F: Format, S: Semantics, R: Semantics>(name: &str, operands: [u64; 3], rm: Rounding) -> (u64, u8)
where
    IeeeFloat<S>: FloatConvert<IeeeFloat<R>>,
{
    let narrow = operands.map(|bits| IeeeFloat::<S>::from_bits(bits.into()));
    let wide_exponent = narrow.map(|x| x.convert(&mut false).value);
    let (mut bits, mut flags) = reference_result::<F, S, R>(
        reference_operation(name, narrow, rm),
        reference_operation(name, wide_exponent, rm).value,
    );
    let used = if name.starts_with('f') { 3 } else { 2 };
    if narrow[..used].iter().any(|x| x.is_nan()) {
        let signals = narrow[..used].iter().any(|x| x.is_signaling());
        let [a, b, _] = narrow;
        let is_infinity_times_zero =
            used == 3 && ((a.is_infinite() && b.is_zero()) || (a.is_zero() && b.is_infinite()));
        bits = F::NAN;
        flags = if signals || is_infinity_times_zero { NV } else { 0 };
    }
    (bits, flags)
}

type Operation<T> = (&'static str, fn(T, T, T, Rounding, &mut u8) -> T);

const DOUBLES: [Operation<u64>; 8] = [
    ("add", |a, b, _, rm, f| add_d(a, b, rm, f)),
    ("sub", |a, b, _, rm, f| sub_d(a, b, rm, f)),
    ("mul", |a, b, _, rm, f| mul_d(a, b, rm, f)),
    ("div", |a, b, _, rm, f| div_d(a, b, rm, f)),
    ("fmadd", fmadd_d),
    ("fmsub", fmsub_d),
    ("fnmsub", fnmsub_d),
    ("fnmadd", fnmadd_d),
];

const SINGLES: [Operation<u32>; 8] = [
    ("add", |a, b, _, rm, f| add_s(a, b, rm, f)),
    ("sub", |a, b, _, rm, f| sub_s(a, b, rm, f)),
    ("mul", |a, b, _, rm, f| mul_s(a, b, rm, f)),
    ("div", |a, b, _, rm, f| div_s(a, b, rm, f)),
    ("fmadd", fmadd_s),
    ("fmsub", fmsub_s),
    ("fnmsub", fnmsub_s),
    ("fnmadd", fnmadd_s),
];

#[test]
fn arithmetic_matches_apfloat_in_all_rounding_modes() {
    let mut rng = Random(1);
    for _ in 0..ITERATIONS {
        let rm = if rng.below(2) == 0 { Rounding::Rne } else { rng.mode() };
        let before = if rng.below(2) == 0 { 0 } else { NX };
        let operands = [0; 3].map(|_| rng.operand::<Double>());
        let [a, b, c] = operands;
        for (name, operation) in DOUBLES {
            let mut flags = before;
            let bits = operation(a, b, c, rm, &mut flags);
            let (want, raised) = reference::<Double, DoubleS, WideDoubleS>(name, operands, rm);
            assert_eq!((bits, flags), (want, before | raised), "{name}.d {a:#x} {b:#x} {c:#x} {rm:?}");
        }
        let operands = [0; 3].map(|_| rng.operand::<Single>());
        let [a, b, c] = operands.map(|x| x as u32);
        for (name, operation) in SINGLES {
            let mut flags = before;
            let bits = operation(a, b, c, rm, &mut flags);
            let (want, raised) = reference::<Single, SingleS, WideSingleS>(name, operands, rm);
            assert_eq!((bits.into(), flags), (want, before | raised), "{name}.s {a:#x} {b:#x} {c:#x} {rm:?}");
        }
    }
}

/// Replaces any NaN in a host result with the canonical NaN. `black_box` stops the compiler from assuming
/// that an arithmetic NaN is already canonical.
fn canonical<F: Format>(bits: u64) -> u64 {
    let bits = core::hint::black_box(bits);
    if is_nan::<F>(bits) { F::NAN } else { bits }
}

#[test]
fn arithmetic_matches_host_when_rounding_to_nearest_even() {
    let mut rng = Random(2);
    for _ in 0..ITERATIONS {
        let [a, b, c] = [0; 3].map(|_| rng.operand::<Double>());
        let [x, y, z] = [a, b, c].map(f64::from_bits);
        let host = [x + y, x - y, x * y, x / y, x.mul_add(y, z), x.sqrt()];
        let rm = Rounding::Rne;
        let f = &mut rng.below(2).try_into().unwrap();
        let actual = [
            add_d(a, b, rm, f),
            sub_d(a, b, rm, f),
            mul_d(a, b, rm, f),
            div_d(a, b, rm, f),
            fmadd_d(a, b, c, rm, f),
            sqrt_d(a, rm, f),
        ];
        let host = host.map(|r| canonical::<Double>(r.to_bits()));
        assert_eq!(actual, host, "{a:#x} {b:#x} {c:#x}");
        let [a, b] = [0; 2].map(|_| rng.operand::<Single>() as u32);
        let x = f32::from_bits(a);
        let y = f32::from_bits(b);
        let mut ignored_flags = 0;
        let ignored_flags = &mut ignored_flags;
        assert_eq!(
            (eq_s(a, b, ignored_flags), lt_s(a, b, ignored_flags), le_s(a, b, ignored_flags)),
            (x == y, x < y, x <= y)
        );
        let root = canonical::<Single>(x.sqrt().to_bits().into());
        assert_eq!(u64::from(sqrt_s(a, rm, ignored_flags)), root, "{a:#x}");
    }
}

#[test]
fn accrued_flags_are_kept_and_do_not_affect_results() {
    let mut rng = Random(3);
    for _ in 0..ITERATIONS {
        let [a, b, c] = [0; 3].map(|_| rng.operand::<Double>());
        let rm = rng.mode();
        let before = rng.below(32) as u8;
        for (name, operation) in DOUBLES {
            let mut clear = 0;
            let mut accrued = before;
            let bits = operation(a, b, c, rm, &mut clear);
            assert_eq!(operation(a, b, c, rm, &mut accrued), bits, "{name} {a:#x} {b:#x} {c:#x} {rm:?}");
            assert_eq!(accrued, before | clear, "{name} {a:#x} {b:#x} {c:#x} {rm:?}");
        }
    }
}

/// A format wide enough to hold the exact square of any double.
struct SquareS;
impl Semantics for SquareS {
    const BITS: usize = 126;
    const EXP_BITS: usize = 15;
}

#[test]
fn sqrt_rounds_correctly_in_all_modes() {
    let exact =
        |bits: u64| -> IeeeFloat<SquareS> { IeeeFloat::<DoubleS>::from_bits(bits.into()).convert(&mut false).value };
    let mut rng = Random(4);
    for _ in 0..ITERATIONS {
        let a = rng.operand::<Double>() & !Double::SIGN;
        if a == 0 || a >= Double::INFINITY {
            continue;
        }
        let mut flags = 0;
        let down = sqrt_d(a, Rounding::Rtz, &mut flags);
        let next = exact(down + 1);
        let square = (exact(down) * exact(down)).value;
        let next_square = (next * next).value;
        assert!(square <= exact(a) && exact(a) < next_square, "{a:#x}");
        assert_eq!(flags, if square == exact(a) { 0 } else { NX }, "{a:#x}");
        let up = if flags == 0 { down } else { down + 1 };
        assert_eq!(sqrt_d(a, Rounding::Rdn, &mut flags), down);
        assert_eq!(sqrt_d(a, Rounding::Rup, &mut flags), up);
        let nearest = f64::from_bits(a).sqrt().to_bits();
        // A root is never half-way between two doubles, so the two nearest modes agree.
        assert_eq!(sqrt_d(a, Rounding::Rmm, &mut flags), nearest);
    }
}

/// Returns the expected result of a conversion to an integer of `width` bits.
fn reference_integer<S: Semantics>(bits: u64, width: usize, signed: bool, rm: Rounding) -> (u64, u8) {
    let x = IeeeFloat::<S>::from_bits(bits.into());
    let mut exact = false;
    let round = apfloat_rounding(rm);
    let (value, status) = if signed {
        let result = x.to_i128_r(width, round, &mut exact);
        (result.value as u64, result.status)
    } else {
        let result = x.to_u128_r(width, round, &mut exact);
        (result.value as u64, result.status)
    };
    let sign_extend = |v: u64| if width == 32 { v as i32 as u64 } else { v };
    if status.contains(Status::INVALID_OP) {
        let negative = x.is_negative() && !x.is_nan();
        let saturated = match (signed, negative) {
            (true, true) => 1 << (width - 1),
            (true, false) => (1 << (width - 1)) - 1,
            (false, true) => 0,
            (false, false) => u64::MAX,
        };
        return (sign_extend(saturated), NV);
    }
    (sign_extend(value), fflags_from_status(status))
}

#[test]
fn float_to_int_matches_apfloat() {
    let mut rng = Random(5);
    for round in 0..ITERATIONS {
        let rm = rng.mode();
        let mut a = rng.operand::<Double>();
        if round % 2 == 0 {
            // Choose exponents within and just beyond the integer range, where rounding and saturation matter.
            a = a & (Double::SIGN | Double::FRACTION_MASK) | (1020 + rng.below(70)) << 52;
        }
        let s = cvt_s_d(a, rm, &mut 0);
        type ToInteger<T> = fn(T, Rounding, &mut u8) -> u64;
        let doubles: [(ToInteger<u64>, usize, bool); 4] =
            [(cvt_w_d, 32, true), (cvt_wu_d, 32, false), (cvt_l_d, 64, true), (cvt_lu_d, 64, false)];
        for (convert, width, signed) in doubles {
            let mut flags = 0;
            let got = convert(a, rm, &mut flags);
            assert_eq!(
                (got, flags),
                reference_integer::<DoubleS>(a, width, signed, rm),
                "{a:#x} {width} {signed} {rm:?}"
            );
        }
        let singles: [(ToInteger<u32>, usize, bool); 4] =
            [(cvt_w_s, 32, true), (cvt_wu_s, 32, false), (cvt_l_s, 64, true), (cvt_lu_s, 64, false)];
        for (convert, width, signed) in singles {
            let mut flags = 0;
            let got = convert(s, rm, &mut flags);
            let want = reference_integer::<SingleS>(s.into(), width, signed, rm);
            assert_eq!((got, flags), want, "{s:#x} {width} {signed} {rm:?}");
        }
    }
}

#[test]
fn int_to_float_and_format_conversions_match_apfloat() {
    let mut rng = Random(6);
    for _ in 0..ITERATIONS {
        let rm = rng.mode();
        let x = rng.next() >> rng.below(64) << rng.below(8);
        let from = |value: i128| {
            let single = IeeeFloat::<SingleS>::from_i128_r(value, apfloat_rounding(rm));
            let double = IeeeFloat::<DoubleS>::from_i128_r(value, apfloat_rounding(rm));
            let single = (single.value.to_bits() as u64, fflags_from_status(single.status));
            (single, (double.value.to_bits() as u64, fflags_from_status(double.status)))
        };
        type FromInteger<T> = fn(u64, Rounding, &mut u8) -> T;
        let pairs: [(FromInteger<u32>, FromInteger<u64>, i128); 4] = [
            (cvt_s_w, cvt_d_w, (x as i32).into()),
            (cvt_s_wu, cvt_d_wu, (x as u32).into()),
            (cvt_s_l, cvt_d_l, (x as i64).into()),
            (cvt_s_lu, cvt_d_lu, x.into()),
        ];
        for (to_single, to_double, value) in pairs {
            let mut s = 0;
            let mut d = 0;
            let single = (to_single(x, rm, &mut s).into(), s);
            assert_eq!((single, (to_double(x, rm, &mut d), d)), from(value), "{value} {rm:?}");
        }
        let a = rng.operand::<Double>();
        let wide = IeeeFloat::<DoubleS>::from_bits(a.into());
        let result: StatusAnd<IeeeFloat<SingleS>> = wide.convert_r(apfloat_rounding(rm), &mut false);
        let wide_exponent: StatusAnd<IeeeFloat<WideSingleS>> = wide.convert_r(apfloat_rounding(rm), &mut false);
        let (bits, mut want) = reference_result::<Single, SingleS, WideSingleS>(result, wide_exponent.value);
        if wide.is_nan() {
            want = if wide.is_signaling() { NV } else { 0 };
        }
        let mut flags = 0;
        assert_eq!((cvt_s_d(a, rm, &mut flags).into(), flags), (bits, want), "{a:#x} {rm:?}");
        let s = bits as u32;
        let back = f64::from(f32::from_bits(s));
        assert_eq!(cvt_d_s(s, rm, &mut flags), canonical::<Double>(back.to_bits()));
    }
}

const SNAN: u64 = 0x7ff0_0000_0000_0001;
const QNAN: u64 = 0xfff8_0000_0000_0123;
const INF: u64 = 0x7ff0_0000_0000_0000;
const SIGN_BIT: u64 = 1 << 63;
const MIN_NORMAL: u64 = 0x0010_0000_0000_0000;
const MAX: u64 = INF - 1;
const ONE: u64 = 0x3ff0_0000_0000_0000;

fn with_flags<T>(operation: impl FnOnce(&mut u8) -> T) -> (T, u8) {
    let mut flags = 0;
    let result = operation(&mut flags);
    (result, flags)
}

#[test]
fn nan_results_are_canonical() {
    let rm = Rounding::Rne;
    assert_eq!(with_flags(|f| add_d(QNAN, ONE, rm, f)), (CANONICAL_NAN_D, 0));
    assert_eq!(with_flags(|f| add_d(ONE, SNAN, rm, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| mul_d(QNAN, SNAN, rm, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| sqrt_d(QNAN, rm, f)), (CANONICAL_NAN_D, 0));
    assert_eq!(with_flags(|f| sqrt_d(SIGN_BIT | ONE, rm, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| sqrt_d(SIGN_BIT, rm, f)), (SIGN_BIT, 0));
    assert_eq!(with_flags(|f| add_d(INF, INF | SIGN_BIT, rm, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| div_d(0, 0, rm, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| div_d(SIGN_BIT | ONE, 0, rm, f)), (INF | SIGN_BIT, DZ));
    assert_eq!(with_flags(|f| div_d(INF, 0, rm, f)), (INF, 0));
    assert_eq!(with_flags(|f| cvt_s_d(SNAN, rm, f)), (CANONICAL_NAN_S, NV));
}

#[test]
fn infinity_times_zero_plus_a_quiet_nan_is_invalid() {
    assert_eq!(with_flags(|f| fmadd_d(INF, 0, QNAN, Rounding::Rne, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| fmadd_d(0, INF, QNAN, Rounding::Rne, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| fmadd_d(INF, ONE, QNAN, Rounding::Rne, f)), (CANONICAL_NAN_D, 0));
    assert_eq!(with_flags(|f| fmadd_d(INF, ONE, INF | SIGN_BIT, Rounding::Rne, f)), (CANONICAL_NAN_D, NV));
}

#[test]
fn minimum_and_maximum_prefer_numbers_and_order_the_zeros() {
    assert_eq!(with_flags(|f| min_d(SNAN, ONE, f)), (ONE, NV));
    assert_eq!(with_flags(|f| max_d(ONE, QNAN, f)), (ONE, 0));
    assert_eq!(with_flags(|f| max_d(SNAN, QNAN, f)), (CANONICAL_NAN_D, NV));
    assert_eq!(with_flags(|f| min_d(QNAN, QNAN, f)), (CANONICAL_NAN_D, 0));
    assert_eq!((min_d(0, SIGN_BIT, &mut 0), min_d(SIGN_BIT, 0, &mut 0)), (SIGN_BIT, SIGN_BIT));
    assert_eq!((max_d(0, SIGN_BIT, &mut 0), max_d(SIGN_BIT, 0, &mut 0)), (0, 0));
    assert_eq!((min_s(0x8000_0000, 0, &mut 0), max_s(0xff80_0000, 1, &mut 0)), (0x8000_0000, 1));
}

#[test]
fn comparisons_are_quiet_for_equality_and_signalling_for_order() {
    assert_eq!(with_flags(|f| eq_d(QNAN, ONE, f)), (false, 0));
    assert_eq!(with_flags(|f| eq_d(SNAN, ONE, f)), (false, NV));
    assert_eq!(with_flags(|f| lt_d(QNAN, ONE, f)), (false, NV));
    assert_eq!(with_flags(|f| le_d(ONE, QNAN, f)), (false, NV));
    assert_eq!(
        with_flags(|f| (eq_d(0, SIGN_BIT, f), lt_d(SIGN_BIT, 0, f), le_d(0, SIGN_BIT, f))),
        ((true, false, true), 0)
    );
}

#[test]
fn fclass_sets_one_bit_per_class() {
    let patterns = [
        INF | SIGN_BIT,
        ONE | SIGN_BIT,
        1 | SIGN_BIT,
        SIGN_BIT,
        0,
        MIN_NORMAL - 1,
        MIN_NORMAL,
        INF,
        SNAN,
        CANONICAL_NAN_D,
    ];
    for (bit, pattern) in patterns.into_iter().enumerate() {
        assert_eq!(class_d(pattern), 1 << bit, "{pattern:#x}");
    }
    let patterns: Vec<u64> = [0xff80_0000, 0x80ff_ffff, 0x807f_ffff, 0x8000_0000, 0, 1, 0x7f7f_ffff]
        .into_iter()
        .chain([0x7f80_0000, 0x7fa0_0000, 0x7fc0_0000])
        .map(class_s)
        .collect();
    assert_eq!(patterns, (0..10).map(|bit| 1 << bit).collect::<Vec<_>>());
}

#[test]
fn tininess_is_detected_after_rounding() {
    // Multiply the smallest normal number by the largest double below one. With an unbounded exponent, the product is
    // exact and below the smallest normal number, so it is tiny. The encoded result still rounds up to the smallest
    // normal number.
    assert_eq!(with_flags(|f| mul_d(MIN_NORMAL, ONE - 1, Rounding::Rne, f)), (MIN_NORMAL, UF | NX));
    // (1 + 2^-52) * (1 - 2^-52) = 1 - 2^-104. At full precision this rounds up to the smallest normal number, so it is
    // not tiny.
    assert_eq!(with_flags(|f| mul_d(MIN_NORMAL + 1, ONE - 2, Rounding::Rne, f)), (MIN_NORMAL, NX));
    assert_eq!(with_flags(|f| mul_d(MIN_NORMAL + 1, ONE - 2, Rounding::Rtz, f)), (MIN_NORMAL - 1, UF | NX));
    // An exact subnormal result is not an underflow.
    assert_eq!(with_flags(|f| div_d(MIN_NORMAL, 0x4000_0000_0000_0000, Rounding::Rne, f)), (MIN_NORMAL / 2, 0));
}

#[test]
fn overflow_follows_rounding_mode() {
    let sums = MODES.map(|rm| with_flags(|f| add_d(MAX, MAX, rm, f)));
    assert_eq!(sums, [INF, MAX, MAX, INF, INF].map(|bits| (bits, OF | NX)));
    let sums = MODES.map(|rm| with_flags(|f| add_d(MAX | SIGN_BIT, MAX | SIGN_BIT, rm, f).wrapping_sub(SIGN_BIT)));
    assert_eq!(sums, [INF, MAX, INF, MAX, INF].map(|bits| (bits, OF | NX)));
}

#[test]
fn exact_zero_sums_are_negative_only_when_rounding_down() {
    for rm in MODES {
        let zero = if rm == Rounding::Rdn { SIGN_BIT } else { 0 };
        assert_eq!(with_flags(|f| sub_d(ONE, ONE, rm, f)), (zero, 0));
        assert_eq!(with_flags(|f| add_d(0, SIGN_BIT, rm, f)), (zero, 0));
        assert_eq!(with_flags(|f| fmsub_d(ONE, ONE, ONE, rm, f)), (zero, 0));
        assert_eq!(with_flags(|f| add_d(SIGN_BIT, SIGN_BIT, rm, f)), (SIGN_BIT, 0));
    }
}

#[test]
fn out_of_range_conversions_saturate_and_raise_only_nv() {
    let rm = Rounding::Rtz;
    assert_eq!(with_flags(|f| cvt_w_d(CANONICAL_NAN_D, rm, f)), (0x7fff_ffff, NV));
    assert_eq!(with_flags(|f| cvt_wu_d(CANONICAL_NAN_D, rm, f)), (u64::MAX, NV));
    assert_eq!(with_flags(|f| cvt_wu_d(SIGN_BIT | ONE, rm, f)), (0, NV));
    assert_eq!(with_flags(|f| cvt_lu_d(SIGN_BIT | (ONE - 1), rm, f)), (0, NX));
    assert_eq!(with_flags(|f| cvt_w_s(0xff80_0000, rm, f)), (0xffff_ffff_8000_0000, NV));
    assert_eq!(with_flags(|f| cvt_l_s(0xdf00_0000, rm, f)), (1 << 63, 0));
    assert_eq!(with_flags(|f| cvt_lu_s(0x5f80_0000, rm, f)), (u64::MAX, NV));
}

#[test]
fn unboxed_single_reads_as_canonical_nan() {
    assert_eq!(unbox(boxed(0x3f80_0000)), 0x3f80_0000);
    assert_eq!(unbox(0x3f80_0000), CANONICAL_NAN_S);
    assert_eq!(unbox(0xffff_fffe_3f80_0000), CANONICAL_NAN_S);
}

#[test]
fn reserved_and_dynamic_rounding_modes_are_rejected() {
    assert_eq!((0..8).filter_map(Rounding::from_bits).collect::<Vec<_>>(), MODES);
}

#[test]
fn sign_injection_changes_only_the_sign() {
    assert_eq!(
        (sgnj_d(SNAN, SIGN_BIT), sgnjn_d(SNAN, SIGN_BIT), sgnjx_d(QNAN, SIGN_BIT)),
        (SNAN | SIGN_BIT, SNAN, QNAN ^ SIGN_BIT)
    );
    assert_eq!(
        (sgnj_s(1, 0x8000_0000), sgnjn_s(1, 0), sgnjx_s(0x8000_0001, 0x8000_0000)),
        (0x8000_0001, 0x8000_0001, 1)
    );
}
