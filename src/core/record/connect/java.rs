//! Strings and numbers as Java and its JSON library Jackson write them. One other byte in a key is another partition.

use std::{fmt::LowerExp, io::Write as _};

/// A JSON string.
pub fn string(to: &mut Vec<u8>, text: &str) {
    to.push(b'"');
    escape(to, text);
    to.push(b'"');
}

/// A JSON string without its quotes.
pub fn escape(to: &mut Vec<u8>, mut text: &str) {
    // Characters beyond U+FFFF begin with F0 or more.
    let is_escaped = |byte: u8| matches!(byte, ..b' ' | b'"' | b'\\' | 0xF0..);
    while let Some(at) = text.bytes().position(is_escaped) {
        to.extend(&text.as_bytes()[..at]);
        let mut rest = text[at..].chars();
        for unit in rest.next().unwrap_or_default().encode_utf16(&mut [0; 2]) {
            code_unit(to, *unit);
        }
        text = rest.as_str();
    }
    to.extend(text.as_bytes());
}

fn code_unit(to: &mut Vec<u8>, unit: u16) {
    match char::from_u32(unit.into()) {
        Some('"') => to.extend(b"\\\""),
        Some('\\') => to.extend(b"\\\\"),
        Some('\n') => to.extend(b"\\n"),
        Some('\r') => to.extend(b"\\r"),
        Some('\t') => to.extend(b"\\t"),
        Some('\u{8}') => to.extend(b"\\b"),
        Some('\u{c}') => to.extend(b"\\f"),
        // Writing to a Vec does not fail.
        Some(..' ') | None => drop(write!(to, "\\u{unit:04X}")),
        Some(c) => to.extend(c.encode_utf8(&mut [0; 4]).as_bytes()),
    }
}

/// The content of somebody else's JSON string, with Jackson's escapes. `None`: it is not one.
pub fn escape_again(to: &mut Vec<u8>, mut json: &str) -> Option<()> {
    while let Some((plain, escaped)) = json.split_once('\\') {
        escape(to, plain);
        let (letter, rest) = escaped.split_at_checked(1)?;
        json = rest;
        match letter {
            "u" => {
                let (digits, rest) = rest.split_at_checked(4)?;
                code_unit(to, u16::from_str_radix(digits, 16).ok()?);
                json = rest;
            }
            "/" => to.push(b'/'),
            _ => to.extend([b'\\', letter.as_bytes()[0]]),
        }
    }
    escape(to, json);
    Some(())
}

/// `Double.toString` and `Float.toString` of a finite number: `10.0`, `0.001`, `1.0E-4`, `1.23456789E7`.
pub fn float(to: &mut Vec<u8>, number: impl LowerExp) {
    let mut buffer = [0; 32];
    let mut rest = &mut buffer[..];
    // No double has more than 24 characters.
    let _ = write!(rest, "{number:e}");
    let unused = rest.len();
    let text = std::str::from_utf8(&buffer[..buffer.len() - unused]).unwrap_or_default();
    let (digits, exponent) = text.split_once('e').unwrap_or((text, "0"));
    let (sign, digits) = digits.split_at(usize::from(digits.starts_with('-')));
    let (first, more) = digits.split_once('.').unwrap_or((digits, ""));

    let _ = match exponent.parse::<i32>().unwrap_or(0) {
        exponent @ 0..7 => {
            let width = exponent as usize;
            let (whole, fraction) = more.split_at(width.min(more.len()));
            write!(to, "{sign}{first}{whole:0<width$}.{}", or_zero(fraction))
        }
        exponent @ -3..0 => {
            let width = exponent.unsigned_abs() as usize;
            write!(to, "{sign}0.{first:0>width$}{more}")
        }
        exponent => write!(to, "{sign}{first}.{}E{exponent}", or_zero(more)),
    };
}

fn or_zero(digits: &str) -> &str {
    if digits.is_empty() { "0" } else { digits }
}

