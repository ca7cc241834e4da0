//! One `[[outbox]]`: which table, and what its columns become. What the file leaves out, the preset
//! fills in.

pub(super) mod delayed;

use std::{collections::BTreeMap, fmt, time::Duration};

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
#[serde(remote = "Self", deny_unknown_fields, expecting = "a table")]
pub struct Outbox {
    pub table: TableName,
    #[serde(default)]
    pub preset: Preset,
    /// Key `where`: a SQL condition that the rows which are events meet.
    #[serde(default, rename = "where")]
    pub condition: String,
    /// A SQL condition for the rows that are not marked as sent. Empty: walpost marks no rows.
    #[serde(default)]
    pub unsent: String,
    /// The SQL assignments that mark a row as sent. It is set if and only if `unsent` is.
    #[serde(default)]
    pub mark_sent: String,
    /// Key `postgres.shard`.
    #[serde(skip)]
    pub shard: Option<Shard>,
    /// Template: `{column}` is that column's text, doubled braces are literal.
    #[serde(default)]
    pub topic: String,
    /// The column whose text is the topic's name, instead of the template.
    #[serde(default)]
    pub topic_column: String,
    /// The topic for each of these results of the template or column. `topic_regex` gets the others.
    #[serde(default, deserialize_with = "topic_names")]
    pub topics: BTreeMap<String, String>,
    /// Matched against the whole of what template or column give; no match leaves it as it is.
    #[serde(default)]
    pub topic_regex: String,
    /// What a match becomes: `$1`, `${1}` and `${name}` are the expression's groups, `$$` is a dollar.
    #[serde(default)]
    pub topic_replacement: String,
    /// The column that becomes the record's key.
    #[serde(skip)]
    pub key: String,
    #[serde(default, rename = "key")]
    written_key: Option<String>,
    #[serde(default)]
    pub format: Format,
    /// Template of the subject in the registry; `{topic}` is the record's topic.
    #[serde(default)]
    pub subject: String,
    /// `latest`, `newest-fitting`, a number, or `{column}`.
    #[serde(default, deserialize_with = "schemas::version")]
    pub subject_version: String,
    /// Fields of a payload that its schema lacks.
    #[serde(default)]
    pub unknown_fields: UnknownFields,
    #[serde(default)]
    pub time_precision: TimePrecision,
    #[serde(default)]
    pub encryption_rules: EncryptionRules,
    /// Template of the message's name, instead of the subject's or the schema's first one.
    #[serde(default)]
    pub protobuf_message: String,
    #[serde(default)]
    pub key_format: KeyFormat,
    #[serde(default)]
    pub key_subject: String,
    #[serde(default, deserialize_with = "schemas::version")]
    pub key_subject_version: String,
    /// A folder with a JSON Schema file for each event type and schema version.
    #[serde(default)]
    pub schemas: String,
    #[serde(default)]
    pub key_encoding: Encoding,
    #[serde(default)]
    pub value_encoding: Encoding,
    /// Template of the name that the value's schema has.
    #[serde(default)]
    pub value_schema_name: String,
    #[serde(default)]
    pub column_text: ColumnText,
    /// The payload is base64, and stands for those bytes.
    #[serde(default)]
    pub decode_base64: bool,
    #[serde(default)]
    pub on_poison: OnPoison,
    /// The column that orders reads of the table itself; needed by those commands alone.
    #[serde(skip)]
    pub order_by: String,
    #[serde(default, rename = "order_by")]
    written_order_by: Option<String>,
    /// Instead of `cleanup.keep`.
    #[serde(default, deserialize_with = "units::duration_or_empty")]
    pub keep: Option<Duration>,
    /// The table in which events wait until they are due.
    #[serde(default, deserialize_with = "table_or_empty")]
    pub delayed: Option<TableName>,
    /// Transactional logical messages of prefix `walpost` are mapped like the table's rows.
    #[serde(default)]
    pub messages: bool,
    /// So are JSON objects in messages of these prefixes. A final `*` stands for any rest.
    #[serde(default)]
    pub message_prefixes: Vec<String>,
    /// The record's timestamp, instead of role `occurred_at`: a time, or milliseconds since 1970.
    #[serde(default)]
    pub timestamp_column: String,
    /// A serialized trace context (`java.util.Properties`): one header for each of its entries.
    #[serde(default)]
    pub tracing_column: String,
    /// A payload that is empty or blank is sent as a null value.
    #[serde(default)]
    pub tombstone_on_empty: bool,
    /// A text payload that holds a JSON object or array is JSON.
    #[serde(default)]
    pub expand_json: bool,
    /// Fields of a JSON payload that are null.
    pub json_nulls: Option<Fields>,
    /// Fields of a JSON payload that are empty arrays.
    pub json_empty_arrays: Option<Fields>,
    /// Attribute `source` of CloudEvents: a template of a URI reference; empty: made of the table's name.
    #[serde(default)]
    pub cloudevents_source: String,
    #[serde(default)]
    pub additional: Vec<Additional>,
    /// Headers that each record gets, by name.
    #[serde(default)]
    pub constant_headers: BTreeMap<String, String>,
    #[serde(skip)]
    pub columns: Columns,
    #[serde(default, rename = "columns")]
    written_columns: WrittenColumns,
}

