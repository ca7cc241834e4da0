//! Formats a row as a line of JSON, which has its record or the reason why it has none.

use crate::{
    codec::schema_id,
    config::Config,
    core::{
        record::{
            event_time::own_time,
            headers::Headers,
            json::{self, Object},
            mapper::{Mapper, Record},
            row::{Origin, OutboxRow, Unmappable},
            schemas::cache::is_of_setup,
            shape::Shape,
        },
        sink::{
            Fault,
            rabbitmq::{
                Message, Routing,
                message::{FRAME_MAX, Limits},
            },
        },
        wal::{
            pgoutput::Tuple,
            position::{PgTime, Position},
        },
    },
    registry::Source,
    sink::profile::Profile,
};

pub struct LineFormatter {
    mapper: Mapper,
    schemas: Source,
    sink: &'static Profile,
    /// The sink's client refuses larger records.
    max_bytes: usize,
    /// Only RabbitMQ has a routing.
    routing: Option<Routing>,
}

/// Why a record would not be published.
struct Poison {
    code: String,
    text: String,
}

impl LineFormatter {
    pub fn new(config: &Config) -> LineFormatter {
        let sink = Profile::of(config);
        LineFormatter {
            mapper: Mapper::default(),
            schemas: Source::new(config),
            sink,
            max_bytes: (sink.size_limit)(config),
            routing: config.rabbitmq.as_ref().and_then(|one| one.routing().ok()),
        }
    }

    pub fn set_timeline(&mut self, timeline: u32) {
        self.mapper.set_timeline(timeline);
    }

    /// Fetches the schemas that the row needs. Fails if the registry is down.
    pub fn load_schemas(&mut self, shape: &Shape, tuple: Tuple<'_>) -> anyhow::Result<()> {
        match OutboxRow::new(shape, tuple) {
            Ok(row) => self.schemas.load(&mut self.mapper, &row),
            Err(_) => Ok(()),
        }
    }

    /// Appends the row's line, without a newline. Only a row of the stream has a position.
    pub fn append(
        &mut self,
        shape: &Shape,
        tuple: Tuple<'_>,
        origin: Origin,
        position: Position,
        committed_at: PgTime,
        to: &mut Vec<u8>,
    ) {
        let row = OutboxRow::new(shape, tuple);
        let mut line = Object::new(to);
        match origin {
            Origin::Stream => json::text(line.key("position"), &position.to_string()),
            _ => line.key("position").extend(b"null"),
        }
        json::text(line.key("outbox"), &shape.mapping.table.to_string());
        let event_id = row.as_ref().ok().and_then(OutboxRow::event_id);
        write_bytes(&mut line, "event_id", event_id);
        let row = match row {
            Ok(row) => row,
            Err(fault) => {
                return write_unmappable(line, None, None, committed_at.unix_millis(), &fault);
            }
        };
        let fault = match self.mapper.record(&row, origin, position, committed_at) {
            Ok(record) => {
                let poison = match &self.routing {
                    Some(routing) => write_route(&mut line, &record, routing, self.max_bytes),
                    None => size_poison(&record, self.sink, self.max_bytes),
                };
                if shape.mapping.format.is_registered() {
                    return write_encoded_record(line, record, poison, shape, &self.schemas);
                }
                return write_record(line, &record, poison);
            }
            Err(fault) => fault,
        };
        let time = own_time(&row, committed_at).unwrap_or_else(|| committed_at.unix_millis());
        let topic = self.mapper.topic(&row).ok().map(str::to_owned);
        let key = self.mapper.key(&row).ok().flatten();
        write_unmappable(line, topic.as_deref(), key, time, &fault);
    }
}

/// Completes the line of a row that has a record.
fn write_record(mut line: Object<'_>, record: &Record<'_>, poison: Option<Poison>) {
    json::text(line.key("topic"), record.topic);
    write_bytes(&mut line, "key", record.key);
    write_headers(line.key("headers"), record.headers);
    write_bytes(&mut line, "value", record.payload);
    line.key("timestamp")
        .extend(record.timestamp.to_string().into_bytes());
    match record.partition {
        None => line.key("partition").extend(b"null"),
        Some(partition) => line
            .key("partition")
            .extend(partition.to_string().into_bytes()),
    }
    end_with_poison(line, poison);
}

