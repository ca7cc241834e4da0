//! Turns Avro's binary encoding into JSON text.

use uuid::Uuid;

use super::types::{Id, Shape, Types};
use crate::codec::{
    error::Mismatch,
    event::TypeNames,
    number::{write_decimal, write_float, write_integer},
    text::{write_base64, write_boolean, write_comma, write_key, write_string, write_uuid},
    time,
    wire::{Budget, Reader, utf8},
};

pub fn decode(
    types: &Types,
    body: &[u8],
    out: &mut Vec<u8>,
    names: &mut TypeNames,
) -> Result<(), Mismatch> {
    if types.is_bytes() {
        write_base64(out, body);
        return Ok(());
    }
    let mut decoder = Decoder {
        types,
        event: None,
        reader: Reader::new(body),
        budget: Budget::new(out),
        out,
    };
    decoder.value(types.root())?;
    let records = [Some(types.root()), decoder.event].into_iter().flatten();
    let records = records.map(|id| types.node(id)).filter(|it| it.is_record());
    let mut found = records.map(|record| record.name.clone());
    (names.message, names.branch) = (found.next(), found.next());
    decoder.reader.finish()
}

struct Decoder<'a> {
    types: &'a Types,
    /// The branch that was taken first in the union that holds the event.
    event: Option<Id>,
    reader: Reader<'a>,
    budget: Budget,
    out: &'a mut Vec<u8>,
}

impl<'a> Decoder<'a> {
    fn value(&mut self, id: Id) -> Result<(), Mismatch> {
        let mut shape = &self.types.node(id).shape;
        if let Shape::Union(branches) = shape {
            let branch = *self.one_of(branches)?;
            if self.types.event_union() == Some(id) {
                self.event.get_or_insert(branch);
            }
            shape = &self.types.node(branch).shape;
        }
        self.budget.count_value(self.out)?;
        match shape {
            Shape::Record(fields, _) => {
                self.budget.open(self.out, b'{')?;
                for field in fields {
                    write_key(self.out, &field.name);
                    self.value(field.id).map_err(|e| e.in_field(&field.name))?;
                }
                self.budget.close(self.out, b'}');
                Ok(())
            }
            Shape::Array(items) => self.blocks(*b"[]", |this, index| {
                write_comma(this.out);
                this.value(*items).map_err(|e| e.in_item(index))
            }),
            Shape::Map(values) => self.blocks(*b"{}", |this, _| {
                let key = utf8(this.reader.sized()?)?;
                write_key(this.out, key);
                this.value(*values).map_err(|e| e.in_key(key))
            }),
            _ => self.scalar(shape),
        }
    }

    /// Reads the items of an array or a map. Each counts as a value, which ends a false count.
    fn blocks(
        &mut self,
        [open, close]: [u8; 2],
        mut item: impl FnMut(&mut Self, usize) -> Result<(), Mismatch>,
    ) -> Result<(), Mismatch> {
        self.budget.open(self.out, open)?;
        let mut index = 0;
        loop {
            let count = self.reader.long()?;
            if count == 0 {
                self.budget.close(self.out, close);
                return Ok(());
            }
            if count < 0 {
                // The block's size in bytes.
                self.reader.long()?;
            }
            for _ in 0..count.unsigned_abs() {
                item(self, index)?;
                index += 1;
            }
        }
    }

    fn scalar(&mut self, shape: &Shape) -> Result<(), Mismatch> {
        match *shape {
            Shape::Boolean => match self.reader.fixed(1)? {
                byte @ (0 | 1) => write_boolean(self.out, byte == 1),
                _ => return Err(Mismatch::damaged("a boolean is neither 0 nor 1")),
            },
            Shape::Int => {
                let int = i32::try_from(self.reader.long()?);
                let int = int.map_err(|_| Mismatch::damaged("an int has more than 32 bits"))?;
                write_integer(self.out, int);
            }
            Shape::Long => write_integer(self.out, self.reader.long()?),
            Shape::Float => write_float(self.out, f32::from_bits(self.reader.fixed(4)? as u32)),
            Shape::Double => write_float(self.out, f64::from_bits(self.reader.fixed(8)?)),
            Shape::String | Shape::Uuid(None) => {
                write_string(self.out, utf8(self.reader.sized()?)?)
            }
            Shape::Uuid(Some(_)) => {
                let uuid = Uuid::from_slice(self.reader.take(16)?).expect("16 bytes");
                write_uuid(self.out, uuid);
            }
            Shape::Bytes(size) => {
                let bytes = self.bytes(size)?;
                write_base64(self.out, bytes);
            }
            Shape::Decimal { size, scale, .. } => {
                let unscaled = self.bytes(size)?;
                self.decimal(unscaled, scale as i64)?;
            }
            Shape::BigDecimal => {
                let mut inner = Reader::new(self.reader.sized()?);
                self.decimal(inner.sized()?, inner.long()?)?;
                inner.finish()?;
            }
            Shape::Date => self.time(time::write_date)?,
            Shape::Time(unit) => self.time(|out, n| time::write_time_of_day(out, n, unit))?,
            Shape::Timestamp(unit, zone) => self.time(|out, units| {
                let second = unit.per_second();
                let parts = (units.div_euclid(second), units.rem_euclid(second));
                time::write_timestamp(out, parts, unit, zone)
            })?,
            Shape::Enum(ref symbols, _) => {
                let symbol = self.one_of(symbols)?;
                write_string(self.out, symbol);
            }
            Shape::Null => self.out.extend_from_slice(b"null"),
            Shape::Array(_) | Shape::Map(_) | Shape::Union(_) | Shape::Record(..) => {
                unreachable!("{shape:?} is no scalar")
            }
        }
        Ok(())
    }

    fn one_of<'t, T>(&mut self, choices: &'t [T]) -> Result<&'t T, Mismatch> {
        let index = usize::try_from(self.reader.long()?).ok();
        let choice = index.and_then(|index| choices.get(index));
        choice.ok_or_else(|| Mismatch::damaged("a union or an enum has no such index"))
    }

    fn bytes(&mut self, size: Option<usize>) -> Result<&'a [u8], Mismatch> {
        match size {
            Some(size) => self.reader.take(size as u64),
            None => self.reader.sized(),
        }
    }

    fn decimal(&mut self, unscaled: &[u8], scale: i64) -> Result<(), Mismatch> {
        let written = write_decimal(self.out, unscaled, scale);
        written.ok_or_else(|| Mismatch::damaged("a decimal has too many digits"))
    }

    /// Writes a date or a time as text, or as its number if it has no text.
    fn time(&mut self, write: impl Fn(&mut Vec<u8>, i64) -> Option<()>) -> Result<(), Mismatch> {
        let number = self.reader.long()?;
        if write(self.out, number).is_none() {
            write_integer(self.out, number);
        }
        Ok(())
    }
}
