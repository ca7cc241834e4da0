//! Makes the mapping of a configured table, and refuses one that could not work.

use std::{
    hash::{DefaultHasher, Hasher as _},
    sync::Arc,
};

use super::{Config, Outbox, Problem, outbox::Fields, schemas};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
        uri::RESERVED,
    },
    core::record::{
        mapping::{
            Additional, Encoding, Format, Mapping, OCCURRED_AT, PAYLOAD_BASE64, Placement, Preset,
            RESERVED_HEADERS, Role, TRACE_ID,
        },
        own_messages::is_reserved,
        path::Path,
        routing::{Rewrite, Route},
        topic_template::{Part, TOPIC_NAMES, Template, is_valid_topic},
    },
    stop,
};

/// Attributes of a CloudEvent that no additional column gives: roles do, or the headers, which have the trace context.
const CLOUDEVENTS: [&str; 10] = [
    "specversion",
    "id",
    "source",
    "type",
    "subject",
    "time",
    "data",
    "data_base64",
    "traceparent",
    "tracestate",
];

const MAX_CONSTANT_HEADER_BYTES: usize = 16 << 10;

/// The configured tables, in their order.
pub fn mappings(config: &Config) -> Result<Vec<Arc<Mapping>>, Stop> {
    let shared = |(index, outbox)| {
        mapping(outbox, index).map(|mut mapping| {
            mapping.names_content_type = config.rabbitmq.is_some();
            mapping.fingerprint ^= i64::from(mapping.names_content_type);
            mapping.content_fingerprint ^= i64::from(mapping.names_content_type);
            Arc::new(mapping)
        })
    };
    let mappings = config.outbox.iter().enumerate().map(shared);
    mappings
        .collect::<Result<_, _>>()
        .map_err(|problem| stop!(Exit::Usage, "{problem}"))
}

/// Builds the mapping of one table. `index`: which `[[outbox]]` it is, for messages.
pub fn mapping(outbox: &Outbox, index: usize) -> Result<Mapping, Problem> {
    let path = format!("outbox.{index}");
    let some = |name: &str| Some(name.to_owned()).filter(|name| !name.is_empty());
    let columns = outbox.columns.clone();
    let source = match outbox.cloudevents_source.as_str() {
        "" => Template::literal(&source_of(&outbox.table)),
        text => source_template(text)
            .map_err(|why| Problem::new(format!("{path}.cloudevents_source"), why))?,
    };
    let named = |one: &Additional| Additional {
        last_step: Path::parse(&one.column).map(|path| path.last_step().to_owned()),
        ..one.clone()
    };
    let mut mapping = Mapping {
        fingerprint: fingerprint(outbox),
        content_fingerprint: 0,
        table: outbox.table.clone(),
        preset: outbox.preset,
        condition: outbox.row_filter(),
        table_condition: some(&outbox.condition),
        unsent: some(&outbox.unsent),
        mark_sent: some(&outbox.mark_sent),
        roles: [
            columns.event_id,
            columns.aggregate_type,
            columns.aggregate_id,
            columns.aggregate_version,
            columns.event_type,
            columns.schema_version,
            columns.payload,
            columns.headers,
            columns.occurred_at,
        ],
        route: route(outbox, &path)?,
        key: some(&outbox.key),
        timestamp: some(&outbox.timestamp_column),
        tracing: some(&outbox.tracing_column),
        format: outbox.format,
        key_encoding: outbox.key_encoding,
        value_encoding: outbox.value_encoding,
        schema_name: schema_name(outbox, &path)?,
        column_text: outbox.column_text,
        decode_base64: outbox.decode_base64,
        on_poison: outbox.on_poison,
        order_by: outbox.order_by.clone(),
        messages: outbox.messages,
        message_prefixes: outbox.message_prefixes.clone(),
        tombstone_on_empty: outbox.tombstone_on_empty,
        expand_json: outbox.expand_json,
        drop_nulls: outbox.json_nulls == Some(Fields::Drop),
        drop_empty_arrays: outbox.json_empty_arrays == Some(Fields::Drop),
        source,
        additional: outbox.additional.iter().map(named).collect(),
        constant_headers: outbox.constant_headers.clone().into_iter().collect(),
        names_content_type: false,
        schemas: schemas::rules(outbox, &path)?,
    };
    check(&mapping, outbox, &path)?;
    mapping.content_fingerprint = content_fingerprint(&mapping);
    Ok(mapping)
}

/// Hashes all settings, so that none can be forgotten. Another version of walpost may get another
/// hash, which only has it make the same records again.
fn fingerprint(outbox: &Outbox) -> i64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(format!("{outbox:?}").as_bytes());
    hasher.finish().cast_signed()
}