impl Outbox {
    /// Fills in what the file leaves to the preset.
    fn completed(mut self) -> Result<Outbox, String> {
        self.columns = self.written_columns.over(Columns::of(self.preset));
        self.written_columns = WrittenColumns::default();
        if !self.topic.is_empty() && !self.topic_column.is_empty() {
            return Err("`topic` and `topic_column` exclude each other: set one of them".into());
        }
        if self.topic.is_empty() && self.topic_column.is_empty() {
            let off = "columns.aggregate_type is switched off, so set `topic` or `topic_column`";
            let routed_by = self.columns.aggregate_type.clone().ok_or(off)?;
            // An expression is for what routes, not for a name that was made of it.
            if self.topic_regex.is_empty() {
                self.topic = format!("outbox.event.{{{routed_by}}}");
            } else if let Some(name) = self
                .topics
                .keys()
                .find(|it| it.starts_with("outbox.event."))
            {
                return Err(format!(
                    "{name:?} of `topics` would never apply: with `topic_regex`, entries are compared with column {routed_by} alone. \
                     Leave out \"outbox.event.\""
                ));
            } else {
                self.topic_column = routed_by;
            }
        }
        self.condition = super::condition::one_line(&self.condition)?;
        let key = self.written_key.take();
        self.key = key
            .or(self.columns.aggregate_id.clone())
            .unwrap_or_default();
        self.order_by = self.written_order_by.take().unwrap_or(match self.preset {
            Preset::Walpost => "seq".into(),
            Preset::Debezium => String::new(),
        });
        self = self.with_marking_checked()?;
        let fields = if self.expands_for_connect() {
            Fields::Drop
        } else {
            Fields::Keep
        };
        self.json_nulls.get_or_insert(fields);
        self.json_empty_arrays.get_or_insert(fields);
        Ok(self)
    }

    /// Puts `unsent` and `mark_sent` on one line each, and refuses them where they cannot work.
    fn with_marking_checked(mut self) -> Result<Outbox, String> {
        self.unsent = super::condition::normalised(&self.unsent).map_err(|why| {
            format!(
                "`unsent` {why}: write one SQL condition, such as `unsent = \"sent_at IS NULL\"`"
            )
        })?;
        self.mark_sent = super::condition::normalised(&self.mark_sent).map_err(|why| {
            format!("`mark_sent` {why}: write what follows SET in an UPDATE, such as `mark_sent = \"sent_at = now()\"`")
        })?;
        if super::condition::reads_clock(&self.unsent) {
            return Err("`unsent` depends on the time, so it is false of rows that the broker still lacks: test only the column that `mark_sent` sets".into());
        }
        if self.unsent.is_empty() != self.mark_sent.is_empty() {
            return Err("`unsent` and `mark_sent` belong together: set both or neither".into());
        }
        if self.marks_rows() && self.order_by.is_empty() {
            return Err("`unsent` needs `order_by`, because the unsent rows are published in that order: set it to a column that rises".into());
        }
        Ok(self)
    }

    /// The publisher marks published rows as sent.
    pub fn marks_rows(&self) -> bool {
        !self.unsent.is_empty()
    }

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
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Fields {
    Keep,
    /// Left out, and the payload is rewritten without them.
    Drop,
}

/// The column of each role; `None`: the role is switched off.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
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

/// TOML reads an unquoted name with dots as nested tables, which Serde's own message would not explain.
fn topic_names<'de, D: Deserializer<'de>>(from: D) -> Result<BTreeMap<String, String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(
        untagged,
        expecting = "write one topic's name in quotes, and also quote a name with dots before the `=`"
    )]
    enum Topic {
        Named(String),
    }
    let topics = BTreeMap::<String, Topic>::deserialize(from)?.into_iter();
    Ok(topics
        .map(|(name, Topic::Named(topic))| (name, topic))
        .collect())
}

fn table_or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<TableName>, D::Error> {
    match String::deserialize(from)?.as_str() {
        "" => Ok(None),
        name => TableName::parse(name).map(Some).map_err(D::Error::custom),
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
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

#[derive(Clone, Debug)]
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

impl<'de> Deserialize<'de> for Outbox {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        // This is the derived function, which `remote` makes an inherent one.
        Outbox::deserialize(from)?
            .completed()
            .map_err(D::Error::custom)
    }
}
