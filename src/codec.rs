//! Converts between JSON and Confluent's wire format for Avro, Protobuf and JSON Schema. A value
//! is converted exactly or refused; `docs/reference/schema-types.md` has the rules.
//!
//! This module performs no I/O and imports only `base`. The caller supplies each
//! schema that another one refers to.
//!
//! <https://docs.confluent.io/platform/current/schema-registry/fundamentals/serdes-develop/index.html#wire-format>

// Without the feature no schema compiles, so nothing reaches the conversions.
#![cfg_attr(not(feature = "schemas"), allow(dead_code))]

mod avro;
mod error;
mod event;
pub mod json;
#[cfg(feature = "schemas")]
mod json_schema;
mod limits;
pub mod number;
#[cfg(feature = "schemas")]
mod protobuf;
mod source;
#[cfg(all(test, feature = "schemas"))]
mod tests;
mod text;
mod time;
mod wire;

use std::{cell::RefCell, sync::Arc};

pub use self::{
    error::{Mismatch, SchemaError},
    event::{Doubt, Event, TypeNames},
    limits::{MAX_PAYLOAD_BYTES, MAX_REFERENCES, MAX_SCHEMA_BYTES},
    source::{Format, Purpose, Reference},
};
use self::{
    json::{Kind, Tape},
    number::Number,
};

/// Whether this build has the feature `schemas`.
pub const AVAILABLE: bool = cfg!(feature = "schemas");

/// A zero, then the schema's id in four bytes.
const HEADER_BYTES: usize = 5;

/// Working memory that a larger payload has grown is freed afterwards.
const KEEP_MEMORY_UP_TO: usize = 64 << 10;

thread_local! {
    /// Working memory, kept so that an Avro record needs no allocation.
    static MEMORY: RefCell<(Tape, Vec<u32>)> = RefCell::default();
    /// A key's text as JSON.
    static KEY: RefCell<Vec<u8>> = RefCell::default();
}

/// Returns the schema id of a record in the wire format.
pub fn schema_id(record: &[u8]) -> Option<u32> {
    match record {
        [0, a, b, c, d, ..] => Some(u32::from_be_bytes([*a, *b, *c, *d])),
        _ => None,
    }
}

/// A compiled schema. Clones share it.
#[derive(Clone, Debug)]
pub struct Schema(Compiled);

#[derive(Clone, Debug)]
enum Compiled {
    Avro(Arc<avro::Types>),
    #[cfg(feature = "schemas")]
    Protobuf(protobuf::ProtoFile),
    #[cfg(feature = "schemas")]
    Json(Arc<json_schema::JsonSchema>),
    /// A JSON Schema that was compiled for decoding, which needs only its title.
    #[cfg(feature = "schemas")]
    JsonTitle(Option<Arc<str>>),
}

impl Schema {
    /// Compiles a registry's schema. `references` has all that it refers to, also indirectly.
    pub fn compile(
        format: Format,
        text: &str,
        references: &[Reference],
    ) -> Result<Schema, SchemaError> {
        Schema::compile_for(Purpose::Encoding, format, text, references)
    }

    pub fn compile_for(
        purpose: Purpose,
        format: Format,
        text: &str,
        references: &[Reference],
    ) -> Result<Schema, SchemaError> {
        let references = source::distinct(references);
        let bytes: usize = references.iter().map(|other| other.text.len()).sum();
        source::check_size(text.len() + bytes, references.len())?;
        let text = source::without_bom(text);
        Ok(Schema(match format {
            Format::Avro if AVAILABLE => {
                Compiled::Avro(Arc::new(avro::compile(purpose, text, &references)?))
            }
            #[cfg(feature = "schemas")]
            Format::Protobuf => {
                Compiled::Protobuf(protobuf::ProtoFile::compile(purpose, text, &references)?)
            }
            #[cfg(feature = "schemas")]
            Format::JsonSchema if purpose == Purpose::Decoding => {
                Compiled::JsonTitle(json_schema::title(text))
            }
            #[cfg(feature = "schemas")]
            Format::JsonSchema => Compiled::Json(Arc::new(json_schema::JsonSchema::of_registry(
                text,
                &references,
            )?)),
            _ => return Err(SchemaError::no_feature()),
        }))
    }

