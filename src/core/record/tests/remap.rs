//! A dead letter is sent as the stream would send its row, or not at all.

use proptest::{prelude::*, sample::select};

use super::{
    migrations::{relation, relations, table, with_table},
    *,
};
use crate::core::{
    dead_letter::{
        messages::{DeadLetter, DeadLetterBody},
        remap::remap,
    },
    record::{
        GIANT,
        emitted::Messages,
        giant::Conversion,
        stored::{Raw, SourceRow},
    },
};

const ADDRESSES: &[&str] = &[
    "",
    "topic = 'x.{event_type}'",
    "key = 'seq'",
    "key = 'payload->k'",
    "topic = '{new}'",
];

const CONTENTS: &[&str] = &[
    "",
    "format = 'envelope'",
    "format = 'cloudevents'",
    "json_nulls = 'drop'",
    "columns.payload = 'note'",
    "additional = [{ column = 'note', placement = 'header', missing = 'ignore' }]",
    "additional = [{ column = 'new', placement = 'header' }]",
    "columns.event_type = 'new'",
    "columns.payload = 'new'",
];

/// What happens to the table while the dead letter is open. Each change leaves a column `new`.
#[derive(Clone, Copy, Debug)]
enum Change {
    Add,
    Rename(&'static str),
    RetypePayload(u32),
    ReplaceNote,
}

const CHANGES: &[Change] = &[
    Change::Add,
    Change::Rename("event_type"),
    Change::Rename("payload"),
    Change::Rename("note"),
    Change::RetypePayload(BYTEA),
    Change::RetypePayload(JSONB),
    Change::ReplaceNote,
];

fn changed<'a>(cells: &[Cell<'a>], change: Change) -> Vec<Cell<'a>> {
    let column = |&(name, type_oid, _): &Cell<'a>| match change {
        Change::Rename(old) if name == old => ("new", type_oid, None),
        Change::RetypePayload(new) if name == "payload" => (name, new, None),
        Change::ReplaceNote if name == "note" => ("-", 0, None),
        _ => (name, type_oid, None),
    };
    let added = (!matches!(change, Change::Rename(_))).then_some(("new", TEXT, Some("default")));
    cells.iter().map(column).chain(added).collect()
}

fn outbox(config: &str) -> Arc<Mapping> {
    mapping(&format!("table = \"outbox\"\n{config}"))
}

fn record(shape: &Shape, tuple: &[u8], origin: Origin) -> Result<StoredRecord, Unmappable> {
    let row = OutboxRow::new(shape, Tuple::from_bytes(tuple))?;
    Ok(StoredRecord::of(
        &Mapper::default().record(&row, origin, AT, COMMITTED)?,
    ))
}

/// Returns a new dead letter. A table with a schema stores only rows.
fn store(
    shape: &Arc<Shape>,
    tuple: &[u8],
    origin: Origin,
    as_row: bool,
) -> (DeadLetter, SourceRow) {
    let mut source = SourceRow::of(shape);
    let body = if let (Ok(record), false) = (record(shape, tuple, origin), as_row) {
        let mut rest = tuple.into();
        let giant = Conversion::take(shape, &mut rest, GIANT, (origin, AT, COMMITTED));
        let cut = giant.as_ref().map_or(&[][..], Conversion::cut);
        source.keep_values(shape, &shape.columns, &rest, cut, &record);
        DeadLetterBody::StoredRecord(record)
    } else {
        let row = source
            .row(Raw::of(&shape.columns, &tuple.to_vec().into()), false)
            .unwrap();
        DeadLetterBody::Row { row, origin }
    };
    let letter = DeadLetter {
        id: 1,
        outbox: "public.outbox".into(),
        topic: String::new(),
        key: None,
        place: None,
        event_id: None,
        committed_at: COMMITTED,
        attempts: 0,
        failed: true,
        resend: false,
        body,
    };
    (letter, source)
}

/// Returns what an attempt sends after a start with these relations.
fn sent(
    relations: &Relations,
    letter: &mut DeadLetter,
    source: &mut SourceRow,
    origin: Origin,
) -> Result<StoredRecord, String> {
    *source = serde_json::from_value(source.to_json(true)).unwrap();
    let remapped = remap(relations, letter, source);
    if let Some(obstacle) = source.obstacle() {
        assert!(
            obstacle.contains("resend") && !remapped.follows && !remapped.is_rewritten,
            "{obstacle}"
        );
        return Err(obstacle.into());
    }
    let sent = match &letter.body {
        DeadLetterBody::StoredRecord(record) => record.clone(),
        DeadLetterBody::Row { row, .. } => {
            let shape = relations.shape_of_stored(&letter.outbox, row).unwrap();
            record(&shape, &row.tuple, origin).map_err(|why| why.text)?
        }
        other => panic!("{other:?}"),
    };
    assert_eq!(
        (&letter.topic, &letter.key),
        (&sent.topic, &sent.key),
        "it holds another key"
    );
    Ok(sent)
}

