use serde_json::{Value, json};

use super::*;
use crate::codec::{
    Encoder, Format, Options, Purpose, Schema,
    tests::{assert_has, body, encoder, refusal},
};

const PROTO: &str = "syntax = \"proto3\"; package shop; message Placed { string id = 1; Line line = 2; }
    message Cancelled { string id = 1; map<string, string> tags = 2; message Late { string id = 1; } } message Line {}";

fn record(name: &str, fields: Value) -> Value {
    let field = |(name, kind): (&String, &Value)| json!({"name": name, "type": kind});
    let fields: Vec<_> = fields.as_object().unwrap().iter().map(field).collect();
    json!({"type": "record", "name": name, "namespace": "shop", "fields": fields})
}

fn events() -> Value {
    json!([
        record("Shipped", json!({"id": "int", "carrier": "string"})),
        record("Cancelled", json!({"id": "int"})),
    ])
}

fn time(name: &str) -> Value {
    let is_int = matches!(name, "date" | "time-millis");
    json!({"type": if is_int { "int" } else { "long" }, "logicalType": name})
}

fn avro(schema: &Value) -> Encoder {
    encoder(Format::Avro, &schema.to_string())
}

/// Returns the innermost name of the record's type, or the error, and the texts of the doubts.
fn sent(encoder: &Encoder, event: Event<'_>, json: &str) -> (String, Vec<String>) {
    let (mut out, mut doubts) = (Vec::new(), Vec::new());
    if let Err(why) = encoder.encode_event(event, json.as_bytes(), &mut out, &mut doubts) {
        return (why.to_string(), Vec::new());
    }
    let names = encoder.schema().decode(&out, &mut Vec::new()).unwrap();
    let doubts = doubts.iter().map(|it| encoder.describe(*it).unwrap().0);
    (names.branch.or(names.message).unwrap(), doubts.collect())
}

fn of_type(event_type: &str) -> Event<'_> {
    Event {
        event_type,
        message: None,
    }
}

