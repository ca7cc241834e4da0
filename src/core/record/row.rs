//! Reads the values of one outbox row.
//!
//! A row arrives as a pgoutput *tuple*: the text of each column, without names. Its [`Shape`] has
//! resolved the names in the table's configuration to [`Field`]s. An [`OutboxRow`] joins the two, and
//! returns the text of a field, or `None` for NULL. It parses only what is asked for.
//!
//! Keys, headers and topic names are copied freely, so the length of a value is limited by its use:
//!
//! | method | use | limit |
//! |---|---|---|
//! | `text`, `optional_text`, `role`, `column_text` | Anything but the payload | [`GIANT`], 1 MiB |
//! | `text_to_rework` | A column that is searched for JSON paths, or a payload that is decoded or encoded | [`REWORKED`], 16 MiB |
//! | `payload_text` | Any other payload | None |

use std::cell::OnceCell;

use super::{
    GIANT, REWORKED,
    column_types::Form,
    inner::Found as JsonPathValues,
    mapping::Role,
    shape::{Field, Shape},
};
use crate::core::wal::pgoutput::{Place, Tuple, Value};

/// This many columns are located in one pass when a row is opened. Reading a later column scans the
/// tuple again.
const LOCATED_COLUMNS: usize = 24;

/// A tuple together with the shape that its table had when it was written.
pub struct OutboxRow<'a> {
    pub shape: &'a Shape,
    tuple: Tuple<'a>,
    /// The offsets and lengths of the first columns. The values themselves would take three times as
    /// much room, which every row would have to fill and to move.
    places: [Place; LOCATED_COLUMNS],
    /// The number of valid entries in `places`.
    located: usize,
    /// The values of all JSON paths. They are found together when the first one is read.
    json_path_values: OnceCell<JsonPathValues>,
}

impl<'a> OutboxRow<'a> {
    /// Opens a row. Fails if the tuple has fewer values than the shape has columns.
    pub fn new(shape: &'a Shape, tuple: Tuple<'a>) -> Result<Self, Unmappable> {
        let count = tuple.count();
        let expected = shape.columns.len();
        if count < expected {
            let text = format!("the row has {count} of its table's {expected} columns");
            return Err(Unmappable::new("row_shape", text));
        }
        let mut places = [Place::default(); LOCATED_COLUMNS];
        let located = tuple.find_texts(&mut places);
        Ok(OutboxRow {
            shape,
            tuple,
            places,
            located,
            json_path_values: OnceCell::new(),
        })
    }

    /// Returns the text of a field, or `None` for NULL.
    #[inline(always)]
    pub fn text(&self, field: Field) -> Result<Option<&[u8]>, Unmappable> {
        self.refuse_giant(field, self.read(field)?)
    }

    /// Like [`Self::text`], but an absent field counts as NULL.
    #[inline(always)]
    pub fn optional_text(&self, field: Option<Field>) -> Result<Option<&[u8]>, Unmappable> {
        match field {
            Some(field) => self.text(field),
            None => Ok(None),
        }
    }

    /// Returns the text of the field that has this role. An unused role counts as NULL.
    #[inline(always)]
    pub fn role(&self, role: Role) -> Result<Option<&[u8]>, Unmappable> {
        self.optional_text(self.shape.role(role))
    }

