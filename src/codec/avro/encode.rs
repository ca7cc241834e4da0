//! Walks an Avro schema over a JSON value and writes the binary encoding.
//!
//! Each recursion but that of a union enters an object or an array, and a union contains no
//! union, so the payload's depth limit bounds the stack.

use std::fmt;

use super::{
    outer::Named,
    scalar,
    types::{Field, Id, Names, Shape, Types},
};
use crate::codec::{
    error::{CAST_TO_TEXT, MISSING_FIELD, Mismatch, REPEATED_FIELD, UNKNOWN_FIELD},
    event::Doubt,
    json::{Kind, Value},
    limits::MAX_PAYLOAD_BYTES,
    wire::{write_long, write_sized},
};

/// A walk may take this many steps, and more for each byte of JSON, up to a maximum. Trying the
/// branches of unions inside unions would otherwise take exponential time.
const STEPS: usize = 100_000;
const STEPS_PER_BYTE: usize = 64;
const MAX_STEPS: usize = 32_000_000;

/// A dropped field weighs more than any conversions, when a union compares its branches.
const DROPPED_FIELD: u64 = 1 << 32;

#[derive(Clone, Copy)]
pub struct Mode<'a> {
    pub drop_unknown_fields: bool,
    pub truncate_times: bool,
    /// Selects the branch of the union that holds the event.
    pub event_type: &'a str,
    /// Whether an error gets text and path. Branches of unions fail all the time, so the first
    /// walk does without.
    pub explain: bool,
    /// Whether the value is a default in a schema.
    pub is_default: bool,
}

/// Appends `value` as type `id`. `stack` is working memory.
pub fn encode(
    types: &Types,
    id: Id,
    value: Value<'_>,
    mode: Mode<'_>,
    stack: &mut Vec<u32>,
    out: &mut Vec<u8>,
    doubts: &mut Vec<Doubt>,
) -> Result<(), Mismatch> {
    stack.clear();
    let start = out.len();
    let mut walk = Walk {
        types,
        mode,
        named: types.named(mode.event_type),
        stack,
        doubts,
        end: start + MAX_PAYLOAD_BYTES,
        out,
        steps: (STEPS + STEPS_PER_BYTE * value.text().len()).min(MAX_STEPS),
        is_comparing: false,
        distance: 0,
    };
    walk.value(id, value)?;
    if types.is_bytes() && id == types.root() {
        // The length is a varint, which ends with its first byte below 0x80.
        let more = out[start..].iter().take_while(|b| **b >= 0x80).count();
        out.drain(start..=start + more);
    }
    Ok(())
}

struct Walk<'a> {
    types: &'a Types,
    mode: Mode<'a>,
    /// `None` inside a union, an array or a map.
    named: Option<Named<'a>>,
    doubts: &'a mut Vec<Doubt>,
    /// For each field of each open record, the index of its value; 0 if it has none.
    stack: &'a mut Vec<u32>,
    out: &'a mut Vec<u8>,
    /// The length that `out` may reach.
    end: usize,
    /// The steps that are left; 0 once a limit is reached.
    steps: usize,
    /// Whether a union is comparing its branches, by the `distance` that each adds.
    is_comparing: bool,
    distance: u64,
}

/// A way to read a value as a branch of a union.
#[derive(Clone, Copy)]
struct Reading<'a> {
    branch: usize,
    id: Id,
    tag: Option<&'a str>,
    value: Value<'a>,
}

