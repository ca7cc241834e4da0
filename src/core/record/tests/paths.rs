//! Values inside JSON columns, base64, and the application's own messages.

use super::*;
use crate::{
    base::fuzz_tests::fuzz_text,
    core::record::{GIANT, REWORKED, giant::Conversion, path::Path},
};

/// A table of one column `c`.
const INSIDE: &str = r#"
    table = "outbox"
    preset = "debezium"
    key = "c->h->key"
    topic = "t.{c->kind}"
    columns = { event_id = "c->h->id", aggregate_type = false, aggregate_id = false, event_type = false, payload = "c->v", headers = "c->h" }
"#;

fn inside(more: &str, type_oid: u32, json: &str) -> Result<OwnedRecord, Unmappable> {
    let cells = [("c", type_oid, Some(json))];
    let shape = shape(&mapping(&format!("{INSIDE}{more}")), &cells);
    tell(&shape, &tuple(&cells), Origin::Stream)
}

fn key_of(path: &str, json: Option<&str>) -> Result<Option<String>, &'static str> {
    let record = stream(&format!("key = '{path}'"), &[("c", TEXT, json)]);
    let key = record.map_err(|why| why.code)?.key;
    Ok(key.map(|key| String::from_utf8(key).unwrap()))
}

#[test]
fn every_part_of_a_record_may_come_from_one_column() {
    let json = r#"{"v": {"n": 1.50,  "s": "\u00e9"}, "kind": "a", "h": {"id": 7, "key": "k\u002B"}, "at": 1700000000000, "p": 2, "tenant": "x"}"#;
    let more = r#"timestamp_column = "c->at"
        additional = [{ column = "c->p", placement = "partition" }, { column = "c->>'tenant'", placement = "header" }]"#;
    let hex: String = json.bytes().map(|byte| format!("{byte:02x}")).collect();
    for (type_oid, text) in [(JSONB, json), (TEXT, json), (BYTEA, &format!("\\x{hex}"))] {
        let expected = OwnedRecord {
            topic: "t.a".into(),
            key: Some(b"k+".into()),
            headers: vec![pair("id", "7"), pair("tenant", "x"), pair("key", "k+")],
            timestamp: 1_700_000_000_000,
            partition: Some(2),
            value: Some(br#"{"n": 1.50,  "s": "\u00e9"}"#.into()),
        };
        assert_eq!(inside(more, type_oid, text), Ok(expected));
    }
}

#[test]
fn what_is_missing_is_null_and_what_is_no_json_is_told() {
    for json in [
        "",
        " ",
        "null",
        "7",
        "[]",
        "{}",
        r#"{"a": null}"#,
        r#"{"a": "{\"b\": 1}"}"#,
        r#"{"a": {"b": 1}, "a": {}}"#,
    ] {
        assert_eq!(key_of("c->a->b", Some(json)), Ok(None), "{json}");
    }
    assert_eq!(key_of("c->a", None), Ok(None));
    for (path, key) in [("c->a->1", "true"), ("c->a->0->é", ""), ("c->0", "1.50")] {
        let json = r#"{"a": [{"\u00e9": ""}, true], "0": 1.50}"#;
        assert_eq!(key_of(path, Some(json)), Ok(Some(key.into())));
    }
    for json in ["secret", r#"{"a": "secret""#, r#"{"a": 1} secret"#] {
        let why = stream("key = 'c->a'", &[("c", TEXT, Some(json))]).unwrap_err();
        assert_eq!(why.code, "json_invalid");
        assert!(why.text.starts_with("column c ") && !why.text.contains("secret"));
    }
    assert_eq!(key_of("gone->a", None), Err("column_missing"));
}

#[test]
fn a_column_of_exactly_that_name_wins() {
    let config = "key = 'c->a'\nadditional = [{ column = 'c->a', placement = 'header' }]";
    let cells = [
        ("c", JSONB, Some(r#"{"a": "inner"}"#)),
        ("c->a", TEXT, Some("own")),
    ];
    let record = stream(config, &cells).unwrap();
    assert_eq!(record.key.as_deref(), Some(&b"own"[..]));
    assert_eq!(record.header("c->a"), Some("own"));
}

#[test]
fn an_envelope_has_the_json_types_of_its_paths() {
    let more = "format = 'envelope'\nadditional = [{ column = 'c->n', placement = 'envelope' }, { column = 'c->kind', placement = 'envelope' }]";
    let record = inside(more, TEXT, r#"{"kind": "a", "n": 1.50, "v": [1]}"#).unwrap();
    let expected = r#"{"event_id":null,"trace_id":null,"n":1.50,"kind":"a","payload":[1]}"#;
    assert_eq!(record.text(), Some(expected));
}

#[test]
fn base64_is_decoded_as_people_write_it() {
    let value = |text: &str| {
        let json = serde_json::json!({"kind": "a", "v": text}).to_string();
        inside("decode_base64 = true", JSONB, &json).map(|record| record.value.unwrap())
    };
    for text in ["+/8=", "+/8", "-_8=", "+/\r\n8=\n"] {
        assert_eq!(value(text), Ok(vec![0xFB, 0xFF]), "{text}");
    }
    assert_eq!(value(""), Ok(Vec::new()));
    assert_eq!(value(&"YWJj\n".repeat(512)), Ok(b"abc".repeat(512)));
    assert_eq!(value("{}").unwrap_err().code, "base64_invalid");
}

#[test]
fn a_giant_column_with_paths_stays_in_its_row_up_to_a_limit() {
    for (length, stays) in [(GIANT, true), (REWORKED, false)] {
        let json = format!(r#"{{"kind": "a", "v": "{}"}}"#, "x".repeat(length));
        let cells = [("c", JSONB, Some(&*json))];
        let shape = shape(&mapping(INSIDE), &cells);
        let read = (Origin::Stream, AT, COMMITTED);
        let taken = Conversion::take(&shape, &mut tuple(&cells).into(), GIANT, read);
        assert_eq!(taken.is_none(), stays);
        let record = inside("", JSONB, &json);
        let found = record
            .map(|record| record.value.unwrap().len())
            .map_err(|why| why.code);
        assert_eq!(
            found,
            if stays {
                Ok(length)
            } else {
                Err("column_too_long")
            }
        );
    }
}

#[test]
fn messages_of_listed_prefixes_are_rows_of_their_fields() {
    let listed = |prefixes: &str| {
        format!(
            "table = 'outbox'\npreset = 'debezium'\nvalue_encoding = 'json'\nmessage_prefixes = {prefixes}"
        )
    };
    let relations = Relations::new(vec![mapping(&listed("['order', 'w*']"))]);
    for (prefix, is_taken) in [
        ("order", true),
        ("orders", false),
        ("walposts", true),
        ("walpost", false),
        ("walpost.drain", false),
    ] {
        assert_eq!(
            relations.messages_of(prefix.as_bytes()).is_some(),
            is_taken,
            "{prefix}"
        );
    }
    let record = |content: &str, unread: usize| {
        let messages = relations.messages_of(b"order").unwrap();
        let (shape, tuple) = messages.row(content.as_bytes(), content.len() + unread);
        tell(&shape, &tuple, Origin::Stream)
    };
    let content = r#"{"id": "e", "aggregatetype": "order", "aggregateid": 42, "payload": {"n": 1, "no": null}}"#;
    let found = record(content, 0).unwrap();
    assert_eq!(
        (&*found.topic, found.header("id"), found.text()),
        ("outbox.event.order", Some("e"), Some(r#"{"n":1}"#))
    );
    assert_eq!(found.key.as_deref(), Some(&b"42"[..]));
    assert_eq!(code(record(content, 1)), "message_too_long");
    for content in ["", "[1]", "{"] {
        assert_eq!(code(record(content, 0)), "json_invalid", "{content}");
    }
    for bad in ["['']", "['a*b']", "['walpost']"] {
        assert!(
            try_mapping(&listed(bad))
                .unwrap_err()
                .contains("message_prefixes")
        );
    }
}

/// An input is a path, a bar, and a column's JSON. serde_json's tree must have the same value there.
#[test]
fn fuzz_json_paths() {
    use serde_json::Value;
    let seeds = [
        r#"c->a->1|{"a": [null, "\ud83d\ude00\n"], "b": {}}"#,
        r#""c" -> 'x->y' ->> 0|{"x->y": 1, "x->y": {"0": -1.5e3}}"#,
        r#"c->0->é|[{"\u00e9": {"t": [true]}}]"#,
        r"c->a|\x7b2261223a317d",
    ];
    fuzz_text(&seeds, |input| {
        let (name, json) = input.split_once('|').unwrap_or((input, ""));
        let Some(path) = Path::parse(name).filter(|path| path.column == "c") else {
            return;
        };
        let config = format!("table = 'outbox'\nkey = {}", Value::from(name));
        let Ok(mapping) = try_mapping(&config).map(Arc::new) else {
            return;
        };
        let cells = row(&[(
            "c",
            if json.starts_with('\\') { BYTEA } else { TEXT },
            Some(json),
        )]);
        let record = tell(&shape(&mapping, &cells), &tuple(&cells), Origin::Stream);
        let Ok(tree) = serde_json::from_str::<Value>(json) else {
            return;
        };
        let expected = path.steps.iter().try_fold(&tree, |at, step| match at {
            Value::Array(elements) => elements.get(step.parse::<usize>().ok()?),
            _ => at.get(step),
        });
        let key = record.unwrap().key;
        match expected {
            None | Some(Value::Null) => assert_eq!(key, None),
            Some(Value::String(text)) => assert_eq!(key.unwrap(), text.as_bytes()),
            Some(other) => assert_eq!(
                &serde_json::from_slice::<Value>(&key.unwrap()).unwrap(),
                other
            ),
        }
    });
}
