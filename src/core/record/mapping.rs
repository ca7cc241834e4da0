//! A configured table: which one it is, what its columns are for, and what its records look like.

use serde::Deserialize;

use crate::{
    base::table_name::TableName,
    core::record::{
        own_messages::is_reserved, path::column_of, routing::Route, schemas::rule::Rules,
        shape::Field, topic_template::Template,
    },
};

/// What a column is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    EventId,
    AggregateType,
    AggregateId,
    AggregateVersion,
    EventType,
    SchemaVersion,
    Payload,
    Headers,
    OccurredAt,
}

impl Role {
    pub const ALL: [Role; 9] = [
        Role::EventId,
        Role::AggregateType,
        Role::AggregateId,
        Role::AggregateVersion,
        Role::EventType,
        Role::SchemaVersion,
        Role::Payload,
        Role::Headers,
        Role::OccurredAt,
    ];

    /// Its name in the configuration, in headers and in the envelope.
    pub fn name(self) -> &'static str {
        match self {
            Role::EventId => "event_id",
            Role::AggregateType => "aggregate_type",
            Role::AggregateId => "aggregate_id",
            Role::AggregateVersion => "aggregate_version",
            Role::EventType => "event_type",
            Role::SchemaVersion => "schema_version",
            Role::Payload => "payload",
            Role::Headers => "headers",
            Role::OccurredAt => "occurred_at",
        }
    }
}

/// Headers that tell where a record comes from.
pub const WAL_POSITION: &str = "wal_position";
pub const WAL_TIMELINE: &str = "wal_timeline";
pub const WALPOST_REPLAY: &str = "walpost_replay";

/// The event's time, where the record has that of its sending.
pub const OCCURRED_AT: &str = "occurred_at";
/// Says `unknown` if the timestamp of a repeated row is the time at which it was read.
pub const WALPOST_TIME: &str = "walpost_time";

/// How the names of walpost's own headers begin, apart from those of roles.
pub const RESERVED_HEADERS: &str = "walpost_";

/// The roles that are sent as headers of their own, in their order.
const WALPOST_HEADERS: [(Role, &str); 5] = [
    (Role::EventId, "event_id"),
    (Role::AggregateType, "aggregate_type"),
    (Role::AggregateVersion, "aggregate_version"),
    (Role::EventType, "event_type"),
    (Role::SchemaVersion, "schema_version"),
];
const DEBEZIUM_HEADERS: [(Role, &str); 1] = [(Role::EventId, "id")];

/// Keys of the envelope that are no role's.
pub const TRACE_ID: &str = "trace_id";
pub const PAYLOAD_BASE64: &str = "payload_base64";

/// Which columns the table has and what becomes of them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preset {
    #[default]
    Walpost,
    /// The default columns and headers of Debezium's outbox event router.
    Debezium,
}

/// What the record's value is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Format {
    /// The payload's bytes, exactly as PostgreSQL gives them.
    #[default]
    Raw,
    /// A JSON object of the event's columns and its payload.
    Envelope,
    /// CloudEvents 1.0, binary content mode: attributes in headers, the payload's own bytes.
    Cloudevents,
    /// CloudEvents 1.0, structured content mode: one JSON object.
    CloudeventsStructured,
    /// What Debezium's outbox event router makes of columns with placement `envelope`.
    DebeziumEnvelope,
    /// The payload, encoded with a registry's schema, in Confluent's wire format. So are the next two.
    Avro,
    Protobuf,
    JsonSchema,
}

impl Format {
    /// Returns whether the value is encoded with a schema from the registry.
    pub fn is_registered(self) -> bool {
        matches!(self, Format::Avro | Format::Protobuf | Format::JsonSchema)
    }
}

/// How a key or value is written: as one of Kafka Connect's converters would.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Encoding {
    /// The column's text, or the bytes of a bytea.
    #[default]
    Text,
    /// `JsonConverter` with `schemas.enable=false`.
    Json,
    /// `JsonConverter` as it is by default.
    JsonWithSchema,
}

/// Whose text of a value a header or key has.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ColumnText {
    #[default]
    Postgres,
    Connect,
}

/// A column that has no role of its own.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "a table such as { column = \"tenant\", placement = \"header\" }"
)]
pub struct Additional {
    pub column: String,
    pub placement: Placement,
    /// Its name in the record; empty: the column's.
    #[serde(rename = "as", default)]
    pub alias: String,
    #[serde(default)]
    pub missing: Missing,
    /// If `column` is a path.
    #[serde(skip)]
    pub last_step: Option<String>,
}

