//! Dates and times between text and counts since 1970. Not by jiff: its timestamps end before
//! `9999-12-31T23:59:59Z`, which applications use for "never", and it reads a leap second as 59.

use std::io::Write as _;

const SECONDS_PER_DAY: i64 = 86_400;

/// The days from 0001-01-01 to 9999-12-31, counted from 1970.
const DAYS: std::ops::RangeInclusive<i64> = -719_162..=2_932_896;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Millis,
    Micros,
    Nanos,
}

impl Unit {
    /// Returns the digits that it has after a second's point.
    pub fn digits(self) -> usize {
        match self {
            Unit::Millis => 3,
            Unit::Micros => 6,
            Unit::Nanos => 9,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            Unit::Millis => "milliseconds",
            Unit::Micros => "microseconds",
            Unit::Nanos => "nanoseconds",
        }
    }

    pub fn per_second(self) -> i64 {
        10_i64.pow(self.digits() as u32)
    }

    pub fn per_day(self) -> i64 {
        self.per_second() * SECONDS_PER_DAY
    }
}

/// Whether a timestamp is an instant or the reading of some clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Zone {
    Utc,
    Local,
}

/// Reads `2026-01-31` as days.
pub fn date(text: &str) -> Option<i64> {
    let mut rest = Rest(text.as_bytes());
    rest.date().filter(|_| rest.0.is_empty())
}

/// Reads `12:30:00.25` as units since midnight.
pub fn time_of_day(text: &str, unit: Unit) -> Option<i64> {
    let mut rest = Rest(text.as_bytes());
    let (seconds, fraction) = rest.time(unit).filter(|_| rest.0.is_empty())?;
    Some(seconds * unit.per_second() + fraction)
}

/// Reads a timestamp as seconds and units. It has an offset exactly if `zone` is UTC.
pub fn timestamp(text: &str, unit: Unit, zone: Zone) -> Option<(i64, i64)> {
    let mut rest = Rest(text.as_bytes());
    let days = rest.date()?;
    rest.one_of(b"Tt ")?;
    let (seconds, fraction) = rest.time(unit)?;
    let offset = match zone {
        Zone::Utc => rest.offset()?,
        Zone::Local => 0,
    };
    let seconds = days * SECONDS_PER_DAY + seconds - offset;
    rest.0.is_empty().then_some((seconds, fraction))
}

/// Whether a timestamp lies in the years 1 to 9999, which have a text.
pub fn has_text(seconds: i64) -> bool {
    DAYS.contains(&seconds.div_euclid(SECONDS_PER_DAY))
}

/// The text that is not read yet.
struct Rest<'a>(&'a [u8]);

impl Rest<'_> {
    fn one_of(&mut self, bytes: &[u8]) -> Option<u8> {
        let (first, rest) = self.0.split_first()?;
        bytes.iter().find(|byte| *byte == first)?;
        self.0 = rest;
        Some(*first)
    }

    /// Reads a number of exactly `digits` digits that is at most `max`.
    fn number(&mut self, digits: usize, max: i64) -> Option<i64> {
        let (text, rest) = self.0.split_at_checked(digits)?;
        let number = text.iter().try_fold(0, |n, byte| {
            byte.is_ascii_digit()
                .then(|| n * 10 + i64::from(byte - b'0'))
        });
        let number = number.filter(|number| *number <= max)?;
        self.0 = rest;
        Some(number)
    }

    fn date(&mut self) -> Option<i64> {
        let year = self.number(4, 9999)?;
        self.one_of(b"-")?;
        let month = self.number(2, 12)?;
        self.one_of(b"-")?;
        let day = self.number(2, 31)?;
        let days = days_from_civil(year, month, day);
        // A day that the month lacks comes back as one of another month.
        (DAYS.contains(&days) && civil_from_days(days) == (year, month, day)).then_some(days)
    }

    fn time(&mut self, unit: Unit) -> Option<(i64, i64)> {
        let hour = self.number(2, 23)?;
        self.one_of(b":")?;
        let mut seconds = hour * 3600 + self.number(2, 59)? * 60;
        let mut fraction = 0;
        // Java leaves out seconds that are zero.
        if self.one_of(b":").is_some() {
            seconds += self.number(2, 59)?;
            if self.one_of(b".").is_some() {
                fraction = self.number(1, 9)?;
                for _ in 1..unit.digits() {
                    fraction = fraction * 10 + self.number(1, 9).unwrap_or(0);
                }
                // Any other digit beyond the unit stays unread, so the caller refuses the text.
                while self.one_of(b"0").is_some() {}
            }
        }
        Some((seconds, fraction))
    }

    /// Reads `Z`, `+01`, `+0100`, `+01:00` or `+00:53:28` as seconds.
    fn offset(&mut self) -> Option<i64> {
        let sign = match self.one_of(b"Zz+-")? {
            b'+' => 1,
            b'-' => -1,
            _ => return Some(0),
        };
        let mut seconds = self.number(2, 23)? * 3600;
        for factor in [60, 1] {
            if !self.0.is_empty() {
                self.one_of(b":");
                seconds += self.number(2, 59)? * factor;
            }
        }
        Some(sign * seconds)
    }
}

