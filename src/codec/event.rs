//! What a record is besides its fields: the names that select a type of its schema, and the doubts
//! that remain about a payload that fits.

/// What a row says about its payload.
#[derive(Clone, Copy, Debug, Default)]
pub struct Event<'a> {
    /// Empty if the row has none.
    pub event_type: &'a str,
    /// The Protobuf message, instead of the encoder's.
    pub message: Option<&'a str>,
}

/// A payload fits, but the record may not mean what the application meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Doubt {
    /// A number for this Avro type would be a recent time in this other unit.
    Unit { id: usize, unit: &'static str },
    /// The event's type names this Protobuf message, but the file's first one is sent.
    Message(usize),
}

/// The names of a record's types, which its JSON lacks.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct TypeNames {
    /// The Protobuf message, the Avro record, or the title of the JSON Schema.
    pub message: Option<String>,
    /// The record in an Avro envelope's only union of records.
    pub branch: Option<String>,
}

/// Rates how well `text`, such as a subject or an event's type, names a type. It does if it ends with
/// the type's full or short name, and that is not the rest of a longer word. A higher rate is better.
pub fn rate_name(text: &str, full: &str, short: &str) -> Option<usize> {
    let is_of_word = |c: char| c.is_alphanumeric() || c == '_';
    let ends_text = |name: &&str| {
        let start = text.strip_suffix(name);
        start.is_some_and(|start| !start.ends_with(is_of_word))
    };
    [full, short].into_iter().find(ends_text).map(str::len)
}

#[cfg(all(test, feature = "schemas"))]
mod tests;