    /// Compiles the JSON Schema `name`, one of a folder's `files`. Only the files that it refers
    /// to count towards the limits.
    #[cfg(feature = "schemas")]
    pub fn compile_file(name: &str, files: &[Reference]) -> Result<Schema, SchemaError> {
        let schema = json_schema::JsonSchema::of_folder(name, files)?;
        Ok(Schema(Compiled::Json(Arc::new(schema))))
    }

    #[cfg(not(feature = "schemas"))]
    pub fn compile_file(_: &str, _: &[Reference]) -> Result<Schema, SchemaError> {
        Err(SchemaError::no_feature())
    }

    pub fn format(&self) -> Format {
        match &self.0 {
            Compiled::Avro(_) => Format::Avro,
            #[cfg(feature = "schemas")]
            Compiled::Protobuf(_) => Format::Protobuf,
            #[cfg(feature = "schemas")]
            Compiled::Json(_) | Compiled::JsonTitle(_) => Format::JsonSchema,
        }
    }

    /// Returns the full name of the Protobuf message that a subject names, as those of Confluent's
    /// record name strategies do.
    pub fn message_of_subject(&self, subject: &str) -> Option<String> {
        let is_of_topic = subject.ends_with("-value") || subject.ends_with("-key");
        match &self.0 {
            _ if is_of_topic => None,
            #[cfg(feature = "schemas")]
            Compiled::Protobuf(file) => protobuf::Messages::full_name(file, subject),
            _ => None,
        }
    }

    /// Checks that a JSON payload fits.
    pub fn validate(&self, json: &[u8]) -> Result<(), Mismatch> {
        let encoder = Encoder::new(self, 0, &Options::default()).map_err(Mismatch::new)?;
        encoder.encode(json, &mut Vec::new())
    }

    /// Appends a record in the wire format as JSON. After an error `out` is as before.
    pub fn decode(&self, record: &[u8], out: &mut Vec<u8>) -> Result<TypeNames, Mismatch> {
        let (body, mut names) = (body(record)?, TypeNames::default());
        append(out, |out| match &self.0 {
            Compiled::Avro(types) => avro::decode(types, body, out, &mut names),
            #[cfg(feature = "schemas")]
            Compiled::Protobuf(file) => file.decode(body, out, &mut names),
            #[cfg(feature = "schemas")]
            json @ (Compiled::Json(_) | Compiled::JsonTitle(_)) => {
                Tape::default().parse(body)?;
                out.extend_from_slice(body);
                if let Compiled::JsonTitle(title) = json {
                    names.message = title.as_deref().map(str::to_owned);
                }
                Ok(())
            }
        })?;
        Ok(names)
    }

    /// Appends a key's text: like [`Schema::decode`], but a string has no quotes.
    pub fn decode_key(&self, record: &[u8], out: &mut Vec<u8>) -> Result<(), Mismatch> {
        if self.is_bytes() {
            out.extend_from_slice(body(record)?);
            return Ok(());
        }
        let mut json = Vec::new();
        self.decode(record, &mut json)?;
        let mut tape = Tape::default();
        let document = tape.parse(&json)?;
        match document.root().string() {
            Some(text) => out.extend_from_slice(text.as_bytes()),
            None => out.extend_from_slice(&json),
        }
        Ok(())
    }

    /// Whether it is Avro's `"bytes"`, which takes a key as it is.
    fn is_bytes(&self) -> bool {
        matches!(&self.0, Compiled::Avro(types) if types.is_bytes())
    }
}

#[derive(Clone, Debug, Default)]
pub struct Options {
    /// The Protobuf message, with or without its package; by default the file's first.
    pub message: Option<String>,
    /// Leaves out the fields that an Avro or Protobuf schema lacks, instead of refusing them.
    pub drop_unknown_fields: bool,
    /// Cuts off the digits of a time that its Avro type lacks, instead of refusing it.
    pub truncate_times: bool,
}

/// Writes records of one registered schema.
#[derive(Clone, Debug)]
pub struct Encoder {
    schema: Schema,
    target: Target,
    /// What each record begins with.
    header: Vec<u8>,
    /// The name of the field, if the schema is a record or a message with exactly one.
    only_field: Option<String>,
    drop_unknown_fields: bool,
    truncate_times: bool,
}

