//! One `[[outbox]]`: which table, and what its columns become. What the file leaves out, the preset
//! fills in.

pub(super) mod delayed;

use std::{fmt, time::Duration};

use serde::{
    Deserialize, Deserializer,
    de::{Error, Visitor},
};

use super::{
    Shard,
    schemas::{self, EncryptionRules, KeyFormat, TimePrecision, UnknownFields},
    units,
};
use crate::{
    base::table_name::TableName,
    core::record::{
        mapping::{Additional, ColumnText, Encoding, Format, OnPoison, Preset},
        path::Path,
    },
};

/// A table to publish. Empty text stands for "none" throughout.
#[derive(Clone, Debug, Deserialize)]
#[serde(try_from = "Written")]
pub struct Outbox {
    pub table: TableName,
    pub preset: Preset,
    /// Key `where`: a SQL condition that the rows which are events meet.
    pub condition: String,
    /// Key `postgres.shard`.
    pub shard: Option<Shard>,
    /// Template: `{column}` is that column's text, doubled braces are literal.
    pub topic: String,
    /// The column whose text is the topic's name, instead of the template.
    pub topic_column: String,
    /// Matched against the whole of what template or column give; no match leaves it as it is.
    pub topic_regex: String,
    /// What a match becomes: `$1`, `${1}` and `${name}` are the expression's groups, `$$` is a dollar.
    pub topic_replacement: String,
    /// The column that becomes the record's key.
    pub key: String,
    pub format: Format,
    /// Template of the subject in the registry; `{topic}` is the record's topic.
    pub subject: String,
    /// `latest`, `newest-fitting`, a number, or `{column}`.
    pub subject_version: String,
    /// Fields of a payload that its schema lacks.
    pub unknown_fields: UnknownFields,
    pub time_precision: TimePrecision,
    pub encryption_rules: EncryptionRules,
    /// Template of the message's name, instead of the subject's or the schema's first one.
    pub protobuf_message: String,
    pub key_format: KeyFormat,
    pub key_subject: String,
    pub key_subject_version: String,
    /// A folder with a JSON Schema file for each event type and schema version.
    pub schemas: String,
    pub key_encoding: Encoding,
    pub value_encoding: Encoding,
    /// Template of the name that the value's schema has.
    pub value_schema_name: String,
    pub column_text: ColumnText,
    /// The payload is base64, and stands for those bytes.
    pub decode_base64: bool,
    pub on_poison: OnPoison,
    /// The column that orders reads of the table itself; needed by those commands alone.
    pub order_by: String,
    /// Instead of `cleanup.keep`.
    pub keep: Option<Duration>,
    /// The table in which events wait until they are due.
    pub delayed: Option<TableName>,
    /// Transactional logical messages of prefix `walpost` are mapped like the table's rows.
    pub messages: bool,
    /// So are JSON objects in messages of these prefixes. A final `*` stands for any rest.
    pub message_prefixes: Vec<String>,
    /// The record's timestamp, instead of role `occurred_at`: a time, or milliseconds since 1970.
    pub timestamp_column: String,
    /// A serialized trace context (`java.util.Properties`): one header for each of its entries.
    pub tracing_column: String,
    /// A payload that is empty or blank is sent as a null value.
    pub tombstone_on_empty: bool,
    /// A text payload that holds a JSON object or array is JSON.
    pub expand_json: bool,
    /// Fields of a JSON payload that are null.
    pub json_nulls: Fields,
    /// Fields of a JSON payload that are empty arrays.
    pub json_empty_arrays: Fields,
    /// Attribute `source` of CloudEvents: a template of a URI reference; empty: made of the table's name.
    pub cloudevents_source: String,
    pub additional: Vec<Additional>,
    pub columns: Columns,
}

impl Outbox {
    /// Returns the SQL condition for the rows that this publisher has: those of its shard that meet
    /// key `where`. `None`: all rows.
    pub fn row_filter(&self) -> Option<String> {
        let shard = self.shard.map(|shard| shard.condition(&self.key));
        match (shard, self.condition.as_str()) {
            (shard, "") => shard,
            (None, condition) => Some(condition.to_owned()),
            (Some(shard), condition) => Some(format!("{shard} AND ({condition})")),
        }
    }

    /// Some events have no row.
    pub fn takes_messages(&self) -> bool {
        self.messages || !self.message_prefixes.is_empty()
    }