#[test]
fn the_events_type_selects_the_branch() {
    let union = avro(&events());
    for (event_type, json, expected) in [
        ("Shipped", r#"{"id":1}"#, "$.carrier: the field is missing"),
        ("shop.Shipped", r#"{"id":1}"#, "$.carrier"),
        ("com.acme.Events$Shipped", r#"{"id":1}"#, "$.carrier"),
        ("Cancelled", r#"{"id":1,"carrier":"x"}"#, "$.carrier"),
        ("Shipped", r#"{"id":1,"carrier":"x"}"#, "shop.Shipped"),
        ("Shipped", r#"{"Cancelled":{"id":1}}"#, "shop.Cancelled"),
        ("NotShipped", r#"{"id":1}"#, "shop.Cancelled"),
        ("", r#"{"id":1}"#, "shop.Cancelled"),
    ] {
        assert_has(&sent(&union, of_type(event_type), json).0, expected);
    }
}

#[test]
fn the_type_selects_in_an_envelope_but_not_inside_an_event() {
    let (one, two) = (r#"{"a":{"id":1}}"#, r#"{"a":{"id":1},"b":{"id":1}}"#);
    let again = json!(["Shipped", "Cancelled"]);
    let list = json!({"type": "array", "items": events()});
    for (name, fields, json, expected) in [
        ("Envelope", json!({"a": events()}), one, "$.a.carrier"),
        (
            "other.Shipped",
            json!({"a": [record("other.A", json!({"id": "int"})), record("shop.Shipped", json!({}))]}),
            one,
            "other.A",
        ),
        (
            "Change",
            json!({"a": events(), "b": again}),
            two,
            "shop.Change",
        ),
        (
            "Batch",
            json!({"a": list}),
            r#"{"a":[{"id":1}]}"#,
            "shop.Batch",
        ),
    ] {
        let encoder = avro(&record(name, fields));
        assert_has(&sent(&encoder, of_type("Shipped"), json).0, expected);
    }
}

#[test]
fn a_subject_or_a_column_names_the_message() {
    let first = encoder(Format::Protobuf, PROTO);
    for (subject, expected) in [
        ("shop.Cancelled", Some("shop.Cancelled")),
        ("orders-shop.Cancelled", Some("shop.Cancelled")),
        (":.team:orders-Cancelled", Some("shop.Cancelled")),
        ("shop.Cancelled.Late", Some("shop.Cancelled.Late")),
        ("shop.NotCancelled", None),
        ("Cancelled-value", None),
    ] {
        let found = first.schema().message_of_subject(subject);
        assert_eq!(found.as_deref(), expected, "{subject}");
    }
    for (message, expected) in [
        ("Cancelled", "shop.Cancelled"),
        ("shop.Cancelled.Late", "shop.Cancelled.Late"),
        ("Lost", "gives Lost, but the schema has only shop.Placed"),
    ] {
        let event = Event {
            message: Some(message),
            ..Event::default()
        };
        assert_has(&sent(&first, event, r#"{"id":"1"}"#).0, expected);
    }
    let (name, doubts) = sent(&first, of_type("Cancelled"), "{}");
    assert_eq!(name, "shop.Placed");
    assert_has(&doubts[0], "names message shop.Cancelled");
    for wrapped in ["Placed", "Line"] {
        assert_eq!(sent(&first, of_type(wrapped), "{}").1, [""; 0]);
    }
}

#[test]
fn a_recent_time_in_another_unit_is_doubted() {
    let millis = time("timestamp-millis");
    let list = json!({"type": "array", "items": millis});
    let tried =
        json!([record("A", json!({"a": millis, "b": "int"})), {"type": "map", "values": "double"}]);
    for (kind, value, unit) in [
        (&millis, "1769860800.000000000", Some("seconds")),
        (&millis, "1769860800000000", Some("microseconds")),
        (
            &json!(["null", time("timestamp-micros")]),
            "1769860800000",
            Some("milliseconds"),
        ),
        (&time("date"), "1769860800", Some("seconds")),
        (&list, "[1769860800]", Some("seconds")),
        (&millis, "1769860800000", None),
        (&millis, "\"1970-01-21T00:00:00Z\"", None),
        (&tried, r#"{"a":1769860800,"b":0.5}"#, None),
    ] {
        let encoder = avro(&record("Visit", json!({"at": kind})));
        let (name, doubts) = sent(&encoder, Event::default(), &format!("{{\"at\":{value}}}"));
        assert_eq!((&*name, doubts.len()), ("shop.Visit", unit.iter().count()));
        if let Some(unit) = unit {
            assert_has(
                &doubts[0],
                &format!("field at of shop.Visit seems to hold {unit}"),
            );
        }
    }
}

#[test]
fn a_time_is_cut_off_only_on_request() {
    let options = Options {
        truncate_times: true,
        ..Options::default()
    };
    let cutting = |exact: &Encoder| Encoder::new(exact.schema(), 7, &options).unwrap();
    for (name, given, cut) in [
        (
            "timestamp-millis",
            r#""2026-01-31T12:00:00.206866566+01:00""#,
            r#""2026-01-31T11:00:00.206Z""#,
        ),
        ("timestamp-millis", r#""1969-12-31T23:59:59.9999Z""#, "-1"),
        ("timestamp-millis", "-0.1", "-1"),
        ("timestamp-millis", "1769860800206.866", "1769860800206"),
        (
            "local-timestamp-micros",
            r#""1970-01-01 00:00:00.000001999""#,
            "1",
        ),
        ("time-millis", r#""23:59:59.9999""#, "86399999"),
    ] {
        let exact = avro(&json!(["null", time(name)]));
        assert_has(&refusal(&exact, given), "time_precision = \"truncate\"");
        assert_eq!(body(&cutting(&exact), given), body(&exact, cut), "{given}");
    }
    let millis = cutting(&avro(&time("timestamp-millis")));
    assert_has(&refusal(&millis, "1769860800.206866566"), "another unit");
    let either = avro(&json!([time("time-millis"), "string"]));
    let text = r#""12:00:00.0001""#;
    assert_eq!(body(&cutting(&either), text), body(&either, text));
}

#[test]
fn a_hyphen_beside_a_class_is_literal() {
    let schema = json!({
        "properties": {"enum": {"pattern": r"^[\w-\.]+$"}, "c": {"const": {"pattern": r"[\w-x]"}}},
        "patternProperties": {r"^x[+-\d]$": {"pattern": r"^\d-[a-c]$"}},
    });
    let encoder = encoder(Format::JsonSchema, &schema.to_string());
    body(
        &encoder,
        r#"{"enum":"a.b-c","x-":"1-b","c":{"pattern":"[\\w-x]"}}"#,
    );
    assert_has(&refusal(&encoder, r#"{"enum":"a b"}"#), "$.enum");
    assert_has(&refusal(&encoder, r#"{"x-":"1--"}"#), "x-");
}

#[test]
fn a_decoder_takes_a_schema_whose_faults_do_not_matter() {
    let decimal = |precision: u32, scale: i32| {
        let kind = json!({"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale});
        record("R", json!({"a": kind})).to_string()
    };
    let options = "syntax = \"proto3\"; package shop; option (a) = 1; message R { option (b) = 1;
        int32 a = 1 [(c).min = 1, json_name = \"x\"]; enum E { option (d) = 1; Z = 0 [(e) = 1]; } }";
    let unusable = r#"{"title": "shop.R", "pattern": "(", "$ref": "other"}"#;
    for (format, text, bytes, expected) in [
        (
            Format::Avro,
            &*decimal(64, 127),
            &[2, 7][..],
            r#"{"a":"Bw=="}"#,
        ),
        (Format::Avro, &decimal(64, -127), &[2, 7], r#"{"a":"Bw=="}"#),
        (Format::Avro, &decimal(131_089, 1), &[2, 7], r#"{"a":0.7}"#),
        (Format::Protobuf, options, &[0, 8, 7], r#"{"a":7}"#),
        (Format::JsonSchema, unusable, b"{}", "{}"),
    ] {
        assert!(Schema::compile(format, text, &[]).is_err(), "{text}");
        let schema = Schema::compile_for(Purpose::Decoding, format, text, &[]).unwrap();
        let (record, mut json) = ([&[0, 0, 0, 0, 1], bytes].concat(), Vec::new());
        let names = schema.decode(&record, &mut json).unwrap();
        assert_eq!(String::from_utf8(json).unwrap(), expected);
        assert_eq!(names.message.as_deref(), Some("shop.R"));
    }
}
