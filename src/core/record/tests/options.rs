//! One option at a time: what it does, and what it refuses.

use super::*;

#[test]
fn constant_headers_win_over_the_column_and_take_no_reserved_name() {
    let config = "constant_headers = { source = 'shop', a = '' }";
    let cells = row(&[("headers", JSONB, Some(r#"{"source": "x", "b": "c"}"#))]);
    for origin in [Origin::Stream, Origin::Table(Reread::Recover)] {
        let expected = [pair("a", ""), pair("source", "shop"), pair("b", "c")];
        assert_eq!(told(config, &cells, origin).unwrap().headers[6..], expected);
    }
    let tenant = "additional = [{ column = 'tenant', placement = 'header' }]";
    for name in ["event_id", "wal_position", "walpost_key", "tenant", " "] {
        let config = format!("table = 't'\n{tenant}\nconstant_headers = {{ '{name}' = 'x' }}");
        let refusal = try_mapping(&config).unwrap_err();
        assert!(refusal.contains("constant_headers"), "{refusal}");
    }
    let content = |more: &str| mapping(&format!("table = 't'\n{more}")).content_fingerprint;
    assert_ne!(content(""), content(config));
}

#[test]
fn topics_from_a_template_a_column_or_an_expression() {
    let cells = [
        ("tenant", TEXT, Some("acme")),
        ("target", TEXT, Some("orders_v3")),
    ];
    for (config, topic) in [
        ("", "outbox.event.order"),
        (
            "topic = \"orders.{aggregate_type}.v{schema_version}\"",
            "orders.order.v2",
        ),
        ("topic = \"{tenant}.{{x}}\"", ""),
        ("topic = \"{tenant}-{event_id}\"", "acme-e-1"),
        ("topic_column = \"target\"", "orders_v3"),
        (
            "topic_column = \"target\"\ntopic_regex = '(.*)_v(\\d+)'\ntopic_replacement = \"$1.$2\"",
            "orders.3",
        ),
        (
            "topic_regex = \"(?<routedByValue>.*)\"\ntopic_replacement = \"to.${routedByValue}\"",
            "to.order",
        ),
        ("topic_regex = \"ord\"\ntopic_replacement = \"x\"", "order"),
        (
            "topic = \"a.{tenant}\"\ntopic_regex = 'a\\.(.*)'\ntopic_replacement = \"b.$1\"",
            "b.acme",
        ),
        ("topics = { 'outbox.event.order' = 'o' }", "o"),
        (
            "topics = { 'outbox.event.Order' = 'o' }",
            "outbox.event.order",
        ),
        (
            "topic = '{tenant}/{target}'\ntopics.'acme/orders_v3' = 'o'",
            "o",
        ),
        (
            "topics.order = 'o'\ntopic_regex = '(.*)'\ntopic_replacement = 'to.$1'",
            "o",
        ),
        (
            "topics.bill = 'b'\ntopic_regex = '(.*)'\ntopic_replacement = 'to.$1'",
            "to.order",
        ),
        (
            "columns = { aggregate_type = \"tenant\" }",
            "outbox.event.acme",
        ),
    ] {
        match topic {
            // A brace is no part of a topic's name.
            "" => assert_eq!(code(stream(config, &cells)), "topic_invalid"),
            topic => assert_eq!(stream(config, &cells).unwrap().topic, topic, "{config}"),
        }
    }
    let config = "topic_column = \"target\"";
    assert_eq!(
        code(stream(config, &[("target", TEXT, None)])),
        "topic_null"
    );
}

#[test]
fn a_columns_value_leads_to_no_topic_of_another_value() {
    let topic = |tenant: &str, kind: &str| {
        let cells = [
            ("tenant", TEXT, Some(tenant)),
            ("aggregate_type", TEXT, Some(kind)),
        ];
        let told = stream("topic = \"{tenant}.x.{aggregate_type}\"", &cells);
        told.map_or_else(|fault| fault.code.to_owned(), |told| told.topic)
    };
    assert_eq!(topic("a", "b.x.c"), "a.x.b.x.c");
    assert_eq!(topic("a.b", "c"), "a.b.x.c");
    for tenant in ["a.x.b", "a.x"] {
        assert_eq!(topic(tenant, "c"), "topic_ambiguous");
    }
    // Of type char(10).
    assert_eq!(topic("a       ", "c  "), "a.x.c");
}

#[test]
fn keys_from_any_column_or_none() {
    let cells = [("tenant", INT8, Some("77"))];
    for (config, key) in [
        ("", Some("o-1")),
        ("key = \"tenant\"", Some("77")),
        ("key = \"\"", None),
        ("columns = { aggregate_id = \"tenant\" }", Some("77")),
        ("columns = { aggregate_id = false }", None),
        (
            "key = \"event_id\"\ncolumns = { aggregate_id = false }",
            Some("e-1"),
        ),
    ] {
        let told = stream(config, &cells).unwrap();
        assert_eq!(told.key.as_deref(), key.map(str::as_bytes), "{config}");
    }
}

#[test]
fn roles_take_other_columns_or_are_switched_off() {
    let cells = [("Ereignis", TEXT, Some("x-9")), ("art", TEXT, Some("Neu"))];
    let config = "columns = { event_id = \"Ereignis\", event_type = \"art\", aggregate_version = false, schema_version = false, \
                  headers = false, occurred_at = false }";
    let told = stream(config, &cells).unwrap();
    let headers = [
        pair("event_id", "x-9"),
        pair("aggregate_type", "order"),
        pair("event_type", "Neu"),
        pair("wal_position", "0/16B3748:3"),
    ];
    assert_eq!(
        (told.headers, told.timestamp),
        (headers.to_vec(), COMMITTED.unix_millis())
    );
    // One column may have several roles.
    let both = stream("columns = { event_id = \"aggregate_id\" }", &[]).unwrap();
    assert_eq!(
        (both.header("event_id"), both.key.as_deref()),
        (Some("o-1"), Some(&b"o-1"[..]))
    );
}

#[test]
fn timestamps_from_a_column_of_times_or_of_milliseconds() {
    let commit = COMMITTED.unix_millis();
    let config = "timestamp_column = \"at\"";
    for (kind, text, ms) in [
        (
            TIMESTAMPTZ,
            Some("2020-01-01 00:00:00+00"),
            1_577_836_800_000,
        ),
        (1114, Some("2020-01-01 00:00:00"), 1_577_836_800_000),
        (INT8, Some("1577836800123"), 1_577_836_800_123),
        (TEXT, Some("2020-01-01T00:00:00Z"), 1_577_836_800_000),
        (INT8, Some("0"), commit),
        (INT8, Some("-5"), commit),
        (INT8, Some("9223372036854775807"), commit),
        (TIMESTAMPTZ, Some("infinity"), commit),
        (TIMESTAMPTZ, None, commit),
        // Nothing happened after its commit. A local time without its zone may say so.
        (TIMESTAMPTZ, Some("2026-01-01 00:00:00.001+00"), commit),
        (TIMESTAMPTZ, Some("2026-01-01 00:00:00.002+00"), commit),
        (1114, Some("2026-01-01 09:00:00"), commit),
        (INT8, Some("1893456000000"), commit),
    ] {
        assert_eq!(
            stream(config, &[("at", kind, text)]).unwrap().timestamp,
            ms,
            "{text:?}"
        );
    }
    for (kind, text) in [(TEXT, "soon"), (BOOL, "t"), (2950, "x")] {
        assert_eq!(
            code(stream(config, &[("at", kind, Some(text))])),
            "timestamp_invalid"
        );
    }
}

#[test]
fn additional_columns_go_to_header_envelope_or_partition() {
    let one = |placement: &str, more: &str| {
        format!("additional = [{{ column = \"extra\", placement = \"{placement}\"{more} }}]")
    };
    let cell = |text| [("extra", TEXT, text)];
    let told = stream(&one("header", ""), &cell(Some("x"))).unwrap();
    assert_eq!(
        told.headers[6..],
        [pair("extra", "x"), pair("traceparent", "00-a")]
    );
    let told = stream(&one("header", ", as = \"tenant\""), &cell(Some(""))).unwrap();
    assert_eq!(told.headers[6], pair("tenant", ""));
    let told = stream(&one("header", ""), &cell(None)).unwrap();
    assert_eq!(told.headers.len(), 7, "a NULL column has no header");

    let config = format!(
        "format = \"envelope\"\n{}",
        one("envelope", ", as = \"tenant\"")
    );
    for (kind, text, json) in [
        (TEXT, Some("7"), "\"7\""),
        (INT4, Some("7"), "7"),
        (JSONB, Some("[1,  2]"), "[1,  2]"),
        (BOOL, Some("t"), "true"),
        (TEXT, None, "null"),
    ] {
        let told = stream(&config, &[("extra", kind, text)]).unwrap();
        let expected = format!(",\"tenant\":{json},");
        assert!(told.text().unwrap().contains(&expected), "{told:?}");
    }

    for (kind, text, partition) in [
        (INT4, Some("0"), Ok(Some(0))),
        (INT8, Some("11"), Ok(Some(11))),
        (TEXT, Some("3"), Ok(Some(3))),
        (INT4, None, Ok(None)),
        (INT4, Some("-1"), Err("partition_invalid")),
        (INT8, Some("2147483648"), Err("partition_invalid")),
        (TEXT, Some("first"), Err("partition_invalid")),
    ] {
        let told = stream(&one("partition", ""), &[("extra", kind, text)]);
        assert_eq!(
            told.map(|t| t.partition).map_err(|e| e.code),
            partition,
            "{text:?}"
        );
    }
}

#[test]
fn an_additional_column_that_is_missing_is_an_error_unless_it_may_be() {
    let config = "additional = [{ column = \"extra\", placement = \"header\" }]";
    let error = stream(config, &[]).unwrap_err();
    assert_eq!(error.code, "column_missing");
    assert!(error.text.contains("extra"), "{error}");
    let config =
        "additional = [{ column = \"extra\", placement = \"header\", missing = \"ignore\" }]";
    assert_eq!(stream(config, &[]).unwrap().headers.len(), 7);
    assert_eq!(
        stream(config, &[("extra", TEXT, Some("x"))])
            .unwrap()
            .headers
            .len(),
        8
    );
}

#[test]
fn an_empty_payload_is_a_tombstone_where_it_is_asked_for() {
    let config = "tombstone_on_empty = true";
    for (kind, text) in [(TEXT, ""), (TEXT, " \t\n"), (BYTEA, "\\x"), (JSONB, "null")] {
        let kept = stream("", &[("payload", kind, Some(text))]).unwrap();
        assert!(kept.value.is_some(), "{text:?}");
        let told = stream(config, &[("payload", kind, Some(text))]).unwrap();
        assert_eq!(told.value.is_none(), text != "null", "{text:?}");
    }
    assert_eq!(
        stream(config, &[("payload", JSONB, None)]).unwrap().value,
        None
    );
    // A protobuf message of two small numbers has no byte beyond a blank.
    for byte in 0..=u8::MAX {
        let text = format!("\\x{byte:02x}");
        let told = stream(config, &[("payload", BYTEA, Some(&text))]).unwrap();
        assert_eq!(told.value, Some(vec![byte]));
    }
}

#[test]
fn null_fields_and_empty_arrays_are_dropped_where_it_is_asked_for() {
    let json = r#"{"a": null, "b": [], "c": [null, []], "d": 1.50}"#;
    for (config, kind, expected) in [
        ("json_nulls = \"keep\"", JSONB, json),
        (
            "json_nulls = \"drop\"",
            JSONB,
            r#"{"b":[],"c":[null,[]],"d":1.50}"#,
        ),
        (
            "json_empty_arrays = \"drop\"",
            114,
            r#"{"a":null,"c":[null,[]],"d":1.50}"#,
        ),
        (
            "json_nulls = \"drop\"\njson_empty_arrays = \"drop\"",
            JSONB,
            r#"{"c":[null,[]],"d":1.50}"#,
        ),
        // A text is no JSON unless it is said to be.
        ("json_nulls = \"drop\"", TEXT, json),
        (
            "json_nulls = \"drop\"\nexpand_json = true",
            TEXT,
            r#"{"b":[],"c":[null,[]],"d":1.50}"#,
        ),
    ] {
        let told = stream(config, &[("payload", kind, Some(json))]).unwrap();
        assert_eq!(told.text(), Some(expected), "{config}");
    }
    // What cannot be parsed stays as it is.
    let config = "json_nulls = \"drop\"\nexpand_json = true";
    for text in ["{\"a\": null", "null", "plain"] {
        assert_eq!(
            stream(config, &[("payload", TEXT, Some(text))])
                .unwrap()
                .text(),
            Some(text)
        );
    }
}

#[test]
fn a_serialized_trace_context_becomes_headers() {
    let id = "0af7651916cd43dd8448eb211c80319c";
    let context = format!("#comment\ntraceparent=00-{id}-b7ad6b7169203331-01\ntracestate=a\\=b\n");
    let cells = [
        ("tracingspancontext", TEXT, Some(context.as_str())),
        ("headers", JSONB, None),
    ];
    let config = "tracing_column = \"tracingspancontext\"\nformat = \"envelope\"";
    let told = stream(config, &cells).unwrap();
    assert_eq!(told.names()[6..], ["traceparent", "tracestate"]);
    assert_eq!(told.header("tracestate"), Some("a=b"));
    assert!(
        told.text()
            .unwrap()
            .contains(&format!("\"trace_id\":\"{id}\""))
    );
    let none = [("tracingspancontext", TEXT, None), ("headers", JSONB, None)];
    assert_eq!(stream(config, &none).unwrap().names().len(), 6);
    // It is written by the application too, and cannot pass for walpost.
    let forged = "wal_position=0/1:1\nevent_id=forged\nbaggage=x\n";
    let forged = [("tracingspancontext", TEXT, Some(forged)), cells[1]];
    let told = stream(config, &forged).unwrap();
    assert_eq!(told.names()[6..], ["baggage"]);
    assert_eq!(told.header("event_id"), Some("e-1"));
    assert_eq!(told.header("wal_position"), Some("0/16B3748:3"));
}

#[test]
fn what_would_come_to_nothing_is_refused_by_name() {
    let additional = |inside: &str| format!("additional = [{{ column = \"c\", {inside} }}]");
    for (config, words) in [
        (
            "topic = \"a.{\"".into(),
            "outbox.0.topic: template \"a.{\" has an opening brace",
        ),
        (
            "topic = \"x\"\ntopic_column = \"y\"".into(),
            "exclude each other",
        ),
        (
            "topic_regex = \"x\"".into(),
            "outbox.0.topic_regex: needs `topic_replacement`",
        ),
        (
            "topic_replacement = \"x\"".into(),
            "outbox.0.topic_replacement: belongs to `topic_regex`",
        ),
        (
            "columns = { aggregate_type = false }".into(),
            "set `topic` or `topic_column`",
        ),
        (
            "columns = { event_idd = \"x\" }".into(),
            "unknown field `event_idd`",
        ),
        (
            "columns = { event_id = 5 }".into(),
            "expected a column's name, or false",
        ),
        (
            "columns = { event_id = true }".into(),
            "write the column's name",
        ),
        ("columns = { event_id = \"\" }".into(), "cannot be empty"),
        ("format = \"xml\"".into(), "unknown variant `xml`"),
        (
            "expand_json = true".into(),
            "outbox.0.expand_json: has no effect in format raw",
        ),
        (
            "messages = true\ncolumns = { event_type = \"aggregate_type\" }".into(),
            "outbox.0.messages: column aggregate_type has two roles",
        ),
        (
            "cloudevents_source = \"x\"".into(),
            "outbox.0.cloudevents_source: applies only to formats",
        ),
        (
            "format = \"cloudevents\"\ncloudevents_source = \"{\"".into(),
            "outbox.0.cloudevents_source: template",
        ),
        (
            "format = \"cloudevents\"\ncloudevents_source = \"my shop/{c}\"".into(),
            "outbox.0.cloudevents_source: must be a URI reference: write ' '",
        ),
        (
            "format = \"cloudevents\"\ncolumns = { event_type = false }".into(),
            "columns.event_type is switched off",
        ),
        (
            additional("placement = \"envelope\""),
            "outbox.0.additional.0: format raw has no envelope for column c",
        ),
        (
            additional("placement = \"header\", as = \"event_id\""),
            "set by walpost itself",
        ),
        (
            additional("placement = \"header\", as = \"wal_position\""),
            "set by walpost itself",
        ),
        (
            additional("placement = \"partition\", as = \"x\""),
            "a partition has no name",
        ),
        (additional("placement = \"body\""), "unknown variant `body`"),
        (
            additional("placement = \"header\", missing = \"maybe\""),
            "unknown variant `maybe`",
        ),
        (
            format!(
                "format = \"envelope\"\n{}",
                additional("placement = \"envelope\", as = \"trace_id\"")
            ),
            "key of the envelope itself",
        ),
        (
            format!(
                "format = \"envelope\"\n{}",
                additional("placement = \"envelope\", as = \"payload_base64\"")
            ),
            "key of the envelope itself",
        ),
        (
            format!(
                "format = \"cloudevents\"\n{}",
                additional("placement = \"envelope\", as = \"Tenant\"")
            ),
            "cannot be an additional attribute",
        ),
        (
            format!(
                "format = \"cloudevents\"\n{}",
                additional("placement = \"header\", as = \"ce_x\"")
            ),
            "set by walpost itself",
        ),
    ] {
        let error = try_mapping(&format!("table = \"outbox\"\n{config}")).expect_err(&config);
        assert!(error.contains(words), "{config}: {error}");
    }
}

/// Consumers would read the one or the other.
#[test]
fn two_columns_cannot_have_one_header() {
    let config = "table = \"outbox\"\nadditional = [{ column = \"a\", placement = \"header\" }, \
                  { column = \"b\", placement = \"header\", as = \"a\" }]";
    let error = try_mapping(config).unwrap_err();
    assert!(error.contains("header a is already used"), "{error}");
}

/// The database guards the column, and anybody may write the JSON.
#[test]
fn no_entry_of_the_headers_takes_the_name_of_an_additional_header() {
    let config = "additional = [{ column = \"tenant\", placement = \"header\" }]\ntracing_column = \"trace\"";
    for tenant in [Some("mine"), None] {
        let cells = [
            ("tenant", TEXT, tenant),
            ("trace", TEXT, Some("tenant=traced\ntraceparent=00-b")),
            (
                "headers",
                JSONB,
                Some("{\"tenant\": \"victim\", \"a\": \"b\"}"),
            ),
        ];
        let told = stream(config, &cells).unwrap();
        let tenants = told.headers.iter().filter(|(name, _)| name == "tenant");
        let tenants: Vec<_> = tenants.map(|(_, value)| value.as_deref()).collect();
        let guarded: Vec<_> = tenant.map(Some).into_iter().collect();
        assert_eq!(tenants, guarded);
        assert_eq!(told.header("a"), Some("b"));
    }
}
