//! Kafka Connect's encodings and texts. `tests/golden/parity` has more, recorded from Debezium itself.

use super::*;
use crate::core::record::{column_types::Types, connect::column::Declared};

/// A row whose column `c` is as given, and may have any use.
fn record(config: &str, type_oid: u32, declared: Declared, text: Option<&str>) -> OwnedRecord {
    let mapping = mapping(&format!(
        "table = 'outbox'\npreset = 'debezium'\ntopic = 't'\n{config}\n\
         columns = {{ event_id = false, aggregate_type = false, aggregate_id = false, event_type = false, payload = 'c' }}"
    ));
    let name = "c".to_owned();
    let relation = Relation {
        id: 1,
        namespace: "public".into(),
        name: "outbox".into(),
        columns: vec![Column {
            name: name.clone(),
            type_oid,
        }],
    };
    let declared = [Declared { name, ..declared }];
    let shape = Shape::with_declared(&relation, &declared, &mapping, &Types::default());
    tell(&shape, &tuple(&[("c", type_oid, text)]), Origin::Stream).unwrap()
}

fn value(config: &str, type_oid: u32, text: Option<&str>) -> Option<String> {
    let record = record(config, type_oid, Declared::default(), text);
    record.text().map(str::to_owned)
}

#[test]
fn columns_have_connects_text_and_json() {
    const CONFIG: &str = "key = 'c'\nkey_encoding = 'json'\ncolumn_text = 'connect'\nadditional = [{ column = 'c', placement = 'header' }]";
    let numeric = Some((10 << 16) + 2 + 4);
    for (type_oid, modifier, text, header, json) in [
        (TEXT, None, "4\"2", "4\"2", r#""4\"2""#),
        (INT8, None, "-42", "-42", "-42"),
        (BOOL, None, "t", "true", "true"),
        (701, None, "10", "10.0", "10.0"),
        (700, None, "NaN", "NaN", "\"NaN\""),
        (BYTEA, None, "\\x00ff0a01", "AP8KAQ==", "\"AP8KAQ==\""),
        (1700, numeric, "10.50", "10.50", "\"BBo=\""),
        (1700, numeric, "-0.01", "-0.01", "\"/w==\""),
        (
            1700,
            None,
            "10.50",
            r#"{"scale":1,"value":"aQ=="}"#,
            r#"{"scale":1,"value":"aQ=="}"#,
        ),
        (1082, None, "1969-12-31", "-1", "-1"),
        (
            1082,
            None,
            "0044-03-15 BC",
            "0044-03-15 BC",
            "\"0044-03-15 BC\"",
        ),
        (1083, Some(3), "04:05:06.789", "14706789", "14706789"),
        (
            1266,
            None,
            "01:05:06.5+05:30",
            "19:35:06.5Z",
            "\"19:35:06.5Z\"",
        ),
        (
            1186,
            None,
            "1 mon -1 days +00:00:02",
            "2543402000000",
            "2543402000000",
        ),
        (
            1114,
            None,
            "2026-12-24 04:05:06.789",
            "1798085106789000",
            "1798085106789000",
        ),
        (
            1114,
            Some(3),
            "2026-12-24 04:05:06.789",
            "1798085106789",
            "1798085106789",
        ),
        (
            TIMESTAMPTZ,
            None,
            "2026-12-24 04:05:06+00",
            "2026-12-24T04:05:06.000000Z",
            "\"2026-12-24T04:05:06.000000Z\"",
        ),
        (
            TIMESTAMPTZ,
            Some(0),
            "2026-12-24 04:05:06+00",
            "2026-12-24T04:05:06Z",
            "\"2026-12-24T04:05:06Z\"",
        ),
        (TIMESTAMPTZ, None, "infinity", "infinity", "\"infinity\""),
        (
            1009,
            None,
            r#"{a,"c\",d",NULL,"NULL"}"#,
            r#"["a","c\",d",null,"NULL"]"#,
            r#"["a","c\",d",null,"NULL"]"#,
        ),
        (1007, None, "{{1},{2}}", "{{1},{2}}", "\"{{1},{2}}\""),
    ] {
        let declared = Declared {
            modifier,
            ..Declared::default()
        };
        let record = record(CONFIG, type_oid, declared, Some(text));
        assert_eq!(record.header("c"), Some(header), "{text}");
        assert_eq!(String::from_utf8(record.key.unwrap()).unwrap(), json);
    }
}

#[test]
fn a_keys_schema_tells_how_its_column_is_declared() {
    let uuid = r#""string","optional":false,"name":"io.debezium.data.Uuid","version":1,"default":"00000000-0000-0000-0000-000000000000""#;
    for (type_oid, not_null, default, schema) in [
        (TEXT, false, None, r#""string","optional":true"#),
        (
            TEXT,
            true,
            Some("'main'::text"),
            r#""string","optional":false,"default":"main""#,
        ),
        (
            INT8,
            true,
            Some("nextval('s'::regclass)"),
            r#""int64","optional":false,"default":0"#,
        ),
        (2950, true, Some("gen_random_uuid()"), uuid),
    ] {
        let default = default.map(str::to_owned);
        let declared = Declared {
            not_null,
            default,
            ..Declared::default()
        };
        let record = record(
            "key = 'c'\nkey_encoding = 'json-with-schema'",
            type_oid,
            declared,
            None,
        );
        let expected = format!(r#"{{"schema":{{"type":{schema}}},"payload":null}}"#);
        assert_eq!(String::from_utf8(record.key.unwrap()).unwrap(), expected);
    }
}

#[test]
fn a_payload_is_a_string_and_null_deletes_nothing_unless_asked() {
    const JSON: &str = "value_encoding = 'json'";
    assert_eq!(
        value(JSON, JSONB, Some(r#"{"n": 1}"#)).unwrap(),
        r#""{\"n\": 1}""#
    );
    assert_eq!(value(JSON, BYTEA, Some("\\x00ff")).unwrap(), "\"AP8=\"");
    assert_eq!(value(JSON, TEXT, None).unwrap(), "null");
    for blank in [None, Some(" ")] {
        let config = format!("{JSON}\ntombstone_on_empty = true");
        assert_eq!(value(&config, TEXT, blank), None);
    }
}

#[test]
fn expansion_is_the_routers() {
    const EXPAND: &str = "value_encoding = 'json'\nexpand_json = true";
    for (json, expanded) in [
        (
            r#"{"a": null, "b": [], "n": 1, "o": {}}"#,
            r#"{"n":1,"o":{}}"#,
        ),
        (
            r#"{"a": 10.50, "b": 12345678.9, "s": "\u00fc\/"}"#,
            r#"{"a":10.5,"b":1.23456789E7,"s":"ü/"}"#,
        ),
        (
            r#"{"a": [{"x": 1}, {"x": null}, null]}"#,
            r#"{"a":[{"x":1},{"x":null},null]}"#,
        ),
        (
            r#"{"a": [{"x": [], "z": null}, {"y": 2, "x": [1]}]}"#,
            r#"{"a":[{"y":null,"x":[]},{"y":2,"x":[1]}]}"#,
        ),
    ] {
        for type_oid in [JSONB, TEXT] {
            assert_eq!(value(EXPAND, type_oid, Some(json)).unwrap(), expanded);
        }
    }
    let keeps = format!("{EXPAND}\njson_nulls = 'keep'");
    let kept = value(&keeps, JSONB, Some(r#"{"a": null, "b": []}"#));
    assert_eq!(kept.unwrap(), r#"{"a":null}"#);
    let deep = format!("{}1{}", "{\"a\":".repeat(100_000), "}".repeat(100_000));
    // An operator may have edited the column of a dead letter, so even a jsonb may be broken.
    for json in [
        "[1]",
        r#"{"a": [1, 2.5]}"#,
        r#"{"a": [null]}"#,
        r#"{"a": 12345678901234567890}"#,
        &deep,
        r#"{"a": [,"#,
        "{\"",
        r#"{"a":"\"}"#,
    ] {
        let string = serde_json::to_string(json).ok();
        assert!(value(EXPAND, JSONB, Some(json)) == string, "{json:.40}");
    }
}

#[test]
fn the_envelope_has_the_payload_and_the_listed_columns() {
    let config = "format = 'debezium-envelope'\nvalue_encoding = 'json-with-schema'\nexpand_json = true\n\
        value_schema_name = 'app.{c->t}.Value'\nadditional = [{ column = 'c->t', placement = 'envelope', as = 'event_id' }]";
    let expected = concat!(
        r#"{"schema":{"type":"struct","fields":[{"type":"struct","fields":[{"type":"string","optional":true,"field":"t"},"#,
        r#"{"type":"array","items":{"type":"struct","fields":[{"type":"int32","optional":true,"field":"x"}],"optional":false,"name":"c.a"},"#,
        r#""optional":true,"field":"a"}],"optional":true,"name":"c","field":"payload"},{"type":"string","optional":true,"field":"event_id"}],"#,
        r#""optional":false,"name":"app.order.Value"},"payload":{"payload":{"t":"order","a":[{"x":1},{"x":null}]},"event_id":"order"}}"#
    );
    let json = r#"{"t": "order", "a": [{"x": 1}, {}]}"#;
    assert_eq!(value(config, JSONB, Some(json)).unwrap(), expected);
}

#[test]
fn keys_that_would_have_no_effect_are_refused() {
    for (config, key) in [
        ("key = ''\nkey_encoding = 'json'", "key_encoding"),
        (
            "format = 'envelope'\nvalue_encoding = 'json'",
            "value_encoding",
        ),
        ("format = 'debezium-envelope'", "format"),
        (
            "value_encoding = 'json'\nvalue_schema_name = 'x'",
            "value_schema_name",
        ),
        (
            "value_encoding = 'json'\njson_nulls = 'drop'",
            "value_encoding",
        ),
        (
            "value_encoding = 'json'\nexpand_json = true\njson_empty_arrays = 'keep'",
            "json_empty_arrays",
        ),
        ("decode_base64 = true\nexpand_json = true", "decode_base64"),
        (
            "decode_base64 = true\nformat = 'envelope'\ncolumns.payload = false",
            "columns.payload",
        ),
    ] {
        let error = try_mapping(&format!("table = 'outbox'\n{config}")).unwrap_err();
        assert!(error.contains(&format!("outbox.0.{key}")), "{error}");
    }
}