/// Hashes the settings that give a record's value, headers, time and partition. The result must
/// outlast an upgrade: a record without its whole row cannot be made again.
fn content_fingerprint(mapping: &Mapping) -> i64 {
    // All fields are named, so that a new one needs a decision.
    let Mapping {
        fingerprint: _,
        content_fingerprint: _,
        table: _,
        condition: _,
        table_condition: _,
        unsent: _,
        mark_sent: _,
        route: _,
        key: _,
        key_encoding: _,
        on_poison: _,
        order_by: _,
        messages: _,
        message_prefixes: _,
        names_content_type: _,
        preset,
        roles,
        timestamp,
        tracing,
        format,
        value_encoding,
        schema_name,
        column_text,
        decode_base64,
        tombstone_on_empty,
        expand_json,
        drop_nulls,
        drop_empty_arrays,
        source,
        additional,
        constant_headers,
        schemas,
    } = mapping;
    let source = mapping.is_cloudevents().then(|| source.parts());
    let schema_name = schema_name.as_ref().map(Template::parts);
    let has_schemas = schemas.is_some();
    let mut text = format!(
        "{preset:?} {roles:?} {timestamp:?} {tracing:?} {format:?} {value_encoding:?} {schema_name:?} {column_text:?} {decode_base64} \
         {tombstone_on_empty} {expand_json} {drop_nulls} {drop_empty_arrays} {source:?} {additional:?} {has_schemas}"
    );
    if !constant_headers.is_empty() {
        text = format!("{text} {constant_headers:?}");
    }
    // FNV-1a: the standard library's hasher may change with the compiler.
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    text.bytes().fold(0xcbf2_9ce4_8422_2325, step).cast_signed()
}

/// Refuses keys that would have no effect, or that the format has no place for.
fn check(mapping: &Mapping, outbox: &Outbox, path: &str) -> Result<(), Problem> {
    let problem = |key: &str, why: &str| Err(Problem::new(format!("{path}.{key}"), why));
    if mapping.is_cloudevents() {
        for role in [Role::EventId, Role::EventType] {
            if mapping.column(role).is_none() {
                let name = role.name();
                let why = format!(
                    "a CloudEvent needs an id and a type, but columns.{name} is switched off"
                );
                return problem("format", &why);
            }
        }
    } else if !outbox.cloudevents_source.is_empty() {
        return problem(
            "cloudevents_source",
            "applies only to formats cloudevents and cloudevents-structured",
        );
    }
    if mapping.column(Role::Payload).is_none()
        && matches!(mapping.format, Format::Raw | Format::Cloudevents)
    {
        let why = "is switched off, and in formats raw and cloudevents the payload is the record's whole value: each record would \
            be a tombstone, which deletes its key. Name a column, or set `format` to \"envelope\" or \"cloudevents-structured\"";
        return problem("columns.payload", why);
    }
    let mut columns: Vec<_> = mapping.roles.iter().flatten().collect();
    columns.sort();
    if let Some(pair) = columns.windows(2).find(|pair| pair[0] == pair[1])
        && mapping.messages
    {
        let why = format!(
            "column {} has two roles, and an event of walpost.emit, which has no row, has a value for each: give each role its own column, or \
             remove `messages`",
            pair[0]
        );
        return problem("messages", &why);
    }
    check_encodings(mapping, outbox).or_else(|(key, why)| problem(key, why))?;
    for prefix in &mapping.message_prefixes {
        if is_reserved(prefix.as_bytes()) {
            let why = format!(
                "{prefix:?} is a prefix of walpost's own messages: remove it; `messages = true` publishes those of walpost.emit"
            );
            return problem("message_prefixes", &why);
        }
        if prefix.is_empty() || prefix.strip_suffix('*').unwrap_or(prefix).contains('*') {
            let why = format!(
                "{prefix:?} is neither a prefix such as \"order\", nor the beginning of some, such as \"shop.*\""
            );
            return problem("message_prefixes", &why);
        }
    }
    let prunes = mapping.drop_nulls || mapping.drop_empty_arrays;
    if mapping.expand_json && mapping.format.is_registered() && !prunes {
        let why = "has no effect, as the payload is read as JSON anyway: remove it";
        return problem("expand_json", why);
    }
    if mapping.expand_json && mapping.format == Format::Raw && !prunes {
        let why = "has no effect in format raw, which sends text unchanged: remove it, or set json_nulls or json_empty_arrays to \
            \"drop\"";
        return problem("expand_json", why);
    }
    for (number, one) in mapping.additional.iter().enumerate() {
        check_additional(mapping, number, one)
            .or_else(|why| problem(&format!("additional.{number}"), &why))?;
    }
    check_constant_headers(mapping).or_else(|why| problem("constant_headers", &why))
}