impl Walk<'_> {
    #[cold]
    fn fail(&self, problem: impl fmt::Display) -> Mismatch {
        if self.mode.explain {
            Mismatch::new(problem)
        } else {
            Mismatch::unexplained()
        }
    }

    #[cold]
    fn wrong_type(&self, id: Id, value: Value<'_>) -> Mismatch {
        if self.mode.explain {
            let hint = self.hint(id, value);
            Mismatch::expected(self.types.describe(id), format_args!("{value}{hint}"))
        } else {
            Mismatch::unexplained()
        }
    }

    /// Returns advice for the usual mistakes of a payload, or nothing.
    fn hint(&self, id: Id, value: Value<'_>) -> &'static str {
        let shape = &self.types.node(id).shape;
        match shape {
            _ if self.mode.is_default => "",
            Shape::Union(branches) => {
                let mut hints = branches.iter().map(|id| self.hint(*id, value));
                hints.find(|hint| !hint.is_empty()).unwrap_or_default()
            }
            Shape::String if value.kind() == Kind::Number => CAST_TO_TEXT,
            _ if scalar::other_unit(shape, value).is_some() => {
                ", which seems to count in another unit; write the time as text"
            }
            _ if scalar::encode_truncated(shape, value, &mut Vec::new()).is_some() => {
                ", which has more digits; cut them off with `time_precision = \"truncate\"` in [[outbox]], or use a finer type in the schema"
            }
            _ => "",
        }
    }

    #[inline]
    fn spend(&mut self, steps: usize) -> Result<(), Mismatch> {
        self.steps = self.steps.saturating_sub(steps);
        if self.steps > 0 && self.out.len() <= self.end {
            return Ok(());
        }
        Err(self.give_up())
    }

    #[cold]
    fn give_up(&mut self) -> Mismatch {
        self.steps = 0;
        if self.out.len() > self.end {
            return Mismatch::too_large();
        }
        Mismatch::new(
            "too many ways to read the unions of the schema; name the branches, as in \
             {\"com.example.Type\": {...}}",
        )
    }

    fn value(&mut self, id: Id, value: Value<'_>) -> Result<(), Mismatch> {
        let shape = &self.types.node(id).shape;
        match (shape, value.kind()) {
            (Shape::Union(_) | Shape::Array(_) | Shape::Map(_), _)
                if self.named.is_some_and(|named| named.union != id) =>
            {
                let named = self.named.take();
                let encoded = self.value(id, value);
                self.named = named;
                encoded
            }
            (Shape::Union(branches), _) => self.union(id, branches, value),
            (Shape::Record(fields, names), Kind::Object) => self.record(fields, names, value),
            (Shape::Array(items), Kind::Array) => self.array(*items, value),
            (Shape::Map(values), Kind::Object) => self.map(*values, value),
            _ => {
                let mut encoded = if self.mode.is_default {
                    scalar::encode_default(shape, value, self.out)
                } else {
                    scalar::encode(shape, value, self.out)
                };
                if encoded.is_none() && self.mode.truncate_times {
                    encoded = scalar::encode_truncated(shape, value, self.out);
                    self.distance += 1;
                }
                if let Some(unit) = scalar::other_unit(shape, value) {
                    self.doubts.push(Doubt::Unit { id, unit });
                }
                let mut steps = 1;
                if self.is_comparing {
                    self.distance += scalar::distance(shape, value) as u64;
                    steps += value.text().len() / 16;
                }
                self.spend(steps)?;
                encoded.ok_or_else(|| self.wrong_type(id, value))
            }
        }
    }

    fn record(
        &mut self,
        fields: &[Field],
        names: &Names,
        value: Value<'_>,
    ) -> Result<(), Mismatch> {
        self.spend(1 + fields.len())?;
        let start = self.stack.len();
        self.stack.resize(start + fields.len(), 0);
        for (name, member) in value.members() {
            match names.position(name) {
                Some(position) if self.stack[start + position] == 0 => {
                    self.stack[start + position] = member.index();
                }
                Some(_) => return Err(self.fail(REPEATED_FIELD).in_field(name)),
                None if self.mode.drop_unknown_fields => {
                    self.spend(1)?;
                    self.distance += DROPPED_FIELD;
                }
                None => return Err(self.fail(UNKNOWN_FIELD).in_key(name)),
            }
        }
        // Names alone rule out most branches of a union, so check them before any value.
        let mut given = fields.iter().zip(&self.stack[start..]);
        if let Some((field, _)) = given.find(|(field, at)| **at == 0 && field.default.is_none()) {
            return Err(self.fail(MISSING_FIELD).in_field(&field.name));
        }
        for (position, field) in fields.iter().enumerate() {
            match (self.stack[start + position], &field.default) {
                (0, Some(default)) => {
                    self.out.extend_from_slice(default);
                    self.spend(default.len() / 16)?;
                }
                (index, _) => {
                    let encoded = self.value(field.id, value.at(index));
                    // The key precedes its value. It may be an alias.
                    encoded.map_err(|e| e.in_field(value.at(index - 1).text()))?;
                }
            }
        }
        self.stack.truncate(start);
        Ok(())
    }

    fn array(&mut self, items: Id, value: Value<'_>) -> Result<(), Mismatch> {
        self.begin_block(value.items().count())?;
        for (index, item) in value.items().enumerate() {
            self.value(items, item).map_err(|e| e.in_item(index))?;
        }
        self.out.push(0);
        Ok(())
    }

    fn map(&mut self, values: Id, value: Value<'_>) -> Result<(), Mismatch> {
        self.begin_block(value.members().count())?;
        if let Some(key) = value.repeated_key(self.stack) {
            return Err(self.fail(REPEATED_FIELD).in_key(key));
        }
        for (key, member) in value.members() {
            write_sized(self.out, key.as_bytes());
            self.value(values, member).map_err(|e| e.in_key(key))?;
        }
        self.out.push(0);
        Ok(())
    }

    fn begin_block(&mut self, count: usize) -> Result<(), Mismatch> {
        if count > 0 {
            write_long(self.out, count as i64);
        }
        self.spend(1 + count)
    }

    fn union(&mut self, id: Id, branches: &[Id], value: Value<'_>) -> Result<(), Mismatch> {
        self.spend(1 + branches.len() / 4)?;
        let (types, kind) = (self.types, value.kind());
        let plain = branches.iter().enumerate();
        let plain = plain.filter(|(_, id)| types.node(**id).shape.takes(kind));
        let named = self.named.take().filter(|_| kind == Kind::Object);
        let plain = plain.filter(|(_, id)| named.is_none_or(|it| it.allows(types.node(**id))));
        let plain = plain.map(|(branch, id)| Reading {
            branch,
            id: *id,
            tag: None,
            value,
        });
        let readings = self.tagged(branches, value).into_iter().chain(plain);
        let mut probe = readings.clone();
        match (probe.next(), probe.next()) {
            (None, _) => Err(self.wrong_type(id, value)),
            (Some(only), None) => self.branch(only),
            _ => self.nearest(id, readings, value),
        }
    }

    /// Reads `{"string": "a"}`, Avro's own JSON form of a union.
    fn tagged<'v>(&self, branches: &[Id], value: Value<'v>) -> Option<Reading<'v>> {
        let mut members = value.members();
        let (tag, value) = members.next().filter(|_| members.next().is_none())?;
        let names = || branches.iter().map(|id| self.types.node(*id).name.as_str());
        let is_short = |name: &str| name.rsplit('.').next() == Some(tag);
        let branch = names().position(|name| name == tag);
        let branch = branch.or_else(|| names().position(is_short))?;
        (tag != "null" && !self.mode.is_default).then(|| Reading {
            branch,
            id: branches[branch],
            tag: Some(tag),
            value,
        })
    }

    fn branch(&mut self, reading: Reading<'_>) -> Result<(), Mismatch> {
        write_long(self.out, reading.branch as i64);
        let encoded = self.value(reading.id, reading.value);
        encoded.map_err(|mismatch| match reading.tag {
            Some(tag) => mismatch.in_field(tag),
            None => mismatch,
        })
    }

    /// Discards what a reading has added to the bytes and the doubts.
    fn undo(&mut self, bytes: usize, doubts: usize) {
        self.out.truncate(bytes);
        self.doubts.truncate(doubts);
    }

    /// Writes the reading with the least distance, and of those the first. Two records that are
    /// equally near are refused: they are different things, such as two types of event.
    fn nearest<'v>(
        &mut self,
        id: Id,
        readings: impl Iterator<Item = Reading<'v>>,
        value: Value<'v>,
    ) -> Result<(), Mismatch> {
        let (start, height, before) = (self.out.len(), self.stack.len(), self.distance);
        let earlier_doubts = self.doubts.len();
        let was_comparing = std::mem::replace(&mut self.is_comparing, true);
        // The bytes of the best reading so far stay at `start`, and the next is tried after them.
        let mut best: Option<u64> = None;
        let mut furthest: Option<((usize, bool), Mismatch)> = None;
        // The best reading if it is a record, and another record that is as near.
        let (mut record, mut rival) = (None, None);
        let mut has_tag = false;
        for reading in readings {
            let (kept, kept_doubts) = (self.out.len(), self.doubts.len());
            let is_record = matches!(self.types.node(reading.id).shape, Shape::Record(..));
            self.distance = 0;
            match self.branch(reading) {
                // The named branch did not fit. Dropping its name as a field would lose the value.
                Ok(()) if has_tag && self.distance >= DROPPED_FIELD => self.undo(kept, kept_doubts),
                Ok(()) if best.is_none_or(|best| self.distance < best) => {
                    self.out.drain(start..kept);
                    self.doubts.drain(earlier_doubts..kept_doubts);
                    best = Some(self.distance);
                    (record, rival) = (is_record.then_some(reading.id), None);
                    let is_settled = self.distance == 0 && !is_record;
                    // A tag or a default leaves no choice.
                    if is_settled || reading.tag.is_some() || self.mode.is_default {
                        break;
                    }
                }
                Ok(()) => {
                    self.undo(kept, kept_doubts);
                    if is_record && best == Some(self.distance) {
                        rival = Some(reading.id);
                    }
                }
                Err(mismatch) if self.steps == 0 => return Err(mismatch),
                Err(mismatch) => {
                    has_tag |= reading.tag.is_some();
                    self.undo(kept, kept_doubts);
                    self.stack.truncate(height);
                    // The branch that was meant most likely has the right names, at least.
                    let has_names = ![UNKNOWN_FIELD, MISSING_FIELD].contains(&mismatch.problem());
                    let progress = (mismatch.depth(), has_names);
                    if furthest.as_ref().is_none_or(|(most, _)| progress > *most) {
                        furthest = Some((progress, mismatch));
                    }
                }
            }
        }
        self.is_comparing = was_comparing;
        self.distance = before + best.unwrap_or(0);
        if let (Some(record), Some(rival)) = (record, rival) {
            let [one, other] = [record, rival].map(|id| &self.types.node(id).name);
            return Err(self.fail(format_args!(
                "the object fits both {one} and {other}; name the branch, as in \
                 {{\"{one}\": {{...}}}}"
            )));
        }
        match (best, furthest) {
            (Some(_), _) => Ok(()),
            (None, Some((_, mismatch))) if mismatch.depth() > 0 => Err(mismatch),
            (None, _) => Err(self.wrong_type(id, value)),
        }
    }
}
