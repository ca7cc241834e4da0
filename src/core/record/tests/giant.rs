//! A payload that is converted apart from its row gives the same record.

use super::*;
use crate::core::record::{
    GIANT,
    column_types::BYTES,
    emitted::Messages,
    giant::{Allocate, Conversion, Converted},
};

/// `None`: the payload stays in its row.
fn apart(
    config: &str,
    cells: &[Cell<'_>],
    allocate: Allocate,
) -> Option<Result<StoredRecord, Unmappable>> {
    let shape = shape(&mapping(&format!("table = \"outbox\"\n{config}")), cells);
    let mut rest = tuple(cells).into();
    let conversion = Conversion::take(&shape, &mut rest, 0, (Origin::Stream, AT, COMMITTED))?;
    let converted = conversion.run(allocate);
    if let Converted::Unmappable(whole, _) = &converted {
        assert_eq!(*whole, tuple(cells));
    }
    let row = OutboxRow::new(&shape, Tuple::from_bytes(&rest)).unwrap();
    let mut mapper = Mapper::default();
    let record = mapper.record_of_giant(&row, &converted, Origin::Stream, AT, COMMITTED);
    Some(record.map(|record| StoredRecord::of(&record)))
}

#[test]
fn every_kind_of_payload_gives_the_same_record_in_every_format() {
    let long = format!("\\x{}", "00ff7a1b09".repeat(1_301));
    let json = r#"{"a": null, "b": [], "c": "\"}"}"#;
    let payloads = [
        (JSONB, json),
        (JSONB, "null"),
        (TEXT, json),
        (TEXT, "ä\n\u{1}"),
        (TEXT, " "),
        (BYTES, " "),
        (BYTEA, "\\x"),
        (BYTEA, "\\x20"),
        (BYTEA, "\\x2g"),
        (BYTEA, &long),
        // Of a type that is gone.
        (99_999, "\\x00"),
        (99_999, json),
    ];
    let options = "json_nulls = 'drop'\nexpand_json = true\ntombstone_on_empty = true";
    for format in ["raw", "envelope", "cloudevents", "cloudevents-structured"] {
        for (options, (kind, text)) in payloads.iter().flat_map(|p| [("", p), (options, p)]) {
            let config = format!("format = '{format}'\n{options}");
            let cells = row(&[("payload", *kind, Some(text))]);
            let shape = shape(&mapping(&format!("table = \"outbox\"\n{config}")), &cells);
            let (tuple, mut mapper) = (tuple(&cells), Mapper::default());
            let row = OutboxRow::new(&shape, Tuple::from_bytes(&tuple)).unwrap();
            let record = mapper.record(&row, Origin::Stream, AT, COMMITTED);
            let expected = record.map(|record| StoredRecord::of(&record));
            let found = apart(&config, &cells, |_| Some(Vec::new()));
            assert_eq!(found, Some(expected), "{config} {kind} {text}");
        }
    }
}

#[test]
fn a_row_without_a_record_stays_whole() {
    let code = |cells| {
        let record = apart("format = 'envelope'", &row(cells), |_| None);
        record.unwrap().unwrap_err().code
    };
    assert_eq!(code(&[]), "out_of_memory");
    let cells = [
        ("payload", BYTEA, Some("\\x00")),
        ("aggregate_type", TEXT, None),
    ];
    assert_eq!(code(&cells), "topic_null");
}

#[test]
fn only_the_payload_of_a_record_may_be_giant() {
    let long = "x".repeat(GIANT + 1);
    for column in [
        "headers",
        "event_id",
        "event_type",
        "aggregate_type",
        "payload",
    ] {
        let cells = row(&[(column, TEXT, Some(&long))]);
        let record = apart("key = 'payload'", &cells, |_| None).unwrap();
        assert_eq!(
            record.err().map(|why| why.code),
            Some("column_too_long"),
            "{column}"
        );
    }
}

#[test]
fn a_giant_message_gives_the_same_row_in_its_own_buffer() {
    let messages = Messages::new(&mapping("table = 'outbox'\nmessages = true"));
    for kind in ["\"bytes\"", "\"json\"", "null"] {
        let line = format!(r#"{{"v":1,"event_id":"e","headers":{{}},"payload":{kind}}}"#);
        let content = format!("{line}\n{}", "x".repeat(GIANT));
        let length = content.len();
        let (_, copied) = messages.row(content.as_bytes(), length);
        assert!(
            messages.row_in_place(content.into(), length).1 == copied,
            "{kind}"
        );
    }
}