/// `BigDecimal.toString` of a plain decimal: with an exponent below 0.000001.
pub fn decimal(to: &mut Vec<u8>, text: &str) {
    let (sign, unsigned) = text.split_at(usize::from(text.starts_with('-')));
    let Some(fraction) = unsigned.strip_prefix("0.000000").filter(|f| !f.is_empty()) else {
        return to.extend(text.as_bytes());
    };
    let first = fraction.find(|c| c != '0').unwrap_or(fraction.len() - 1);
    let (digit, more) = fraction[first..].split_at(1);
    let point = if more.is_empty() { "" } else { "." };
    let _ = write!(to, "{sign}{digit}{point}{more}E-{}", first + 7);
}

/// Enough for the 1000 digits that a numeric can be declared with.
pub const INTEGER_BYTES: usize = 420;

/// `BigInteger.toByteArray`: two's complement, in as few bytes as hold it. `None`: too long, or not digits.
pub fn integer_bytes(
    is_negative: bool,
    digits: impl Iterator<Item = u8>,
    buffer: &mut [u8; INTEGER_BYTES],
) -> Option<&[u8]> {
    // One byte more than the digits need is kept free for the sign.
    let mut start = INTEGER_BYTES - 1;
    buffer.fill(0);
    for digit in digits {
        let mut carry = char::from(digit).to_digit(10)?;
        for byte in buffer[start..].iter_mut().rev() {
            carry += u32::from(*byte) * 10;
            (*byte, carry) = (carry as u8, carry >> 8);
        }
        if buffer[start] != 0 {
            start = start.checked_sub(1)?;
        }
    }
    if is_negative {
        let mut carry = true;
        for byte in buffer[start..].iter_mut().rev() {
            (*byte, carry) = (!*byte).overflowing_add(carry.into());
        }
    }
    let mut bytes = &buffer[start..];
    while let [0, 0..0x80, ..] | [0xFF, 0x80..=0xFF, ..] = bytes {
        bytes = &bytes[1..];
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn written(write: impl FnOnce(&mut Vec<u8>)) -> String {
        let mut to = Vec::new();
        write(&mut to);
        String::from_utf8(to).unwrap()
    }

    #[test]
    fn numbers_have_javas_text() {
        for (number, text) in [
            (0.0, "0.0"),
            (-0.0, "-0.0"),
            (10.0, "10.0"),
            (-10.5, "-10.5"),
            (9_999_999.0, "9999999.0"),
            (1e7, "1.0E7"),
            (12_345_678.9, "1.23456789E7"),
            (0.25, "0.25"),
            (0.001_25, "0.00125"),
            (0.000_1, "1.0E-4"),
            (f64::MIN, "-1.7976931348623157E308"),
        ] {
            assert_eq!(written(|to| float(to, number)), text);
        }
        assert_eq!(written(|to| float(to, 0.1_f32)), "0.1");
        for (plain, text) in [
            ("12.50", "12.50"),
            ("0.000001", "0.000001"),
            ("0.000000", "0.000000"),
            ("-0.000000120", "-1.20E-7"),
            ("0.00000000", "0E-8"),
        ] {
            assert_eq!(written(|to| decimal(to, plain)), text);
        }
    }

    #[test]
    fn strings_have_jacksons_escapes() {
        let text = written(|to| string(to, "a\"\\/\n\u{1f}\u{7f}é😀"));
        assert_eq!(text, "\"a\\\"\\\\/\\n\\u001F\u{7f}é\\uD83D\\uDE00\"");
        let again = written(|to| escape_again(to, r"\u00e9\/\u000a\\u\ud83d\ude00😀").unwrap());
        assert_eq!(again, r"é/\n\\u\uD83D\uDE00\uD83D\uDE00");
    }

    proptest! {
        #[test]
        fn an_integer_has_the_fewest_bytes_that_hold_it(number in any::<i64>(), shift in 0..64_u32) {
            let (number, mut buffer): (i64, _) = (number >> shift, [0; INTEGER_BYTES]);
            let digits = number.unsigned_abs().to_string();
            let bytes = integer_bytes(number < 0, digits.bytes(), &mut buffer).unwrap();
            let length = (64 - number.max(!number).leading_zeros() as usize) / 8 + 1;
            prop_assert_eq!(bytes, &number.to_be_bytes()[8 - length..]);
        }
    }
}
