//! Numbers from their decimal text, so that no digit is lost in a float on the way.

use std::{fmt, io::Write as _, str::FromStr};

use super::limits::MAX_PRECISION;

/// Decimals are converted this many digits at a time: a byte times 10^16 fits into 64 bits.
const CHUNK_DIGITS: usize = 16;
const CHUNK: u64 = 10_u64.pow(CHUNK_DIGITS as u32);

/// A number in JSON's syntax. Its value is the digits of `whole` and `fraction`, read as one
/// integer without zeros at either end, times 10 to the `power`.
pub struct Number<'a> {
    is_negative: bool,
    whole: &'a [u8],
    fraction: &'a [u8],
    power: i64,
    /// The digits after the point as written: 2 for `1.50`.
    scale: i64,
}

impl<'a> Number<'a> {
    /// Measures the number that `bytes` begins with.
    #[inline]
    pub fn length(bytes: &[u8]) -> Option<usize> {
        let digits = |start: usize| {
            let count = bytes[start..].iter().take_while(|b| b.is_ascii_digit());
            Some(start + count.count()).filter(|end| *end > start)
        };
        let mut at = usize::from(bytes.first() == Some(&b'-'));
        at = if bytes.get(at) == Some(&b'0') {
            at + 1
        } else {
            digits(at)?
        };
        if bytes.get(at) == Some(&b'.') {
            at = digits(at + 1)?;
        }
        if matches!(bytes.get(at), Some(b'e' | b'E')) {
            at = digits(at + 1 + usize::from(matches!(bytes.get(at + 1), Some(b'+' | b'-'))))?;
        }
        Some(at)
    }

    pub fn parse(text: &'a str) -> Option<Self> {
        let bytes = text.as_bytes();
        if Number::length(bytes)? != bytes.len() {
            return None;
        }
        let is_negative = bytes[0] == b'-';
        let (digits, exponent) = split(&bytes[usize::from(is_negative)..], |b| b | 0x20 == b'e');
        let (mut whole, mut fraction) = split(digits, |byte| byte == b'.');
        // An exponent beyond 2^40 is as much out of each range as 2^40 is.
        let size = exponent.iter().filter(|byte| byte.is_ascii_digit());
        let size = size.fold(0, |n, digit| {
            (n * 10 + i64::from(digit - b'0')).min(1 << 40)
        });
        let exponent = if exponent.starts_with(b"-") {
            -size
        } else {
            size
        };
        let scale = fraction.len() as i64 - exponent;
        while let [rest @ .., b'0'] = fraction {
            fraction = rest;
        }
        let mut power = exponent - fraction.len() as i64;
        while let ([rest @ .., b'0'], []) = (whole, fraction) {
            (whole, power) = (rest, power + 1);
        }
        if whole == b"0" {
            whole = &[];
            while let [b'0', rest @ ..] = fraction {
                fraction = rest;
            }
        }
        Some(Number {
            is_negative,
            whole,
            fraction,
            power,
            scale,
        })
    }

    /// Counts its significant digits. Zero has none.
    pub fn digits(&self) -> usize {
        self.whole.len() + self.fraction.len()
    }

    /// Returns how many digits it was written with after the point, if a decimal may have as many.
    pub fn written_scale(&self) -> Option<usize> {
        let scale = usize::try_from(self.scale.max(0)).ok()?;
        (scale <= MAX_PRECISION).then_some(scale)
    }

    /// Iterates over the digits of the number times 10^`scale`, if that is a whole number of at
    /// most `precision` digits.
    fn scaled(&self, precision: usize, scale: usize) -> Option<impl Iterator<Item = u8>> {
        let zeros = match self.digits() {
            0 => 0,
            _ => usize::try_from(self.power + scale as i64).ok()?,
        };
        let digits = self.whole.iter().chain(self.fraction).map(|b| b - b'0');
        (self.digits() + zeros <= precision).then(|| digits.chain(std::iter::repeat_n(0, zeros)))
    }

    /// Returns the number times 10^`scale`, if that is a whole number.
    pub fn to_integer(&self, scale: usize) -> Option<i128> {
        let digits = self.scaled(38, scale)?;
        let size = digits.fold(0, |n, digit| n * 10 + i128::from(digit));
        Some(if self.is_negative { -size } else { size })
    }

    /// Appends the number times 10^`scale` in two's complement, big-endian and as short as
    /// possible, like Java's `BigInteger`. Returns its digits; `None` if it would need rounding
    /// or more than `precision` digits.
    pub fn write_unscaled(
        &self,
        precision: usize,
        scale: usize,
        out: &mut Vec<u8>,
    ) -> Option<usize> {
        let start = out.len();
        // The magnitude grows little-endian.
        let mut multiply_add = |factor: u64, mut carry: u64| {
            for byte in &mut out[start..] {
                carry += u64::from(*byte) * factor;
                *byte = carry as u8;
                carry >>= 8;
            }
            while carry > 0 {
                out.push(carry as u8);
                carry >>= 8;
            }
        };
        let (mut factor, mut chunk, mut count) = (1, 0, 0);
        for digit in self.scaled(precision, scale)? {
            (factor, chunk, count) = (factor * 10, chunk * 10 + u64::from(digit), count + 1);
            if factor == CHUNK {
                multiply_add(factor, chunk);
                (factor, chunk) = (1, 0);
            }
        }
        multiply_add(factor, chunk);
        out.push(0);
        out[start..].reverse();
        if self.is_negative {
            negate(&mut out[start..]);
        }
        let padding = out.len() - start - without_padding(&out[start..]).len();
        out.drain(start..start + padding);
        Some(count)
    }
}