fn configs(
    addresses: usize,
    contents: usize,
) -> impl Strategy<Value = (&'static str, &'static str)> {
    (
        select(&ADDRESSES[..addresses]),
        select(&CONTENTS[..contents]),
    )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(600))]

    #[test]
    fn what_is_sent_is_what_the_stream_sends(
        type_oid in select(&[JSONB, TEXT, BYTEA][..]),
        padding in prop_oneof![2 => Just(None), 15 => Just(Some(2)), 1 => Just(Some(GIANT))],
        origin in select(&[Origin::Stream, Origin::Table(Reread::Backfill), Origin::Table(Reread::Recover)][..]),
        as_row in prop::bool::weighted(0.2),
        change in select(CHANGES),
        then in configs(4, 6),
        now in configs(ADDRESSES.len(), CONTENTS.len()),
    ) {
        let payload = padding.map(|length| match type_oid {
            BYTEA => format!("\\x00{}", "f".repeat(length)),
            _ => format!(r#"{{"k": "é", "n": null, "p": "{}"}}"#, "x".repeat(length)),
        });
        let cells = row(&[("payload", type_oid, payload.as_deref()), ("note", TEXT, Some("private"))]);
        let tuple = tuple(&cells);
        let first = format!("{}\n{}", then.0, then.1);
        let first_shape = shape(&outbox(&first), &cells);
        let (mut letter, mut source) = store(&first_shape, &tuple, origin, as_row);

        let today = changed(&cells, change);
        let mut second = format!("{}\n{}", now.0, now.1);
        if let Change::Rename(old @ ("event_type" | "payload")) = change {
            let content = if now.1.starts_with("columns") { "" } else { now.1 };
            second = format!("{}\n{content}\ncolumns.{old} = 'new'", now.0.replace(old, "new"));
        }
        let mut stream = relations(&second, &today);
        prop_assert!(stream.learn(&relation(&cells), Lsn::ZERO));
        let Some(Table::Ours(streamed)) = stream.table(1) else { panic!("not our table") };
        // A publisher does not start with a column that its table lacks.
        let exists = |name: &str| today.iter().any(|cell| cell.0 == name);
        prop_assume!(streamed.mapping.all_columns().all(|name| exists(name) || name.contains("->")));
        let expected = record(streamed, &tuple, origin).ok();

        // The slot has passed the change, so the stream knows no dropped column any more.
        let mut later = table(&today);
        later.stream_columns.retain(|column| column.name.is_some());
        let found = sent(&with_table(&second, later), &mut letter, &mut source, origin);
        let is_value = ["", CONTENTS[2], CONTENTS[5]].contains(&then.1);
        let is_whole = as_row || padding != Some(GIANT) || is_value;
        if is_whole || found.is_ok() {
            prop_assert!(found.as_ref().ok() == expected.as_ref(), "{:?}", found.err());
        }
        if is_whole || source.obstacle().is_some() {
            let back = sent(&relations(&first, &cells), &mut letter, &mut source, origin);
            prop_assert!(back.ok() == record(&first_shape, &tuple, origin).ok(), "the first mapping gives another record");
        }
    }
}

#[test]
fn a_record_without_its_giant_payload_takes_only_a_new_address() {
    let giant = "x".repeat(GIANT + 1);
    let cells = row(&[("payload", TEXT, Some(&giant))]);
    let shape = shape(&outbox("format = 'envelope'"), &cells);
    let (mut letter, mut source) = store(&shape, &tuple(&cells), Origin::Stream, false);
    let mut topic = |config| {
        sent(
            &relations(config, &cells),
            &mut letter,
            &mut source,
            Origin::Stream,
        )
        .map(|it| it.topic)
    };
    assert!(topic("topic = 'x'").is_err());
    assert_eq!(
        topic("topic = 'y'\nformat = 'envelope'\non_poison = 'skip'").unwrap(),
        "y"
    );
}