impl Additional {
    /// Its name in the record.
    pub fn name(&self) -> &str {
        if self.alias.is_empty() {
            self.last_step.as_ref().unwrap_or(&self.column)
        } else {
            &self.alias
        }
    }

    /// The same where the table is known: a column's own name may look like a path.
    pub fn name_of(&self, field: Field) -> &str {
        match self.alias.is_empty() && !field.is_json_path() {
            true => &self.column,
            false => self.name(),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Placement {
    Header,
    /// A field of the envelope, or an extension attribute of a CloudEvent.
    Envelope,
    /// The number of the record's partition.
    Partition,
}

/// What a table without the column means.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Missing {
    #[default]
    Error,
    Ignore,
}

/// What a record that can never be delivered does to the rows behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnPoison {
    /// Later rows of its key wait behind its letter, in order.
    #[default]
    HoldKey,
    /// Later rows of its key pass.
    Skip,
    /// Settle what is before it and end with exit code 5.
    Stop,
}

/// One configured table.
#[derive(Debug)]
pub struct Mapping {
    /// A hash of the table's settings. A dead letter with another one is mapped again.
    pub fingerprint: i64,
    /// A hash of the settings that give all of a record but its topic and key.
    pub content_fingerprint: i64,
    pub table: TableName,
    pub preset: Preset,
    /// A SQL condition that the rows which are this publisher's events meet; `None`: all are.
    pub condition: Option<String>,
    /// The same for the events of all shards.
    pub table_condition: Option<String>,
    /// A SQL condition for the rows that are not marked as sent; `None`: walpost marks no rows.
    pub unsent: Option<String>,
    /// The SQL assignments that mark a row as sent.
    pub mark_sent: Option<String>,
    /// The column of each role, by `Role as usize`.
    pub roles: [Option<String>; Role::ALL.len()],
    pub route: Route,
    /// `None`: records have no key.
    pub key: Option<String>,
    /// Instead of role `occurred_at`.
    pub timestamp: Option<String>,
    pub tracing: Option<String>,
    pub format: Format,
    pub key_encoding: Encoding,
    pub value_encoding: Encoding,
    /// The name of the value's schema, instead of its type's.
    pub schema_name: Option<Template>,
    pub column_text: ColumnText,
    pub decode_base64: bool,
    pub on_poison: OnPoison,
    /// The column that orders reads of the table itself; empty: none.
    pub order_by: String,
    /// Messages of prefix `walpost` are mapped like the table's rows.
    pub messages: bool,
    /// So are the application's own messages with these prefixes.
    pub message_prefixes: Vec<String>,
    pub tombstone_on_empty: bool,
    pub expand_json: bool,
    /// Fields of a JSON payload that are left out.
    pub drop_nulls: bool,
    pub drop_empty_arrays: bool,
    /// Attribute `source` of CloudEvents.
    pub source: Template,
    pub additional: Vec<Additional>,
    /// Names and values, in the order of the names.
    pub constant_headers: Vec<(String, String)>,
    /// Each record with a value has header `content-type`, because the broker has a place for it.
    pub names_content_type: bool,
    /// `None`: payloads have no schema.
    pub schemas: Option<Rules>,
}

impl Mapping {
    /// Returns the SQL condition for the rows that the broker may lack, if the table has key `unsent`. That includes the rows
    /// for which the key is NULL, so an index of the unsent rows does not find them.
    pub fn maybe_unsent(&self) -> Option<String> {
        Some(format!("({}) IS NOT FALSE", self.unsent.as_ref()?))
    }

    /// Records' keys are encoded with a schema. Dead letters and held keys have the plain key, which
    /// needs no registry and does not change with the schema's version.
    pub fn encodes_key(&self) -> bool {
        self.schemas.as_ref().is_some_and(|it| it.key.is_some())
    }

    /// A column gives the record's partition.
    pub fn chooses_partition(&self) -> bool {
        let mut additional = self.additional.iter();
        additional.any(|one| one.placement == Placement::Partition)
    }

    pub fn is_cloudevents(&self) -> bool {
        matches!(
            self.format,
            Format::Cloudevents | Format::CloudeventsStructured
        )
    }

    /// Some events have no row.
    pub fn takes_messages(&self) -> bool {
        self.messages || !self.message_prefixes.is_empty()
    }

    /// Whether `message_prefixes` covers this prefix of a logical message.
    pub fn lists_prefix(&self, prefix: &[u8]) -> bool {
        let is_listed = |listed: &String| match listed.strip_suffix('*') {
            Some(beginning) => prefix.starts_with(beginning.as_bytes()),
            None => prefix == listed.as_bytes(),
        };
        self.message_prefixes.iter().any(is_listed) && !is_reserved(prefix)
    }