/// Completes the line of a record with schemas. Key and value appear as a consumer decodes them.
/// Their bytes are under `encoded`.
fn write_encoded_record(
    mut line: Object<'_>,
    record: Record<'_>,
    poison: Option<Poison>,
    shape: &Shape,
    schemas: &Source,
) {
    let key = record.key.filter(|_| shape.mapping.encodes_key());
    let mut object = Object::new(line.key("encoded"));
    let [key, value] = [("key", key), ("value", record.payload)].map(|(name, bytes)| {
        let (bytes, id) = bytes.zip(bytes.and_then(schema_id))?;
        let mut part = Object::new(object.key(name));
        part.key("schema_id").extend(id.to_string().into_bytes());
        json::base64(part.key("base64"), bytes);
        part.end();
        // A part that cannot be decoded is shown as bytes.
        schemas.to_json(bytes).ok()?
    });
    object.end();
    let decoded = Record {
        key: key.as_deref().or(record.key),
        payload: value.as_deref().or(record.payload),
        ..record
    };
    write_record(line, &decoded, poison);
}

/// Completes the line of a row that has no record.
fn write_unmappable(
    mut line: Object<'_>,
    topic: Option<&str>,
    key: Option<&[u8]>,
    timestamp: i64,
    fault: &Unmappable,
) {
    match topic {
        Some(topic) => json::text(line.key("topic"), topic),
        None => line.key("topic").extend(b"null"),
    }
    write_bytes(&mut line, "key", key);
    line.key("headers").extend(b"null");
    line.key("value").extend(b"null");
    line.key("timestamp")
        .extend(timestamp.to_string().into_bytes());
    line.key("partition").extend(b"null");
    let (code, text) = (fault.code.to_owned(), fault.text.clone());
    end_with_poison(line, Some(Poison { code, text }));
}

fn end_with_poison(mut line: Object<'_>, poison: Option<Poison>) {
    let to = line.key("poison");
    match poison {
        None => to.extend(b"null"),
        Some(Poison { code, text }) => {
            let mut object = Object::new(to);
            let class = if is_of_setup(&code) { "setup" } else { "event" };
            json::text(object.key("class"), class);
            json::text(object.key("code"), &code);
            json::text(object.key("text"), &text);
            object.end();
        }
    }
    line.end();
}

/// Writes a field as text, or under `<name>_base64` if it is not UTF-8.
fn write_bytes(line: &mut Object<'_>, name: &str, value: Option<&[u8]>) {
    match value.map(|value| (value, std::str::from_utf8(value))) {
        None => line.key(name).extend(b"null"),
        Some((_, Ok(text))) => json::text(line.key(name), text),
        Some((value, Err(_))) => json::base64(line.key(&format!("{name}_base64")), value),
    }
}

fn write_headers(to: &mut Vec<u8>, headers: &Headers) {
    to.push(b'[');
    for (number, (name, value)) in headers.iter().enumerate() {
        if number > 0 {
            to.push(b',');
        }
        to.push(b'[');
        json::text(to, &String::from_utf8_lossy(name));
        to.push(b',');
        match value.map(|value| (value, std::str::from_utf8(value))) {
            None => to.extend(b"null"),
            Some((_, Ok(text))) => json::text(to, text),
            Some((value, Err(_))) => {
                let mut object = Object::new(to);
                json::base64(object.key("base64"), value);
                object.end();
            }
        }
        to.push(b']');
    }
    to.push(b']');
}

/// Adds the record's exchange and routing key, and returns why the record cannot be an AMQP message.
fn write_route(
    line: &mut Object<'_>,
    record: &Record<'_>,
    routing: &Routing,
    body: usize,
) -> Option<Poison> {
    let mut address = Default::default();
    let message = routing.render(record, &mut address).and_then(|()| {
        json::text(line.key("exchange"), &address.exchange);
        json::text(line.key("routing_key"), &address.routing_key);
        let frame_max = FRAME_MAX as usize;
        Message::new(&address, record, None, Limits { frame_max, body })
    });
    let Fault { code, text, .. } = message.err()?;
    Some(Poison { code, text })
}