/// <https://howardhinnant.github.io/date_algorithms.html#days_from_civil>
fn days_from_civil(year: i64, month: i64, day: i64) -> i64 {
    let year = year - i64::from(month <= 2);
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    year * 365 + year / 4 - year / 100 + year / 400 + day_of_year - 719_468
}

/// <https://howardhinnant.github.io/date_algorithms.html#civil_from_days>, for [`DAYS`].
fn civil_from_days(days: i64) -> (i64, i64, i64) {
    let days = days + 719_468;
    let (era, day) = (days / 146_097, days % 146_097);
    let year = (day - day / 1460 + day / 36_524 - day / 146_096) / 365;
    let day = day - (365 * year + year / 4 - year / 100);
    let from_march = (5 * day + 2) / 153;
    let month = (from_march + 2) % 12 + 1;
    let day = day - (153 * from_march + 2) / 5 + 1;
    (era * 400 + year + i64::from(month <= 2), month, day)
}

// Each of these appends a JSON string, or nothing if the value has no text. Writing to a Vec
// cannot fail.

pub fn write_date(out: &mut Vec<u8>, days: i64) -> Option<()> {
    let (year, month, day) = DAYS.contains(&days).then(|| civil_from_days(days))?;
    write!(out, "\"{year:04}-{month:02}-{day:02}\"").ok()
}

pub fn write_time_of_day(out: &mut Vec<u8>, units: i64, unit: Unit) -> Option<()> {
    (0..unit.per_day()).contains(&units).then_some(())?;
    out.push(b'"');
    write_clock(
        out,
        units / unit.per_second(),
        units % unit.per_second(),
        unit,
    );
    out.push(b'"');
    Some(())
}

pub fn write_timestamp(
    out: &mut Vec<u8>,
    (seconds, fraction): (i64, i64),
    unit: Unit,
    zone: Zone,
) -> Option<()> {
    write_date(out, seconds.div_euclid(SECONDS_PER_DAY))?;
    out.pop();
    out.push(b'T');
    write_clock(out, seconds.rem_euclid(SECONDS_PER_DAY), fraction, unit);
    out.extend_from_slice(if zone == Zone::Utc { b"Z\"" } else { b"\"" });
    Some(())
}

fn write_clock(out: &mut Vec<u8>, seconds: i64, fraction: i64, unit: Unit) {
    let (hour, minute, second) = (seconds / 3600, seconds / 60 % 60, seconds % 60);
    let _ = write!(out, "{hour:02}:{minute:02}:{second:02}");
    write_fraction(out, fraction, unit);
}

/// Appends a point and 3, 6 or 9 digits, or nothing for zero.
pub fn write_fraction(out: &mut Vec<u8>, mut fraction: i64, unit: Unit) {
    let mut digits = unit.digits();
    while fraction != 0 && fraction % 1000 == 0 {
        (fraction, digits) = (fraction / 1000, digits - 3);
    }
    if fraction != 0 {
        let _ = write!(out, ".{fraction:0digits$}");
    }
}