#[derive(Clone, Debug)]
enum Target {
    Avro(Arc<avro::Types>),
    #[cfg(feature = "schemas")]
    Protobuf(Arc<protobuf::Messages>),
    #[cfg(feature = "schemas")]
    Json(Arc<json_schema::JsonSchema>),
}

impl Encoder {
    pub fn new(schema: &Schema, id: u32, options: &Options) -> Result<Encoder, SchemaError> {
        let format = schema.format();
        if options.message.is_some() && format != Format::Protobuf {
            let text = format!("a message can be chosen only for Protobuf, and this is {format}");
            return Err(SchemaError::new(text));
        }
        if options.drop_unknown_fields && format == Format::JsonSchema {
            return Err(SchemaError::new(
                "unknown fields cannot be dropped with JSON Schema, where the payload is sent \
                 unchanged; allow them with the schema's additionalProperties",
            ));
        }
        let mut header = vec![0];
        header.extend(id.to_be_bytes());
        let (target, only_field) = match &schema.0 {
            Compiled::Avro(types) => (Target::Avro(types.clone()), types.only_field()),
            #[cfg(feature = "schemas")]
            Compiled::Protobuf(file) => {
                let messages = protobuf::Messages::new(file, options.message.as_deref())?;
                let only_field = protobuf::only_field(messages.usual());
                (Target::Protobuf(Arc::new(messages)), only_field)
            }
            #[cfg(feature = "schemas")]
            Compiled::Json(json) => (Target::Json(json.clone()), json.only_field()),
            #[cfg(feature = "schemas")]
            Compiled::JsonTitle(_) => {
                return Err(SchemaError::new("the schema was compiled for decoding"));
            }
        };
        Ok(Encoder {
            schema: schema.clone(),
            target,
            header,
            only_field,
            drop_unknown_fields: options.drop_unknown_fields,
            truncate_times: options.truncate_times,
        })
    }

    pub fn id(&self) -> u32 {
        schema_id(&self.header).unwrap_or_default()
    }

    pub fn schema(&self) -> &Schema {
        &self.schema
    }

    /// Returns the full name of the Protobuf message that is sent unless an event selects another.
    pub fn message(&self) -> Option<&str> {
        match &self.target {
            #[cfg(feature = "schemas")]
            Target::Protobuf(messages) => Some(messages.usual().full_name()),
            _ => None,
        }
    }

    /// Returns whether an event of this type becomes an Avro record of that name.
    pub fn has_record_for(&self, event_type: &str) -> bool {
        matches!(&self.target, Target::Avro(types) if types.has_record_for(event_type))
    }

    /// Returns what is doubtful, and the fix.
    pub fn describe(&self, doubt: Doubt) -> Option<(String, &'static str)> {
        match (&self.target, doubt) {
            (Target::Avro(types), Doubt::Unit { id, unit }) => Some((
                types.describe_other_unit(id, unit),
                "write the time as text, such as 2026-01-31T12:30:00Z (with Jackson, disable \
                 WRITE_DATES_AS_TIMESTAMPS), or as a number in the schema's unit",
            )),
            #[cfg(feature = "schemas")]
            (Target::Protobuf(messages), Doubt::Message(index)) => Some((
                messages.describe_unsent(index),
                "set `protobuf_message` to the column with the event's type, such as \
                 \"{event_type}\", or to the one message that all events are",
            )),
            _ => None,
        }
    }

    /// Appends the record for a JSON payload. After an error `out` is as before.
    pub fn encode(&self, json: &[u8], out: &mut Vec<u8>) -> Result<(), Mismatch> {
        self.encode_event(Event::default(), json, out, &mut Vec::new())
    }

    /// Encodes a payload as the type that its event names, and replaces `doubts` with its own.
    pub fn encode_event(
        &self,
        event: Event<'_>,
        json: &[u8],
        out: &mut Vec<u8>,
        doubts: &mut Vec<Doubt>,
    ) -> Result<(), Mismatch> {
        match self.attempt(event, json, false, out, doubts) {
            Err(mismatch) if !mismatch.is_explained() => {
                self.attempt(event, json, true, out, doubts)
            }
            result => result,
        }
    }

    /// Does the same if the payload fits, and spends nothing on the reason if it does not.
    pub fn try_event(
        &self,
        event: Event<'_>,
        json: &[u8],
        out: &mut Vec<u8>,
        doubts: &mut Vec<Doubt>,
    ) -> bool {
        self.attempt(event, json, false, out, doubts).is_ok()
    }

