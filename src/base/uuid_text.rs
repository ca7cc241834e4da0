//! The spellings of a uuid.
//!
//! What these functions accept decides the keys of records, their bytes in Avro, and the names in a
//! consumer's inbox. So it must not change with the library, which also accepts other forms.

use uuid::Uuid;

/// Parses the form that PostgreSQL prints, in either case: groups of 8, 4, 4, 4 and 12 digits.
pub fn parse_hyphenated(text: &str) -> Option<Uuid> {
    Uuid::try_parse(text).ok().filter(|_| text.len() == 36)
}

/// Parses 32 hex digits, with any of the `ignored` bytes around and between them.
pub fn parse_digits(text: &str, ignored: &[u8]) -> Option<Uuid> {
    let mut kept = text.bytes().filter(|byte| !ignored.contains(byte));
    let mut digits = [0; 32];
    for digit in &mut digits {
        *digit = kept.next()?;
    }
    if kept.next().is_some() {
        return None;
    }
    Uuid::try_parse_ascii(&digits).ok()
}

/// Returns the first 48 bits. In version 7 and in a ULID they are the milliseconds since 1970.
pub fn leading_millisecond(uuid: Uuid) -> i64 {
    (uuid.as_u128() >> 80) as i64
}

/// Returns the time of a hyphenated uuid of version 7, in milliseconds since 1970.
pub fn millisecond_of_version_7(text: &str) -> Option<i64> {
    let uuid = parse_hyphenated(text)?;
    (uuid.get_version_num() == 7).then(|| leading_millisecond(uuid))
}

#[cfg(test)]
pub(crate) mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    /// Returns uuids in each common spelling, with up to three random edits each. The seed is fixed.
    pub(crate) fn spellings() -> impl Iterator<Item = String> {
        let forms = [
            "H",
            "S",
            "{H}",
            "{S}",
            "\"H\"",
            "urn:uuid:H",
            "urn:uuid:S",
            "URN:UUID:H",
        ];
        let edits = ['-', '{', '}', '"', '+', ' ', '0', 'a', 'F', 'g', 'É'];
        let mut random = StdRng::seed_from_u64(1);
        (0..20_000).map(move |_| {
            let uuid = Uuid::from_u128(random.random());
            let form = forms[random.random_range(0..forms.len())];
            let text = form.replace('H', &uuid.to_string());
            let text = text.replace('S', &format!("{:X}", uuid.simple()));
            let mut text = Vec::from_iter(text.chars());
            for _ in 0..random.random_range(0..4) {
                let at = random.random_range(0..text.len());
                let edit = edits[random.random_range(0..edits.len())];
                match random.random_range(0..3) {
                    0 => text.insert(at, edit),
                    1 => text[at] = edit,
                    _ => _ = text.remove(at),
                }
            }
            String::from_iter(text)
        })
    }

    #[test]
    fn only_five_groups_of_hex_digits_are_hyphenated() {
        for text in spellings() {
            let digits = text.replace('-', "");
            let is_uuid = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
                && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
            let expected = is_uuid.then(|| u128::from_str_radix(&digits, 16).unwrap());
            let parsed = parse_hyphenated(&text).map(|uuid| uuid.as_u128());
            assert_eq!(parsed, expected, "{text}");
        }
    }

    #[test]
    fn only_version_7_has_a_time() {
        let text = "017F22E2-79B0-7CC3-98C4-DC0C0C07398F";
        assert_eq!(millisecond_of_version_7(text), Some(1_645_557_742_000));
        assert_eq!(millisecond_of_version_7(&text.replace("-7C", "-4C")), None);
    }
}