fn check_constant_headers(mapping: &Mapping) -> Result<(), String> {
    let mut bytes = 0;
    for (name, value) in &mapping.constant_headers {
        if name.trim().is_empty() {
            return Err("a header's name is empty".into());
        }
        if mapping.is_built_in(name.as_bytes()) || name.starts_with(RESERVED_HEADERS) {
            return Err(format!(
                "header {name} is reserved for walpost itself: choose another name"
            ));
        }
        if mapping.has_column(name.as_bytes()) {
            return Err(format!(
                "header {name} already comes from a column in `additional`: remove one of the two"
            ));
        }
        bytes += name.len() + value.len();
    }
    if bytes > MAX_CONSTANT_HEADER_BYTES {
        return Err(format!(
            "names and values have {bytes} bytes, and at most {MAX_CONSTANT_HEADER_BYTES} are allowed, as each record carries them"
        ));
    }
    Ok(())
}

/// The error is the key that is at fault, and why.
fn check_encodings(mapping: &Mapping, outbox: &Outbox) -> Result<(), (&'static str, &'static str)> {
    let is_json = mapping.value_encoding != Encoding::Text;
    let is_envelope = mapping.format == Format::DebeziumEnvelope;
    let has_payload = mapping.column(Role::Payload).is_some();
    let expands = outbox.expands_for_connect();
    let prunes = mapping.drop_nulls || mapping.drop_empty_arrays;
    Err(
        if mapping.key_encoding != Encoding::Text && mapping.key.is_none() {
            (
                "key_encoding",
                "has no effect, as records have no key: remove it, or set `key`",
            )
        } else if is_json && mapping.format != Format::Raw && !is_envelope {
            (
                "value_encoding",
                "applies only to formats raw and debezium-envelope: remove it, or change `format`",
            )
        } else if is_envelope && !is_json {
            (
                "format",
                "debezium-envelope is written as Kafka Connect's JSON: set `value_encoding` to \"json\" or \"json-with-schema\"",
            )
        } else if !has_payload && (is_envelope || mapping.decode_base64) {
            (
                "columns.payload",
                "is switched off, but decode_base64 and format debezium-envelope need a payload: name a column",
            )
        } else if !outbox.value_schema_name.is_empty()
            && mapping.value_encoding != Encoding::JsonWithSchema
        {
            (
                "value_schema_name",
                "applies only to `value_encoding = \"json-with-schema\"`: remove it",
            )
        } else if mapping.decode_base64 && (mapping.expand_json || (prunes && !expands)) {
            (
                "decode_base64",
                "gives bytes, on which expand_json, json_nulls and json_empty_arrays have no effect: remove those",
            )
        } else if expands && !mapping.drop_empty_arrays {
            (
                "json_empty_arrays",
                "cannot be \"keep\" with this value_encoding, as Kafka Connect has no type for an empty array: remove it",
            )
        } else if is_json && !expands && prunes {
            (
                "value_encoding",
                "sends the payload as a string, on which json_nulls and json_empty_arrays have no effect: set `expand_json = true`, or remove them",
            )
        } else {
            return Ok(());
        },
    )
}

fn check_additional(mapping: &Mapping, number: usize, one: &Additional) -> Result<(), String> {
    let (column, name) = (&one.column, one.name());
    if column.is_empty() {
        return Err("`column` is empty".into());
    }
    let earlier = &mapping.additional[..number];
    // A common name among the router's additional fields.
    let is_routers = mapping.preset == Preset::Debezium && name == OCCURRED_AT;
    match one.placement {
        Placement::Header if mapping.is_built_in(name.as_bytes()) && !is_routers => Err(format!(
            "header {name} is set by walpost itself: choose another name with `as`"
        )),
        Placement::Header
            if earlier
                .iter()
                .any(|e| e.placement == Placement::Header && e.name() == name) =>
        {
            Err(format!(
                "header {name} is already used: choose another name with `as`"
            ))
        }
        Placement::Header => Ok(()),
        Placement::Partition if !one.alias.is_empty() => {
            Err("a partition has no name: remove `as`".into())
        }
        Placement::Partition if earlier.iter().any(|e| e.placement == Placement::Partition) => {
            Err("an earlier column already sets the record's partition".into())
        }
        Placement::Partition => Ok(()),
        Placement::Envelope if mapping.format == Format::Raw => Err(format!(
            "format raw has no envelope for column {column}: set `format`, or `placement = \"header\"`"
        )),
        Placement::Envelope if mapping.format.is_registered() => Err(format!(
            "the value is the payload alone, with no envelope for column {column}: set `placement = \"header\"`"
        )),
        Placement::Envelope
            if earlier
                .iter()
                .any(|e| e.placement == Placement::Envelope && e.name() == name) =>
        {
            Err(format!(
                "{name} is already used: choose another name with `as`"
            ))
        }
        Placement::Envelope if mapping.format == Format::DebeziumEnvelope => match name {
            "payload" => {
                Err("payload is a key of the envelope itself: choose another name with `as`".into())
            }
            _ => Ok(()),
        },
        Placement::Envelope if mapping.format == Format::Envelope => {
            let is_role = Role::ALL.iter().any(|role| role.name() == name);
            match is_role || [TRACE_ID, PAYLOAD_BASE64].contains(&name) {
                true => Err(format!(
                    "{name} is a key of the envelope itself: choose another name with `as`"
                )),
                false => Ok(()),
            }
        }
        Placement::Envelope => {
            let legal = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit();
            match name.bytes().all(legal) && !CLOUDEVENTS.contains(&name) {
                true => Ok(()),
                false => Err(format!(
                    "{name} cannot be an additional attribute of a CloudEvent: choose with `as` a name of lower-case letters and digits \
                     that walpost doesn't set itself"
                )),
            }
        }
    }
}

