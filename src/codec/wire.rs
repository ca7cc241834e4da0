//! What the binary encodings of Avro and Protobuf share: varints, and bounds on a decoder.

use super::{
    error::Mismatch,
    limits::{MAX_DEPTH, MAX_PAYLOAD_BYTES, MAX_VALUES},
};

pub fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)) as u64
}

pub fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

#[inline]
pub fn write_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline]
pub fn write_long(out: &mut Vec<u8>, number: i64) {
    write_varint(out, zigzag(number));
}

/// Appends Avro's `bytes`.
#[inline]
pub fn write_sized(out: &mut Vec<u8>, bytes: &[u8]) {
    write_long(out, bytes.len() as i64);
    out.extend_from_slice(bytes);
}

/// Inserts a varint at `start`: a length is known only after its content.
pub fn insert_varint(out: &mut Vec<u8>, start: usize, number: u64) {
    let end = out.len();
    write_varint(out, number);
    let length = out.len() - end;
    out[start..].rotate_right(length);
}

/// The bytes of a record that are not read yet.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Reader(bytes)
    }

    pub fn rest(&self) -> &'a [u8] {
        self.0
    }

    pub fn take(&mut self, count: u64) -> Result<&'a [u8], Mismatch> {
        let count = usize::try_from(count).unwrap_or(usize::MAX);
        let taken = self.0.split_off(..count);
        taken.ok_or_else(|| Mismatch::damaged("it ends too early"))
    }

    /// Reads a little-endian number of `count` bytes, at most 8.
    pub fn fixed(&mut self, count: u64) -> Result<u64, Mismatch> {
        let bytes = self.take(count)?.iter().rev();
        Ok(bytes.fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    pub fn varint(&mut self) -> Result<u64, Mismatch> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.fixed(1)?;
            number |= (byte & 0x7f) << shift;
            if byte < 0x80 && (shift < 63 || byte <= 1) {
                return Ok(number);
            }
        }
        Err(Mismatch::damaged("a number has more than 64 bits"))
    }

    pub fn long(&mut self) -> Result<i64, Mismatch> {
        self.varint().map(unzigzag)
    }

    /// Reads Avro's `bytes`.
    pub fn sized(&mut self) -> Result<&'a [u8], Mismatch> {
        let length = u64::try_from(self.long()?);
        self.take(length.map_err(|_| Mismatch::damaged("a length is negative"))?)
    }

    pub fn finish(self) -> Result<(), Mismatch> {
        if self.0.is_empty() {
            return Ok(());
        }
        Err(Mismatch::damaged("bytes are left over"))
    }
}

pub fn utf8(bytes: &[u8]) -> Result<&str, Mismatch> {
    str::from_utf8(bytes).map_err(|_| Mismatch::damaged("a string is not UTF-8"))
}

/// Holds a decoder to the limits. A few bytes can stand for any amount of JSON: an array of
/// nulls takes no room, and each record repeats the names of its fields.
pub struct Budget {
    values: usize,
    depth: usize,
    /// The length that the output may reach.
    end: usize,
}

impl Budget {
    pub fn new(out: &[u8]) -> Self {
        Budget {
            values: 0,
            depth: 0,
            end: out.len() + MAX_PAYLOAD_BYTES,
        }
    }

    pub fn count_value(&mut self, out: &[u8]) -> Result<(), Mismatch> {
        self.values += 1;
        if self.values > MAX_VALUES {
            return Err(Mismatch::too_many_values());
        }
        if out.len() > self.end {
            return Err(Mismatch::too_large());
        }
        Ok(())
    }

    /// Opens an object or an array.
    pub fn open(&mut self, out: &mut Vec<u8>, bracket: u8) -> Result<(), Mismatch> {
        self.depth += 1;
        if self.depth > MAX_DEPTH {
            return Err(Mismatch::too_deep());
        }
        out.push(bracket);
        Ok(())
    }

    pub fn close(&mut self, out: &mut Vec<u8>, bracket: u8) {
        self.depth -= 1;
        out.push(bracket);
    }
}