    /// The payload goes through the expansion of Debezium's router, if it is an object.
    pub fn expands_for_connect(&self) -> bool {
        let payload = self.columns.payload.as_deref();
        self.value_encoding != Encoding::Text
            && (self.expand_json
                || !self.message_prefixes.is_empty()
                || payload.and_then(Path::parse).is_some())
    }
}

/// What becomes of certain fields of a JSON payload.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fields {
    #[default]
    Keep,
    /// Left out, and the payload is rewritten without them.
    Drop,
}

/// The column of each role; `None`: the role is switched off.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Columns {
    pub event_id: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_version: Option<String>,
    pub event_type: Option<String>,
    pub schema_version: Option<String>,
    pub payload: Option<String>,
    pub headers: Option<String>,
    pub occurred_at: Option<String>,
}

impl Columns {
    fn of(preset: Preset) -> Columns {
        let column = |name: &str| Some(name.to_owned());
        match preset {
            Preset::Walpost => Columns {
                event_id: column("event_id"),
                aggregate_type: column("aggregate_type"),
                aggregate_id: column("aggregate_id"),
                aggregate_version: column("aggregate_version"),
                event_type: column("event_type"),
                schema_version: column("schema_version"),
                payload: column("payload"),
                headers: column("headers"),
                occurred_at: column("occurred_at"),
            },
            Preset::Debezium => Columns {
                event_id: column("id"),
                aggregate_type: column("aggregatetype"),
                aggregate_id: column("aggregateid"),
                aggregate_version: None,
                event_type: column("type"),
                schema_version: None,
                payload: column("payload"),
                headers: None,
                occurred_at: None,
            },
        }
    }
}

/// What the file says, before the preset fills it in.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
struct Written {
    table: TableName,
    #[serde(default)]
    preset: Preset,
    #[serde(default, rename = "where")]
    condition: String,
    topic: Option<String>,
    #[serde(default)]
    topic_column: String,
    #[serde(default)]
    topic_regex: String,
    #[serde(default)]
    topic_replacement: String,
    key: Option<String>,
    #[serde(default)]
    format: Format,
    #[serde(default)]
    subject: String,
    #[serde(default, deserialize_with = "schemas::version")]
    subject_version: String,
    #[serde(default)]
    unknown_fields: UnknownFields,
    #[serde(default)]
    time_precision: TimePrecision,
    #[serde(default)]
    encryption_rules: EncryptionRules,
    #[serde(default)]
    protobuf_message: String,
    #[serde(default)]
    key_format: KeyFormat,
    #[serde(default)]
    key_subject: String,
    #[serde(default, deserialize_with = "schemas::version")]
    key_subject_version: String,
    #[serde(default)]
    schemas: String,
    #[serde(default)]
    key_encoding: Encoding,
    #[serde(default)]
    value_encoding: Encoding,
    #[serde(default)]
    value_schema_name: String,
    #[serde(default)]
    column_text: ColumnText,
    #[serde(default)]
    decode_base64: bool,
    #[serde(default)]
    on_poison: OnPoison,
    order_by: Option<String>,
    #[serde(default, deserialize_with = "units::duration_or_empty")]
    keep: Option<Duration>,
    #[serde(default, deserialize_with = "table_or_empty")]
    delayed: Option<TableName>,
    #[serde(default)]
    messages: bool,
    #[serde(default)]
    message_prefixes: Vec<String>,
    #[serde(default)]
    timestamp_column: String,
    #[serde(default)]
    tracing_column: String,
    #[serde(default)]
    tombstone_on_empty: bool,
    #[serde(default)]
    expand_json: bool,
    json_nulls: Option<Fields>,
    json_empty_arrays: Option<Fields>,
    #[serde(default)]
    cloudevents_source: String,
    #[serde(default)]
    additional: Vec<Additional>,
    #[serde(default)]
    columns: WrittenColumns,
}

fn table_or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<TableName>, D::Error> {
    match String::deserialize(from)?.as_str() {
        "" => Ok(None),
        name => TableName::parse(name).map(Some).map_err(D::Error::custom),
    }
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct WrittenColumns {
    event_id: Option<Column>,
    aggregate_type: Option<Column>,
    aggregate_id: Option<Column>,
    aggregate_version: Option<Column>,
    event_type: Option<Column>,
    schema_version: Option<Column>,
    payload: Option<Column>,
    headers: Option<Column>,
    occurred_at: Option<Column>,
}

enum Column {
    Named(String),
    Off,
}

impl<'de> Deserialize<'de> for Column {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct NameOrFalse;
        impl Visitor<'_> for NameOrFalse {
            type Value = Column;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a column's name, or false to switch the role off")
            }
            fn visit_str<E: Error>(self, name: &str) -> Result<Column, E> {
                match name {
                    "" => Err(E::custom(
                        "a column's name cannot be empty; false switches the role off",
                    )),
                    name => Ok(Column::Named(name.into())),
                }
            }
            fn visit_bool<E: Error>(self, on: bool) -> Result<Column, E> {
                match on {
                    false => Ok(Column::Off),
                    true => Err(E::custom("write the column's name, or leave the role out")),
                }
            }
        }
        deserializer.deserialize_any(NameOrFalse)
    }
}