/// `path` is that of the `[[outbox]]`, for messages.
fn route(outbox: &Outbox, path: &str) -> Result<Route, Problem> {
    let template = match outbox.topic_column.as_str() {
        "" => Template::parse(&outbox.topic)
            .map_err(|error| Problem::new(format!("{path}.topic"), error.to_string()))?,
        column => Template::column(column),
    };
    let rewrite = match (
        outbox.topic_regex.as_str(),
        outbox.topic_replacement.as_str(),
    ) {
        ("", "") => None,
        ("", _) => {
            return Err(Problem::new(
                format!("{path}.topic_replacement"),
                "belongs to `topic_regex`, which is not set",
            ));
        }
        (_, "") => {
            return Err(Problem::new(
                format!("{path}.topic_regex"),
                "needs `topic_replacement`, which gives the topic's name, such as \"orders.$1\"",
            ));
        }
        (regex, replacement) => {
            let rewrite = Rewrite::new(regex, replacement);
            Some(rewrite.map_err(|(key, why)| Problem::new(format!("{path}.{key}"), why))?)
        }
    };
    let route = Route {
        template,
        listed: outbox.topics.clone(),
        rewrite,
    };
    check_listed(&route, outbox).map_err(|why| Problem::new(format!("{path}.topics"), why))?;
    Ok(route)
}

/// Refuses an entry of `topics` that names no topic, or that no row can reach.
fn check_listed(route: &Route, outbox: &Outbox) -> Result<(), String> {
    for (name, topic) in &route.listed {
        if !is_valid_topic(topic) {
            return Err(format!(
                "the topic of {name:?}, {topic:?}, is not a valid topic name: use {TOPIC_NAMES}"
            ));
        }
        if !route.may_fill_to(name) {
            let column = route.template.columns().next();
            return Err(format!(
                "{name:?} would never apply, because entries are compared with the whole result of `topic`, which is {:?}: write such a \
                 result, or set `topic = \"{{{}}}\"` to list that column's values",
                outbox.topic,
                column.unwrap_or("COLUMN")
            ));
        }
    }
    Ok(())
}

/// `path` is that of the `[[outbox]]`, for messages.
fn schema_name(outbox: &Outbox, path: &str) -> Result<Option<Template>, Problem> {
    let TableName { schema, name } = &outbox.table;
    match outbox.value_schema_name.as_str() {
        "" => Ok((outbox.format == Format::DebeziumEnvelope)
            .then(|| Template::literal(&format!("{schema}.{name}.Value")))),
        text => Template::parse(text)
            .map(Some)
            .map_err(|error| Problem::new(format!("{path}.value_schema_name"), error.to_string())),
    }
}

/// What the file gives for `source`. The columns' texts are escaped, its own text has to be fit.
fn source_template(text: &str) -> Result<Template, String> {
    let template = Template::parse(text).map_err(|error| error.to_string())?;
    for part in template.parts() {
        if let Part::Literal(literal) = part
            && let Some(c) = literal.chars().find(|c| !is_of_uri(*c))
        {
            return Err(format!(
                "must be a URI reference: write {c:?} percent-encoded"
            ));
        }
    }
    Ok(template)
}

/// <https://www.rfc-editor.org/rfc/rfc3986#section-2>
fn is_of_uri(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~:/?#[]@!$&'()*+,;=%".contains(c)
}

/// `/schema.table`, as a reference may be written.
fn source_of(table: &TableName) -> String {
    let mut text = String::from("/");
    for part in [&table.schema, ".", &table.name] {
        text.extend(percent_encoding::utf8_percent_encode(part, RESERVED));
    }
    text
}
