//! Strings, and the bytes and uuids that JSON carries in strings.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use uuid::Uuid;

pub const EXPECTED_BYTES: &str = "bytes in base64 or as \\x and hex digits";

pub fn write_string(out: &mut Vec<u8>, text: &str) {
    // Writing to a Vec cannot fail.
    let _ = serde_json::to_writer(out, text);
}

/// Appends the comma that is due before an item or a key.
pub fn write_comma(out: &mut Vec<u8>) {
    if !matches!(out.last(), Some(b'[' | b'{')) {
        out.push(b',');
    }
}

/// Appends the key of an open object.
pub fn write_key(out: &mut Vec<u8>, name: &str) {
    write_comma(out);
    write_string(out, name);
    out.push(b':');
}

pub fn write_boolean(out: &mut Vec<u8>, is_true: bool) {
    out.extend_from_slice(if is_true { b"true" } else { b"false" });
}

pub fn write_base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(b'"');
    out.extend_from_slice(STANDARD.encode(bytes).as_bytes());
    out.push(b'"');
}

/// Appends the bytes of base64, or of `\x00ff`, which is how `to_jsonb` writes a `bytea`.
pub fn read_bytes(text: &str, out: &mut Vec<u8>) -> Option<()> {
    if let Some(digits) = text.strip_prefix("\\x") {
        for pair in digits.as_bytes().chunks(2) {
            out.push(hex(pair[0], *pair.get(1)?)?);
        }
        return Some(());
    }
    // PostgreSQL's `encode` breaks lines.
    let mut lines = text.lines();
    lines.try_for_each(|line| STANDARD.decode_vec(line, out).ok())
}

fn hex(high: u8, low: u8) -> Option<u8> {
    Some((char::from(high).to_digit(16)? << 4 | char::from(low).to_digit(16)?) as u8)
}

pub fn write_uuid(out: &mut Vec<u8>, uuid: Uuid) {
    let mut text = Uuid::encode_buffer();
    out.push(b'"');
    out.extend_from_slice(uuid.hyphenated().encode_lower(&mut text).as_bytes());
    out.push(b'"');
}
