//! A read-only CMOS clock in UTC, without alarms. Source: the Motorola MC146818A data sheet.

use time::{Duration, OffsetDateTime};

pub(crate) const CENTURY: u8 = 0x32;

/// Returns a register at a time in nanoseconds since 1970.
pub(crate) fn read(register: u8, unix_ns: u64) -> u8 {
    let now = OffsetDateTime::UNIX_EPOCH + Duration::seconds((unix_ns / 1_000_000_000) as i64);
    let bcd = |value: u8| value / 10 * 16 + value % 10;
    match register {
        0 => bcd(now.second()),
        2 => bcd(now.minute()),
        4 => bcd(now.hour()),
        6 => now.weekday().number_from_sunday(),
        7 => bcd(now.day()),
        8 => bcd(now.month().into()),
        9 => bcd((now.year() % 100) as u8),
        // No update is in progress, the format is BCD with 24 hours, and the battery is good.
        0xa => 0x26,
        0xb => 0x02,
        0xd => 0x80,
        CENTURY => bcd((now.year() / 100) as u8),
        _ => 0,
    }
}