    /// Like [`Self::text`], for a field that is not a JSON path. The text lives as long as the tuple,
    /// so a record can borrow it after this `OutboxRow` is dropped.
    #[inline(always)]
    pub(super) fn column_text(&self, field: Field) -> Result<Option<&'a [u8]>, Unmappable> {
        self.refuse_giant(field, self.read_column(field)?)
    }

    /// Like [`Self::column_text`], but the text may have any length.
    #[inline]
    pub(super) fn payload_text(&self, field: Field) -> Result<Option<&'a [u8]>, Unmappable> {
        self.read_column(field)
    }

    /// Like [`Self::text`], but with the higher limit for a value that is parsed, decoded or encoded.
    pub(super) fn text_to_rework(&self, field: Field) -> Result<Option<&[u8]>, Unmappable> {
        match self.read(field)? {
            Some(text) if text.len() > REWORKED => {
                let name = self.shape.describe(field);
                let length = text.len();
                let text = format!(
                    "{name} has {length} bytes, but schemas, paths, decode_base64 and value_encoding take at most {REWORKED}"
                );
                Err(Unmappable::new("column_too_long", text))
            }
            text => Ok(text),
        }
    }

    /// Returns how to read the field's text. A column's type decides that, but a JSON path may lead
    /// to a number in one row and to a string in the next.
    pub fn form(&self, field: Field) -> Form {
        match field {
            Field::Column { form, .. } | Field::Added { form, .. } => form,
            Field::JsonPath { index } => match self.json_path_value(index) {
                Ok(Some((_, form))) => form,
                Ok(None) | Err(_) => Form::Text,
            },
        }
    }

    /// Returns the event's id, if the row has one that can be read.
    pub fn event_id(&self) -> Option<&[u8]> {
        self.role(Role::EventId).ok().flatten()
    }

    /// Returns the value by which a backfill or replay sorts this row, if it can be read.
    pub fn order_by(&self) -> Option<&'a [u8]> {
        self.column_text(self.shape.order_by?).ok().flatten()
    }

    /// Reads any field, whatever its length.
    #[inline(always)]
    fn read(&self, field: Field) -> Result<Option<&[u8]>, Unmappable> {
        match field {
            Field::Column { index, .. } if (index as usize) < self.located => {
                Ok(self.tuple.text_at(self.places[index as usize]))
            }
            _ => self.read_unlocated(field),
        }
    }

    /// Reads a field that is not a JSON path, whatever its length.
    #[inline(always)]
    fn read_column(&self, field: Field) -> Result<Option<&'a [u8]>, Unmappable> {
        match field {
            Field::Column { index, .. } if (index as usize) < self.located => {
                Ok(self.tuple.text_at(self.places[index as usize]))
            }
            _ => self.read_unlocated_column(field),
        }
    }

    #[cold]
    fn read_unlocated(&self, field: Field) -> Result<Option<&[u8]>, Unmappable> {
        match field {
            Field::JsonPath { index } => Ok(self.json_path_value(index)?.map(|(text, _)| text)),
            Field::Column { .. } | Field::Added { .. } => self.read_unlocated_column(field),
        }
    }

    #[cold]
    fn read_unlocated_column(&self, field: Field) -> Result<Option<&'a [u8]>, Unmappable> {
        match field {
            Field::Column { index, .. } => self
                .tuple
                .values()
                .nth(index as usize)
                .map_or(Ok(None), text_of),
            Field::Added { index, .. } => Ok(self.shape.added_value(index)),
            Field::JsonPath { .. } => unreachable!("a JSON path's value is not in the tuple"),
        }
    }

    fn json_path_value(&self, index: u32) -> Result<Option<(&[u8], Form)>, Unmappable> {
        let find_all = || JsonPathValues::in_row(self);
        self.json_path_values
            .get_or_init(find_all)
            .get(index as usize)
    }

    #[inline(always)]
    fn refuse_giant<'t>(
        &self,
        field: Field,
        text: Option<&'t [u8]>,
    ) -> Result<Option<&'t [u8]>, Unmappable> {
        match text {
            Some(text) if text.len() > GIANT => Err(self.giant_error(field, text.len())),
            text => Ok(text),
        }
    }

    #[cold]
    fn giant_error(&self, field: Field, length: usize) -> Unmappable {
        let name = self.shape.describe(field);
        let text = format!(
            "{name} has {length} bytes, but only a record's payload may have more than {GIANT}"
        );
        Unmappable::new("column_too_long", text)
    }
}

/// Returns the text of one value of a tuple. An insert in pgoutput's text mode has only texts and
/// NULLs, so anything else is refused rather than published as data.
fn text_of(value: Value<'_>) -> Result<Option<&[u8]>, Unmappable> {
    match value {
        Value::Null => Ok(None),
        Value::Text(text) => Ok(Some(text)),
        Value::Unchanged => Err(Unmappable::new(
            "row_shape",
            "a value was left out of the stream",
        )),
        Value::Binary(_) => Err(Unmappable::new("row_shape", "a value came in binary form")),
    }
}

/// Why a row cannot become a record, or why no topic will take the record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{text}")]
pub struct Unmappable {
    /// A stable name for metrics and filters.
    pub code: &'static str,
    pub text: String,
    /// If `text` may quote the event's data, this is the same message without that data.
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

/// Where a row was read. That decides whether its record has the headers `wal_position` and
/// `walpost_replay`. A *dead letter* is an event that could not be delivered, and was stored to be
/// sent later.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The replication stream. The record has its WAL position.
    Stream,
    /// The dead letter of a row of the stream. The record has its WAL position, and is marked as
    /// `dead-letter`.
    DeadLetter,
    /// The dead letter of a row that was selected from the table. The record has no WAL position, and
    /// is marked as `dead-letter`.
    TableDeadLetter(Reread),
    /// A `SELECT` on the table. The record has no WAL position, and is marked with the reason.
    Table(Reread),
}

impl Origin {
    /// Returns whether the row may have been written long before it was selected from its table. Its
    /// commit time is unknown then, and the time of the `SELECT` is no substitute.
    #[inline]
    pub(super) fn may_be_old(self) -> bool {
        match self {
            Origin::Stream | Origin::DeadLetter => false,
            // An ordinary recovery reads only recent rows.
            Origin::Table(reason) | Origin::TableDeadLetter(reason) => reason != Reread::Recover,
        }
    }
}

/// Why a row was selected from its table instead of being read from the replication stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reread {
    /// The row is older than the replication slot.
    Backfill,
    /// The row is older than the replication slot, and only the rows that are not marked as sent are selected.
    Unsent,
    /// The slot has lost the WAL that may have held the row.
    Recover,
    /// An operator has started a recovery, and has chosen how far back it goes.
    RecoverChosen,
    /// An operator has asked to publish the rows of a period again.
    Replay,
    /// An operator has asked to publish this one event again.
    Resend,
}

impl Reread {
    /// Returns whether an operator has chosen the rows. It then makes no difference if they are marked as sent.
    pub fn is_chosen(self) -> bool {
        !matches!(self, Reread::Recover | Reread::Unsent)
    }

    /// Returns the value of header `walpost_replay`.
    pub fn name(self) -> &'static str {
        match self {
            Reread::Backfill | Reread::Unsent => "backfill",
            Reread::Recover | Reread::RecoverChosen => "recover",
            Reread::Replay => "replay",
            Reread::Resend => "resend",
        }
    }
}