/// Returns the poison of a record that is too large for the sink.
fn size_poison(record: &Record<'_>, sink: &Profile, max_bytes: usize) -> Option<Poison> {
    let size = record.size();
    let Fault { code, text, .. } = (size > max_bytes).then(|| (sink.too_large)(size, max_bytes))?;
    Some(Poison { code, text })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::core::{
        record::{relations::Relations, tests::mapping},
        wal::{
            pgoutput::{Column, Relation},
            position::Lsn,
        },
    };

    fn line(values: &[(&str, u32, Option<&str>)], max_bytes: usize) -> Value {
        let mapping = mapping(
            "table = \"outbox\"\ntopic = \"t.{event_type}\"\ncolumns = { aggregate_type = false, aggregate_version = false, \
             schema_version = false, occurred_at = false }",
        );
        let mut relations = Relations::new(vec![mapping]);
        let column = |(name, type_oid, _): &(&str, u32, Option<&str>)| Column {
            name: (*name).into(),
            type_oid: *type_oid,
        };
        let _ = relations.learn(
            &Relation {
                id: 1,
                namespace: "public".into(),
                name: "outbox".into(),
                columns: values.iter().map(column).collect(),
            },
            crate::core::wal::position::Lsn::ZERO,
        );
        let Some(crate::core::record::relations::Table::Ours(shape)) = relations.table(1) else {
            panic!()
        };
        let mut tuple = (values.len() as u16).to_be_bytes().to_vec();
        for (_, _, value) in values {
            match value {
                None => tuple.push(b'n'),
                Some(text) => {
                    tuple.push(b't');
                    tuple.extend((text.len() as u32).to_be_bytes());
                    tuple.extend(text.as_bytes());
                }
            }
        }
        let position = Position {
            commit: Lsn::new(0x16B_3748),
            ordinal: 3,
        };
        let mut formatter = LineFormatter {
            mapper: Mapper::default(),
            schemas: Source::new(&Config::default()),
            sink: Profile::of(&Config::default()),
            max_bytes,
            routing: None,
        };
        let mut to = Vec::new();
        formatter.append(
            shape,
            Tuple::from_bytes(&tuple),
            Origin::Stream,
            position,
            PgTime::new(0),
            &mut to,
        );
        serde_json::from_slice(&to).unwrap()
    }

    fn row<'a>(
        payload: Option<&'a str>,
        headers: Option<&'a str>,
        kind: Option<&'a str>,
    ) -> [(&'a str, u32, Option<&'a str>); 5] {
        [
            ("event_id", 25, Some("e")),
            ("aggregate_id", 25, Some("k")),
            ("event_type", 25, kind),
            ("payload", 17, payload),
            ("headers", 3802, headers),
        ]
    }

    #[test]
    fn a_line_tells_the_record_or_why_there_is_none() {
        let good = row(Some("\\x61"), Some("{\"h\": null}"), Some("x"));
        assert_eq!(
            line(&good, 1000),
            json!({
                "position": "0/16B3748:3", "outbox": "public.outbox", "event_id": "e", "topic": "t.x", "key": "k",
                "headers": [["event_id", "e"], ["event_type", "x"], ["wal_position", "0/16B3748:3"], ["h", null]],
                "value": "a", "timestamp": 946_684_800_000i64, "partition": null, "poison": null,
            })
        );
        let bytes = line(&row(Some("\\xff00"), None, Some("x")), 1000);
        assert_eq!(
            (&bytes["value_base64"], bytes.get("value")),
            (&json!("/wA="), None)
        );
        let null = line(&row(None, None, Some("x")), 1000);
        assert_eq!(null["value"], Value::Null);

        let large = line(&good, 90);
        assert_eq!(large["poison"]["code"], "MESSAGE_SIZE_TOO_LARGE");
        assert_eq!(large["value"], "a");
        let bad = line(&row(None, Some("[1]"), Some("x")), 1000);
        let expected = json!({"class": "event", "code": "headers_not_an_object", "text": "headers is not a JSON object, nor a list of objects with `key` and `value`"});
        assert_eq!(bad["poison"], expected);
        assert_eq!(
            (&bad["topic"], &bad["key"], &bad["headers"]),
            (&json!("t.x"), &json!("k"), &Value::Null)
        );
        let nowhere = line(&row(None, None, None), 1000);
        assert_eq!(
            (&nowhere["topic"], &nowhere["poison"]["code"]),
            (&Value::Null, &json!("topic_null"))
        );
    }
}