/// Splits around the first byte that matches.
fn split(bytes: &[u8], matches: impl Fn(u8) -> bool) -> (&[u8], &[u8]) {
    match bytes.iter().position(|byte| matches(*byte)) {
        Some(at) => (&bytes[..at], &bytes[at + 1..]),
        None => (bytes, &[]),
    }
}

fn negate(big_endian: &mut [u8]) {
    let mut carry = true;
    for byte in big_endian.iter_mut().rev() {
        (*byte, carry) = (!*byte).overflowing_add(carry.into());
    }
}

/// Strips the leading bytes of a two's complement that only repeat its sign.
fn without_padding(mut bytes: &[u8]) -> &[u8] {
    while let [0, ..0x80, ..] | [0xff, 0x80..=0xff, ..] = bytes {
        bytes = &bytes[1..];
    }
    bytes
}

/// Reads a whole number in the range of `T`, in any spelling: `100`, `100.0` or `1e2`.
pub fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let wide = if text.len() <= 18
        && let [b'1'..=b'9', rest @ ..] = text.as_bytes()
        && rest.iter().all(u8::is_ascii_digit)
    {
        let digits = text.bytes().map(|digit| u64::from(digit - b'0'));
        digits.fold(0, |n, digit| n * 10 + digit).into()
    } else {
        Number::parse(text)?.to_integer(0)?
    };
    wide.try_into().ok()
}

pub fn is_not_finite(text: &str) -> bool {
    matches!(text, "NaN" | "Infinity" | "-Infinity")
}

/// Reads the nearest float. It refuses a number out of range, and a 64-bit integer that would
/// come back as another: that is an id or an amount, not a measurement.
pub fn float<T: FromStr + Into<f64> + fmt::Display + Copy>(text: &str) -> Option<T> {
    if is_not_finite(text) {
        return text.parse().ok();
    }
    let number = Number::parse(text)?;
    let nearest: T = text.parse().ok()?;
    let wide: f64 = nearest.into();
    if wide.is_infinite() || (wide == 0.0 && number.digits() > 0) {
        return None;
    }
    // A `float` holds each integer below 2^24.
    if wide.abs() >= f64::from(1 << 24)
        && let Some(whole) = number.to_integer(0)
        && whole.unsigned_abs() <= u64::MAX.into()
        && wide as i128 != whole
        && !prints_as(nearest, whole)
        && !prints_as(wide, whole)
    {
        return None;
    }
    Some(nearest)
}

/// Whether the shortest text of a float is this integer.
fn prints_as(float: impl fmt::Display, whole: i128) -> bool {
    let mut buffer = [0; 24];
    let mut rest = &mut buffer[..];
    let is_written = write!(rest, "{float}").is_ok();
    let length = 24 - rest.len();
    is_written && &buffer[..length] == itoa::Buffer::new().format(whole).as_bytes()
}

pub fn write_integer(out: &mut Vec<u8>, integer: impl itoa::Integer) {
    out.extend_from_slice(itoa::Buffer::new().format(integer).as_bytes());
}

/// Appends the shortest text that reads as the same float, or a string where JSON has no number.
pub fn write_float<T: Into<f64> + fmt::Debug + Copy>(out: &mut Vec<u8>, float: T) {
    // Writing to a Vec cannot fail.
    let _ = match float.into() {
        f64::INFINITY => write!(out, "\"Infinity\""),
        f64::NEG_INFINITY => write!(out, "\"-Infinity\""),
        wide if wide.is_nan() => write!(out, "\"NaN\""),
        _ => write!(out, "{float:?}"),
    };
}

/// Appends a two's complement divided by 10^`scale` as a JSON number, if it is within the limit.
pub fn write_decimal(out: &mut Vec<u8>, unscaled: &[u8], scale: i64) -> Option<()> {
    let unscaled = without_padding(unscaled);
    // A byte holds more than two digits.
    if unscaled.len() > MAX_PRECISION / 2 || scale.unsigned_abs() > MAX_PRECISION as u64 {
        return None;
    }
    let mut magnitude = unscaled.to_vec();
    if let [0x80..=0xff, ..] = unscaled {
        negate(&mut magnitude);
        out.push(b'-');
    }
    // The digits are written from the last to the first.
    let start = out.len();
    out.resize(start + (-scale).max(0) as usize, b'0');
    while magnitude.iter().any(|byte| *byte != 0) {
        let mut rest = 0;
        for byte in &mut magnitude {
            rest = rest << 8 | u64::from(*byte);
            *byte = (rest / CHUNK) as u8;
            rest %= CHUNK;
        }
        for _ in 0..CHUNK_DIGITS {
            out.push(b'0' + (rest % 10) as u8);
            rest /= 10;
        }
    }
    let scale = scale.max(0) as usize;
    let digits = out[start..].iter().rposition(|digit| *digit != b'0');
    out.resize(start + digits.unwrap_or(0).max(scale) + 1, b'0');
    if scale > 0 {
        out.insert(start + scale, b'.');
    }
    out[start..].reverse();
    Some(())
}