impl WrittenColumns {
    fn over(self, mut columns: Columns) -> Columns {
        let lay = |role: &mut Option<String>, written| match written {
            None => {}
            Some(Column::Off) => *role = None,
            Some(Column::Named(name)) => *role = Some(name),
        };
        lay(&mut columns.event_id, self.event_id);
        lay(&mut columns.aggregate_type, self.aggregate_type);
        lay(&mut columns.aggregate_id, self.aggregate_id);
        lay(&mut columns.aggregate_version, self.aggregate_version);
        lay(&mut columns.event_type, self.event_type);
        lay(&mut columns.schema_version, self.schema_version);
        lay(&mut columns.payload, self.payload);
        lay(&mut columns.headers, self.headers);
        lay(&mut columns.occurred_at, self.occurred_at);
        columns
    }
}

impl TryFrom<Written> for Outbox {
    type Error = String;

    fn try_from(written: Written) -> Result<Outbox, String> {
        let columns = written.columns.over(Columns::of(written.preset));
        let routed_by = || {
            columns.aggregate_type.clone().ok_or_else(|| {
                "columns.aggregate_type is switched off, so set `topic` or `topic_column`"
                    .to_owned()
            })
        };
        let (topic, topic_column) = match (written.topic.unwrap_or_default(), written.topic_column)
        {
            (topic, column) if !topic.is_empty() && !column.is_empty() => {
                return Err(
                    "`topic` and `topic_column` exclude each other: set one of them".into(),
                );
            }
            (topic, column) if topic.is_empty() && column.is_empty() => {
                // An expression is for what routes, not for a name that was made of it.
                match written.topic_regex.is_empty() {
                    true => (format!("outbox.event.{{{}}}", routed_by()?), column),
                    false => (topic, routed_by()?),
                }
            }
            given => given,
        };
        let order_by = || match written.preset {
            Preset::Walpost => "seq".into(),
            Preset::Debezium => String::new(),
        };
        let mut outbox = Outbox {
            table: written.table,
            preset: written.preset,
            condition: super::condition::one_line(&written.condition)?,
            shard: None,
            topic,
            topic_column,
            topic_regex: written.topic_regex,
            topic_replacement: written.topic_replacement,
            key: written
                .key
                .unwrap_or_else(|| columns.aggregate_id.clone().unwrap_or_default()),
            format: written.format,
            subject: written.subject,
            subject_version: written.subject_version,
            unknown_fields: written.unknown_fields,
            time_precision: written.time_precision,
            encryption_rules: written.encryption_rules,
            protobuf_message: written.protobuf_message,
            key_format: written.key_format,
            key_subject: written.key_subject,
            key_subject_version: written.key_subject_version,
            schemas: written.schemas,
            key_encoding: written.key_encoding,
            value_encoding: written.value_encoding,
            value_schema_name: written.value_schema_name,
            column_text: written.column_text,
            decode_base64: written.decode_base64,
            on_poison: written.on_poison,
            order_by: written.order_by.unwrap_or_else(order_by),
            keep: written.keep,
            delayed: written.delayed,
            messages: written.messages,
            message_prefixes: written.message_prefixes,
            timestamp_column: written.timestamp_column,
            tracing_column: written.tracing_column,
            tombstone_on_empty: written.tombstone_on_empty,
            expand_json: written.expand_json,
            json_nulls: written.json_nulls.unwrap_or_default(),
            json_empty_arrays: written.json_empty_arrays.unwrap_or_default(),
            cloudevents_source: written.cloudevents_source,
            additional: written.additional,
            columns,
        };
        if outbox.expands_for_connect() {
            outbox.json_nulls = written.json_nulls.unwrap_or(Fields::Drop);
            outbox.json_empty_arrays = written.json_empty_arrays.unwrap_or(Fields::Drop);
        }
        Ok(outbox)
    }
}