    /// Records depend on the types that Kafka Connect gives the columns.
    pub fn has_connect_types(&self) -> bool {
        [self.key_encoding, self.value_encoding] != [Encoding::Text; 2]
            || self.column_text == ColumnText::Connect
    }

    /// The column that has this role.
    pub fn column(&self, role: Role) -> Option<&str> {
        self.roles[role as usize].as_deref()
    }

    /// Returns the column by which commands select the rows of a time.
    pub fn time_column(&self) -> Option<&str> {
        self.column(Role::OccurredAt).or(self.timestamp.as_deref())
    }

    /// Every column or path that must exist, some perhaps twice.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        let additional = self.additional.iter();
        let source = self.is_cloudevents().then(|| self.source.columns());
        self.roles
            .iter()
            .flatten()
            .map(String::as_str)
            .chain(self.route.template.columns())
            .chain(self.key.as_deref())
            .chain(self.timestamp.as_deref())
            .chain(self.tracing.as_deref())
            .chain(source.into_iter().flatten())
            .chain(self.schema_name.iter().flat_map(Template::columns))
            .chain(self.schemas.iter().flat_map(Rules::columns))
            .chain(
                additional
                    .filter(|a| a.missing == Missing::Error)
                    .map(|a| a.column.as_str()),
            )
    }

    /// Returns the columns and paths of topic and key.
    pub fn address_columns(&self) -> impl Iterator<Item = &str> {
        self.route.template.columns().chain(self.key.as_deref())
    }

    /// The columns behind those that a table lacks.
    pub fn lacking(&self, exists: impl Fn(&str) -> bool + Copy) -> impl Iterator<Item = &str> {
        let columns = self.columns().map(move |name| column_of(name, exists));
        columns.filter(move |column| !exists(column))
    }

    /// Every column that becomes something: those, and others that a table may lack.
    pub fn all_columns(&self) -> impl Iterator<Item = &str> {
        let additional = self.additional.iter();
        self.columns().chain(additional.map(|a| a.column.as_str()))
    }

    /// The roles that are sent as headers, with the headers' names.
    pub fn headers(&self) -> &'static [(Role, &'static str)] {
        match self.preset {
            Preset::Walpost => &WALPOST_HEADERS,
            Preset::Debezium => &DEBEZIUM_HEADERS,
        }
    }

    /// Returns the names of the additional headers that have the event id too.
    pub fn additional_id_headers(&self) -> impl Iterator<Item = &str> {
        let has_id = |one: &&Additional| {
            one.placement == Placement::Header && self.column(Role::EventId) == Some(&one.column)
        };
        self.additional.iter().filter(has_id).map(Additional::name)
    }

    /// Records tell where in the log they come from. Those of the router have its headers and no more.
    pub fn includes_position(&self) -> bool {
        self.preset == Preset::Walpost
    }

    /// A NULL column is a null header, as the router sends it; otherwise it has none.
    pub fn sends_null_headers(&self) -> bool {
        self.preset == Preset::Debezium
    }

    /// Headers that only walpost sets: entries of the JSON column with these names are dropped.
    pub fn is_built_in(&self, name: &[u8]) -> bool {
        let is = |known: &str| known.as_bytes() == name;
        // With a constant list in each arm, the compiler tests the length once instead of looping.
        let is_of_role = match self.preset {
            Preset::Walpost => WALPOST_HEADERS.iter().any(|(_, header)| is(header)),
            Preset::Debezium => DEBEZIUM_HEADERS.iter().any(|(_, header)| is(header)),
        };
        is_of_role
            || is(WALPOST_REPLAY)
            || is(OCCURRED_AT)
            || self.includes_position() && (is(WAL_POSITION) || is(WAL_TIMELINE))
            || self.is_cloudevents() && (name.starts_with(b"ce_") || is("content-type"))
    }

    /// Headers that the configuration adds: what wrote the JSON column does not choose them.
    pub fn adds_header(&self, name: &[u8]) -> bool {
        let mut constants = self.constant_headers.iter();
        self.has_column(name) || constants.any(|(constant, _)| constant.as_bytes() == name)
    }

    /// Headers that come from a column of their own.
    pub fn has_column(&self, name: &[u8]) -> bool {
        let mut additional = self.additional.iter();
        additional.any(|one| one.placement == Placement::Header && one.name().as_bytes() == name)
    }
}
