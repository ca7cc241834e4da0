//! A row of the outbox table: its tuple, by the shape that it was written in. Nothing is parsed
//! that isn't mapped.

use std::cell::OnceCell;

use super::{
    GIANT, REWORKED,
    column_types::Form,
    inner::Found,
    mapping::Role,
    shape::{Field, Shape},
};
use crate::core::wal::pgoutput::{Place, Tuple, Value};

/// A row that no record can be made from, or that no topic will take.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Unmappable {
    /// A stable name for metrics and filters.
    pub code: &'static str,
    pub text: String,
    /// The same without what `text` quotes of the event, if it may quote any.
    pub summary: Option<Box<str>>,
}

impl Unmappable {
    pub fn new(code: &'static str, text: impl Into<String>) -> Self {
        Unmappable {
            code,
            text: text.into(),
            summary: None,
        }
    }
}

/// Where a row was read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// From the log: its record tells its position.
    Stream,
    /// From its dead letter: its record tells its position, and that it comes from there.
    DeadLetter,
    /// From the dead letter of a row that was read from the table, which has no position: its record
    /// tells only that it comes from there.
    TableDeadLetter(Reread),
    /// From the table itself: its record tells why.
    Table(Reread),
}

/// Why a row was read from the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reread {
    /// It was there before the slot.
    Backfill,
    /// Its place in the log is lost.
    Recover,
    /// The same, or no slot is lost, and an operator chose how far back the rows go.
    RecoverChosen,
    /// An operator wants the rows of some time once more.
    Replay,
    /// An operator wants the event once more.
    Resend,
}

impl Reread {
    /// The value of header `walpost_replay`.
    pub fn name(self) -> &'static str {
        match self {
            Reread::Backfill => "backfill",
            Reread::Recover | Reread::RecoverChosen => "recover",
            Reread::Replay => "replay",
            Reread::Resend => "resend",
        }
    }
}

/// The first columns of a row are found once; those of a wider table are looked for when asked for.
const NEAR: usize = 24;

/// A row's columns: each one's text, or `None` for NULL.
pub struct OutboxRow<'a> {
    pub shape: &'a Shape,
    tuple: Tuple<'a>,
    /// Not the values themselves: those are three times as much to fill and to move.
    near: [Place; NEAR],
    /// The number of entries of `near` that are valid.
    found: usize,
    /// The values inside its JSON columns, once one was asked for.
    inner: OnceCell<Found>,
}

impl<'a> OutboxRow<'a> {
    pub fn new(shape: &'a Shape, tuple: Tuple<'a>) -> Result<Self, Unmappable> {
        let (count, expected) = (tuple.count(), shape.columns.len());
        if count < expected {
            let text = format!("the row has {count} of its table's {expected} columns");
            return Err(Unmappable::new("row_shape", text));
        }
        let mut near = [Place::default(); NEAR];
        let found = tuple.find_texts(&mut near).min(expected);
        Ok(OutboxRow {
            shape,
            tuple,
            near,
            found,
            inner: OnceCell::new(),
        })
    }

    /// The column with this role; `None` too where no column has it.
    #[inline]
    pub fn role(&self, role: Role) -> Result<Option<&[u8]>, Unmappable> {
        self.field(self.shape.role(role))
    }

    #[inline]
    pub fn field(&self, field: Option<Field>) -> Result<Option<&[u8]>, Unmappable> {
        match field {
            Some(field) => self.column(field.index),
            None => Ok(None),
        }
    }

    /// Any column or path, by its index. A giant value is refused: keys, headers and names are copied freely.
    #[inline]
    pub fn column(&self, index: usize) -> Result<Option<&[u8]>, Unmappable> {
        self.short(index, self.of_any_length(index)?)
    }

    /// The same of what is no path. It lives as long as the tuple.
    #[inline]
    pub fn stored(&self, index: usize) -> Result<Option<&'a [u8]>, Unmappable> {
        self.short(index, self.stored_of_any_length(index)?)
    }

    /// A column that paths lead into, or a payload that is decoded or encoded.
    pub(super) fn reworked(&self, index: usize) -> Result<Option<&[u8]>, Unmappable> {
        match self.of_any_length(index)? {
            Some(text) if text.len() > REWORKED => {
                let (name, length) = (self.shape.describe(index), text.len());
                let text = format!(
                    "{name} has {length} bytes, but schemas, paths, decode_base64 and value_encoding take at most {REWORKED}"
                );
                Err(Unmappable::new("column_too_long", text))
            }
            text => Ok(text),
        }
    }

    /// What the field's text stands for in this row.
    pub fn form(&self, field: Field) -> Form {
        match self.shape.path_at(field.index) {
            None => field.form,
            Some(number) => match self.inner(number) {
                Ok(Some((_, form))) => form,
                Ok(None) | Err(_) => Form::Text,
            },
        }
    }

    #[inline]
    fn short<'t>(
        &self,
        index: usize,
        text: Option<&'t [u8]>,
    ) -> Result<Option<&'t [u8]>, Unmappable> {
        match text {
            Some(text) if text.len() > GIANT => Err(self.too_long(index, text.len())),
            text => Ok(text),
        }
    }

    #[cold]
    fn too_long(&self, index: usize, length: usize) -> Unmappable {
        let name = self.shape.describe(index);
        let text = format!(
            "{name} has {length} bytes, but only a record's payload may have more than {GIANT}"
        );
        Unmappable::new("column_too_long", text)
    }

    #[inline]
    fn of_any_length(&self, index: usize) -> Result<Option<&[u8]>, Unmappable> {
        match index < self.found {
            true => Ok(self.tuple.text_at(self.near[index])),
            false => self.far_or_inner(index),
        }
    }

    /// Only for the payload, which may be giant.
    #[inline]
    pub(super) fn stored_of_any_length(
        &self,
        index: usize,
    ) -> Result<Option<&'a [u8]>, Unmappable> {
        match index < self.found {
            true => Ok(self.tuple.text_at(self.near[index])),
            false => self.far(index),
        }
    }

    #[cold]
    fn far_or_inner(&self, index: usize) -> Result<Option<&[u8]>, Unmappable> {
        match self.shape.path_at(index) {
            Some(number) => Ok(self.inner(number)?.map(|(text, _)| text)),
            None => self.far(index),
        }
    }

    fn inner(&self, number: usize) -> Result<Option<(&[u8], Form)>, Unmappable> {
        self.inner.get_or_init(|| Found::in_row(self)).get(number)
    }

    #[cold]
    fn far(&self, index: usize) -> Result<Option<&'a [u8]>, Unmappable> {
        if let Some(value) = self.shape.added_value(index) {
            return Ok(value);
        }
        self.tuple.values().nth(index).map_or(Ok(None), text)
    }

    /// The value of the column that orders the rows of the table.
    pub fn order_by(&self) -> Option<&'a [u8]> {
        self.stored(self.shape.order_by?.index).ok().flatten()
    }

    /// What identifies the event; `None` where nothing does.
    pub fn event_id(&self) -> Option<&[u8]> {
        self.role(Role::EventId).ok().flatten()
    }
}

fn text(value: Value<'_>) -> Result<Option<&[u8]>, Unmappable> {
    match value {
        Value::Null => Ok(None),
        Value::Text(text) => Ok(Some(text)),
        // Neither is part of an Insert in text mode; a marker is never sent as data.
        Value::Unchanged => Err(Unmappable::new(
            "row_shape",
            "a value was left out of the stream",
        )),
        Value::Binary(_) => Err(Unmappable::new("row_shape", "a value came in binary form")),
    }
}
