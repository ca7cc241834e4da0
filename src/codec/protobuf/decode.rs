//! Turns Protobuf's binary encoding into JSON text. As the encoding demands, fields may come in
//! any order, the last value of a field counts, and the parts of a message are merged.

use std::collections::BTreeMap;

use prost::encoding::WireType;
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};

use super::{
    scalar::{self, Entry},
    well_known::{self, WellKnown, last},
};
use crate::codec::{
    error::Mismatch,
    limits::MAX_VALUES,
    text::{write_base64, write_comma, write_key, write_string},
    wire::{Budget, Reader, utf8},
};

pub fn decode(
    message: &MessageDescriptor,
    bytes: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), Mismatch> {
    let mut decoder = Decoder {
        budget: Budget::new(out),
        entries: 0,
        out,
    };
    let whole = Entry {
        bytes,
        ..Entry::zero(WireType::LengthDelimited)
    };
    decoder.single(&Kind::Message(message.clone()), &[whole])
}

struct Decoder<'a> {
    budget: Budget,
    /// Entries that were read. They take memory even if they add nothing to the JSON.
    entries: usize,
    out: &'a mut Vec<u8>,
}

impl Decoder<'_> {
    /// Reads the entries of a message from all its parts.
    fn entries<'b>(&mut self, parts: &[Entry<'b>]) -> Result<Vec<Entry<'b>>, Mismatch> {
        let mut entries = Vec::new();
        for part in parts {
            let mut reader = Reader::new(part.expect(WireType::LengthDelimited)?.bytes);
            while !reader.rest().is_empty() {
                self.entries += 1;
                if self.entries > MAX_VALUES {
                    return Err(Mismatch::too_many_values());
                }
                entries.push(Entry::read(&mut reader)?);
            }
        }
        Ok(entries)
    }

    /// Writes one value from all entries of its field, and its zero if there is none.
    fn single(&mut self, kind: &Kind, entries: &[Entry<'_>]) -> Result<(), Mismatch> {
        self.budget.count_value(self.out)?;
        let Kind::Message(message) = kind else {
            let zero = Entry::zero(kind.wire_type());
            return scalar::decode(kind, entries.last().copied().unwrap_or(zero), self.out);
        };
        let entries = by_number(message, self.entries(entries)?);
        match well_known::of(message) {
            Some(WellKnown::Scalar(scalar)) => scalar.decode(&entries, self.out),
            Some(WellKnown::Transparent(field)) => self.field(&field, of_field(&entries, 1)),
            Some(WellKnown::Value) => {
                let set = entries.iter().find_map(|e| message.get_field(e.number));
                let field = set.or_else(|| message.get_field(1));
                let field = field.expect("struct.proto is built in");
                self.field(&field, of_field(&entries, field.number()))
            }
            special => {
                self.budget.open(self.out, b'{')?;
                match special {
                    Some(_) => self.any(message, &entries)?,
                    None => self.fields(message, &entries)?,
                }
                self.budget.close(self.out, b'}');
                Ok(())
            }
        }
    }

    fn fields(
        &mut self,
        message: &MessageDescriptor,
        entries: &[Entry<'_>],
    ) -> Result<(), Mismatch> {
        for field in message.fields() {
            let own = of_field(entries, field.number());
            if own.is_empty() && field.is_required() {
                return Err(Mismatch::damaged("a required field is missing").in_field(field.name()));
            }
            if !own.is_empty() || !field.supports_presence() {
                write_key(self.out, field.name());
                self.field(&field, own)
                    .map_err(|e| e.in_field(field.name()))?;
            }
        }
        Ok(())
    }

    fn field(&mut self, field: &FieldDescriptor, entries: &[Entry<'_>]) -> Result<(), Mismatch> {
        match field.kind() {
            Kind::Message(entry) if field.is_map() => self.map(&entry, entries),
            kind if field.is_list() => self.list(&kind, entries),
            kind => self.single(&kind, entries),
        }
    }

    fn list(&mut self, kind: &Kind, entries: &[Entry<'_>]) -> Result<(), Mismatch> {
        self.budget.open(self.out, b'[')?;
        let mut index = 0;
        let mut item = |entry: Entry<'_>| {
            write_comma(self.out);
            self.single(kind, &[entry]).map_err(|e| e.in_item(index))?;
            index += 1;
            Ok(())
        };
        for entry in entries {
            if entry.wire_type == kind.wire_type() {
                item(*entry)?;
                continue;
            }
            let mut packed = Reader::new(entry.expect(WireType::LengthDelimited)?.bytes);
            while !packed.rest().is_empty() {
                item(Entry::read_untagged(&mut packed, kind.wire_type())?)?;
            }
        }
        self.budget.close(self.out, b']');
        Ok(())
    }

    fn map(&mut self, entry: &MessageDescriptor, pairs: &[Entry<'_>]) -> Result<(), Mismatch> {
        let keys = entry.map_entry_key_field().kind();
        let values = entry.map_entry_value_field().kind();
        let mut members = BTreeMap::new();
        for pair in pairs {
            let mut entries = self.entries(&[*pair])?;
            let key = last(&entries, 1, keys.wire_type())?;
            let mut text = Vec::new();
            match keys {
                Kind::String => text.extend_from_slice(key.bytes),
                _ => scalar::decode(&keys, key, &mut text)?,
            }
            entries.retain(|entry| entry.number == 2);
            entries.shrink_to_fit();
            members.insert(text, entries);
        }
        self.budget.open(self.out, b'{')?;
        for (key, entries) in members {
            let key = utf8(&key)?;
            write_key(self.out, key);
            self.single(&values, &entries).map_err(|e| e.in_key(key))?;
        }
        self.budget.close(self.out, b'}');
        Ok(())
    }

    fn any(&mut self, any: &MessageDescriptor, entries: &[Entry<'_>]) -> Result<(), Mismatch> {
        let url = utf8(last(entries, 1, WireType::LengthDelimited)?.bytes)?;
        let content = last(entries, 2, WireType::LengthDelimited)?;
        if url.is_empty() && content.bytes.is_empty() {
            return Ok(());
        }
        write_key(self.out, "@type");
        write_string(self.out, url);
        match well_known::packed_type(any, url) {
            Some(message) if well_known::of(&message).is_none() => {
                let entries = by_number(&message, self.entries(&[content])?);
                self.fields(&message, &entries)
            }
            Some(message) => {
                write_key(self.out, "value");
                self.single(&Kind::Message(message), &[content])
            }
            None => {
                write_key(self.out, "value");
                write_base64(self.out, content.bytes);
                Ok(())
            }
        }
    }
}

/// Sorts entries by field, without those of a oneof that a later field of it has replaced.
fn by_number<'a>(message: &MessageDescriptor, mut entries: Vec<Entry<'a>>) -> Vec<Entry<'a>> {
    if message.oneofs().len() > 0 {
        // For each oneof its last field, until another one is met on the way back.
        let mut winners = BTreeMap::new();
        entries.reverse();
        entries.retain(|entry| {
            let field = message.get_field(entry.number);
            let Some(oneof) = field.and_then(|f| f.field_descriptor_proto().oneof_index) else {
                return true;
            };
            let winner = winners.entry(oneof).or_insert(Some(entry.number));
            *winner = winner.filter(|number| *number == entry.number);
            winner.is_some()
        });
        entries.reverse();
    }
    entries.sort_by_key(|entry| entry.number);
    entries
}

fn of_field<'e, 'a>(sorted: &'e [Entry<'a>], number: u32) -> &'e [Entry<'a>] {
    let start = sorted.partition_point(|entry| entry.number < number);
    let end = sorted.partition_point(|entry| entry.number <= number);
    &sorted[start..end]
}