#[test]
fn a_message_follows_a_role_to_another_column() {
    let content = b"{\"v\":1,\"aggregate_type\":\"a\",\"event_type\":\"Paid\"}\n{}";
    let message = |config| Messages::new(&outbox(config)).row(content, content.len());
    let (shape, tuple) = message("");
    let (mut letter, mut source) = store(&shape, &tuple, Origin::Stream, false);
    let now = "columns.event_type = 'kind'\nformat = 'envelope'";
    let found = sent(
        &relations(now, &[]),
        &mut letter,
        &mut source,
        Origin::Stream,
    );
    let (shape, tuple) = message(now);
    assert_eq!(
        found.unwrap(),
        record(&shape, &tuple, Origin::Stream).unwrap()
    );
}

/// Dead letters store this hash, which comes from the `Debug` text of the mapping's types. Another
/// value strands the giant ones at an upgrade.
#[test]
fn the_content_fingerprint_of_a_mapping_never_changes() {
    for (config, low_half) in [
        ("format = 'raw'", "b4d11b43"),
        ("format = 'envelope'", "07ee35d7"),
        ("format = 'cloudevents-structured'", "5390282a"),
        #[cfg(feature = "schemas")]
        ("format = 'avro'", "e404c1b8"),
        #[cfg(feature = "schemas")]
        ("format = 'protobuf'", "405f6a0b"),
        #[cfg(feature = "schemas")]
        ("format = 'json-schema'", "41f799dd"),
        ("key_encoding = 'json'", "b4d11b43"),
        ("value_encoding = 'json-with-schema'", "00aea76d"),
        ("preset = 'debezium'", "03254bb9"),
        ("column_text = 'connect'", "177beff2"),
        ("constant_headers = { a = 'b' }", "be099ec5"),
        (
            "format = 'debezium-envelope'\nvalue_encoding = 'json'",
            "4d830ad5",
        ),
        (
            "format = 'envelope'\nadditional = [{ column = 'a', placement = 'envelope' }, { column = 'b', placement = 'partition' }]",
            "611cbf12",
        ),
        (
            "format = 'cloudevents'\ncloudevents_source = '/s'\nadditional = [{ column = 'note', placement = 'header', missing = 'ignore' }]",
            "e58f0b3c",
        ),
    ] {
        let content = outbox(config).content_fingerprint as u32;
        assert_eq!(format!("{content:08x}"), low_half, "{config}");
    }
}

/// The value is that of release 0.7.0. It covers the types that only a setting brings into the text.
#[test]
fn the_content_fingerprint_of_a_full_mapping_never_changes() {
    let mapping = outbox(
        r#"
        where = "tenant = 'a'"
        topic_column = "kind"
        topic_regex = "(.*)"
        topic_replacement = "shop.$1"
        key = "body->customer"
        format = "debezium-envelope"
        key_encoding = "json"
        value_encoding = "json-with-schema"
        value_schema_name = "shop.{kind}"
        column_text = "connect"
        on_poison = "skip"
        order_by = "id"
        keep = "7d"
        delayed = "shop.delayed"
        timestamp_column = "sent_at"
        tracing_column = "trace"
        tombstone_on_empty = true
        expand_json = true
        json_nulls = "keep"
        additional = [
            { column = "body->region", placement = "header", missing = "ignore" },
            { column = "tenant", placement = "envelope", as = "owner" },
            { column = "part", placement = "partition" },
        ]
        constant_headers = { source = "shop" }
        columns = { payload = "body", headers = false }
        "#,
    );
    let hash = format!("{:016x}", mapping.content_fingerprint);
    assert_eq!(hash, "96a464752dd78564");
}

#[test]
fn a_route_may_choose_only_topics_of_its_form() {
    let rewrite = "topic = '{a}'\ntopic_regex = 'o(.*)'\ntopic_replacement = 'test.$1'";
    for (config, chosen, other) in [
        ("topic = 'a'", "a", "ab"),
        ("topic = 'test.{a}'", "test.order", "x.test.order"),
        ("topic = '{a}.{b}.v1'", "a.b.v1.v1", "a.v1"),
        (rewrite, "test.rder", "order"),
        (rewrite, "invoice", ""),
        ("topic = 'x.{a}'\ntopics.'x.A' = 'b'", "b", "x.A"),
        ("topic = 'x.{a}'\ntopics.'x.A' = 'b'", "x.B", "c"),
    ] {
        let route = &outbox(config).route;
        assert!(
            route.may_choose(chosen) && !route.may_choose(other),
            "{config}"
        );
    }
}