    /// Appends the record for a key, which is text and not JSON. The text counts as the first of
    /// these that fits: a JSON object, a string, a number or boolean.
    pub fn encode_key(&self, key: &[u8], out: &mut Vec<u8>) -> Result<(), Mismatch> {
        if self.schema.is_bytes() {
            return append(out, |out| {
                out.extend_from_slice(&self.header);
                out.extend_from_slice(key);
                Ok(())
            });
        }
        let text = str::from_utf8(key).map_err(|_| Mismatch::new("the key is not UTF-8"))?;
        let is_object = text.starts_with('{');
        if is_object && self.only_field.is_some() {
            return self.encode(key, out);
        }
        if is_object && self.fits_key(key, out) {
            return Ok(());
        }
        KEY.with_borrow_mut(|json| {
            self.key_as_json(text, Kind::String, json);
            if self.fits_key(json, out) {
                return Ok(());
            }
            if is_object {
                return self.encode(key, out);
            }
            if matches!(text, "true" | "false") || Number::parse(text).is_some() {
                self.key_as_json(text, Kind::Number, json);
            }
            self.encode(json, out)
        })
    }

    fn fits_key(&self, json: &[u8], out: &mut Vec<u8>) -> bool {
        self.try_event(Event::default(), json, out, &mut Vec::new())
    }

    fn key_as_json(&self, key: &str, kind: Kind, json: &mut Vec<u8>) {
        json.clear();
        json.shrink_to(KEEP_MEMORY_UP_TO);
        if let Some(name) = &self.only_field {
            json.push(b'{');
            text::write_key(json, name);
        }
        if kind == Kind::String {
            text::write_string(json, key);
        } else {
            json.extend_from_slice(key.as_bytes());
        }
        if self.only_field.is_some() {
            json.push(b'}');
        }
    }

    /// Encodes once. Unless it must `explain`, Avro spends nothing on the text of an error.
    fn attempt(
        &self,
        event: Event<'_>,
        json: &[u8],
        explain: bool,
        out: &mut Vec<u8>,
        doubts: &mut Vec<Doubt>,
    ) -> Result<(), Mismatch> {
        doubts.clear();
        MEMORY.with_borrow_mut(|memory| {
            let (tape, stack) = memory;
            let result = append(out, |out| {
                let document = tape.parse(json)?;
                let value = document.root();
                out.extend_from_slice(&self.header);
                match &self.target {
                    Target::Avro(types) => {
                        let mode = avro::Mode {
                            drop_unknown_fields: self.drop_unknown_fields,
                            truncate_times: self.truncate_times,
                            event_type: event.event_type,
                            explain,
                            is_default: false,
                        };
                        avro::encode(types, types.root(), value, mode, stack, out, doubts)
                    }
                    #[cfg(feature = "schemas")]
                    Target::Protobuf(messages) => {
                        let message = messages.select(event, out, doubts)?;
                        protobuf::encode(message, value, self.drop_unknown_fields, out)
                    }
                    #[cfg(feature = "schemas")]
                    Target::Json(schema) => {
                        schema.validate(value)?;
                        out.extend_from_slice(json);
                        Ok(())
                    }
                }
            });
            if json.len() > KEEP_MEMORY_UP_TO {
                *memory = Default::default();
            }
            result
        })
    }
}

/// Returns what follows the header.
fn body(record: &[u8]) -> Result<&[u8], Mismatch> {
    if schema_id(record).is_none() {
        return Err(Mismatch::new(
            "the record does not begin with a zero byte and a schema id",
        ));
    }
    if record.len() > MAX_PAYLOAD_BYTES {
        return Err(Mismatch::too_large());
    }
    Ok(&record[HEADER_BYTES..])
}

/// Keeps what `write` appends only if it succeeds within the size limit.
fn append(
    out: &mut Vec<u8>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), Mismatch>,
) -> Result<(), Mismatch> {
    let start = out.len();
    let mut result = write(out);
    if result.is_ok() && out.len() - start > MAX_PAYLOAD_BYTES {
        result = Err(Mismatch::too_large());
    }
    if result.is_err() {
        out.truncate(start);
    }
    result
}
