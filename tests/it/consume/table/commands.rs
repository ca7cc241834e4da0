//! What `check` and `find` say about a table, and what a start refuses.

use super::{
    APPEND, Event, LOG, STATE, VIEW, create, event, note, send, shop, tombstone, uuid, wait_settled,
};

#[test]
fn the_tables_of_the_manual_work() {
    let page = include_str!("../../../../docs/consume/projections.md");
    let blocks = |kind| {
        page.split(kind)
            .skip(1)
            .filter_map(|block| block.split("```").next())
    };
    let rows = [
        "SELECT total || items::text FROM order_view",
        "SELECT payload->>'total' || '[]' FROM order_log WHERE at <= now()",
    ];
    for ((consumer, definition), row) in blocks("```toml\n").zip(blocks("```sql\n")).zip(rows) {
        let shop = shop(
            1,
            definition,
            &consumer[consumer.find("handler").expect("a handler")..],
        );
        send(
            &shop,
            &[Event {
                id: uuid(1),
                ..event("a", 1, r#"{"total": 9.90, "items": []}"#)
            }],
        );
        let mut run = shop.consume();
        wait_settled(&shop, 1);
        assert_eq!(shop.scene.sql.column(row), ["9.90[]"]);
        run.stop(0);
    }
}

#[test]
fn what_could_give_a_wrong_row_is_refused() {
    let mut shop = shop(1, VIEW, STATE);
    for (handler, why) in [
        (format!("{STATE}\nversion_gaps = 'hold'"), "whole states"),
        (format!("{STATE}\ntopics = ['other']"), "one topic"),
        (
            format!("{STATE}\n[[consumer]]\nname = 'b'\ntopic = 'b'\nfrom = 'latest'\n{STATE}"),
            "writes this table",
        ),
        (
            STATE.replace("handler = \"table\"", ""),
            "add `handler = \"table\"`",
        ),
        (STATE.replace("payload->note", "note"), "is no source"),
        (STATE.replace("\"key\"", "\"id\""), "source \"key\""),
        (APPEND.replace("\"id\"", "\"key\""), "source \"id\""),
        (STATE.replace("note =", "nope ="), "has no column nope"),
    ] {
        shop.configure(&handler);
        shop.walpost.command(&["consume"]).expect(2, &[why]);
    }
    for (handler, definition, why) in [
        (STATE, VIEW.replace("PRIMARY KEY", ""), "no unique index"),
        (
            STATE,
            VIEW.replace("PRIMARY KEY", "UNIQUE DEFERRABLE"),
            "no unique index",
        ),
        (
            STATE,
            VIEW.replace("PRIMARY KEY", "")
                .replace("serial", "serial, UNIQUE (id, version)"),
            "no unique index",
        ),
        (
            STATE,
            VIEW.replace("PRIMARY KEY", "")
                + "; CREATE UNIQUE INDEX ON order_view (id) WHERE seen > 0",
            "no unique index",
        ),
        (
            STATE,
            VIEW.replace("bigint", "text"),
            "cannot compare versions",
        ),
        (STATE, VIEW.replace("varchar(8)", "name"), "would cut"),
        (
            STATE,
            VIEW.replace("varchar(8)", "interval minute[]"),
            "interval with fields",
        ),
        (
            STATE,
            VIEW.replace("id text", "id date"),
            "two different keys",
        ),
        (
            STATE,
            VIEW.replace("serial", "serial, UNIQUE (id) DEFERRABLE"),
            "drop a deferrable one",
        ),
        (
            STATE,
            format!(
                "{VIEW} PARTITION BY LIST (id); CREATE UNLOGGED TABLE rest PARTITION OF order_view DEFAULT"
            ),
            "unlogged partition",
        ),
        (
            STATE,
            VIEW.replace("varchar(8)", "text GENERATED ALWAYS AS (id) STORED"),
            "generates column note",
        ),
        (
            STATE,
            VIEW.replace("TABLE", "UNLOGGED TABLE"),
            "is unlogged",
        ),
        (APPEND, LOG.replace("uuid", "text"), "needs type uuid"),
        (APPEND, LOG.replace("PRIMARY KEY", ""), "no unique index"),
    ] {
        create(
            &shop,
            &format!("DROP TABLE IF EXISTS order_view, order_log; {definition}"),
        );
        shop.configure(handler);
        shop.walpost.command(&["consume"]).expect(2, &[why]);
    }
}

#[test]
fn the_columns_that_check_proposes_work() {
    let definition = "CREATE TABLE order_view (order_id text PRIMARY KEY, row_version bigint, total numeric, customer_name text,
        event_type text, state jsonb, imported_at timestamptz DEFAULT now())";
    let without = STATE.rsplit_once('\n').expect("several lines").0;
    let mut shop = shop(1, definition, without);
    send(
        &shop,
        &[event(
            "a",
            3,
            r#"{"Total": 1.50, "customer": {"name": "Ada"}}"#,
        )],
    );
    shop.walpost
        .command(&["consume"])
        .expect(2, &["has no `columns`"]);
    let report = shop.walpost.command(&["check", "--json"]).json();
    let findings = report.as_array().expect("a list");
    let proposal = findings
        .iter()
        .find(|it| it["id"] == "consumer.columns")
        .expect("a proposal");
    let fix = proposal["fix"].as_str().expect("text");
    let (line, rest) = fix[fix.find("columns =").expect("a line")..]
        .split_once(';')
        .expect("more");
    assert_eq!(rest, " no source was found for imported_at");
    shop.configure(&format!("{without}\n{line}"));
    let mut run = shop.consume();
    wait_settled(&shop, 1);
    let row = "SELECT concat_ws(' ', order_id, row_version, total, customer_name, event_type, state->'Total') FROM order_view";
    assert_eq!(
        shop.scene.sql.column(row),
        ["a 3 1.50 Ada OrderPlaced 1.50"]
    );
    run.stop(0);
}

#[test]
fn a_proposal_asks_where_it_would_have_to_guess() {
    let definition = "CREATE TABLE order_view (id bigserial PRIMARY KEY, order_id text UNIQUE, version bigint, price numeric, paid timestamptz,
        occurred_at timestamptz, status text)";
    let shop = shop(
        1,
        definition,
        STATE.rsplit_once('\n').expect("several lines").0,
    );
    let value = r#"{"orderId": "7", "paid": 1767230115, "previous": {"price": 1}, "product": {"price": 1},
        "occurredAt": "2026-01-01", "customer": {"status": "gold"}}"#;
    send(&shop, &[event("7", 1, value)]);
    let said = [
        r#"columns = { order_id = "key", version = "version" }"#,
        "one row for each key",
        "payload->product->price (in 1 of 1 records) or payload->previous->price",
        "seconds(payload->paid)",
        "`occurred_at = \"payload->occurredAt\"`",
        "does payload->customer->status fill",
    ];
    shop.walpost.command(&["check"]).expect(3, &said);
}

#[test]
fn check_warns_of_events_without_the_whole_state() {
    let shop = shop(1, VIEW, &format!("{STATE}\ntypes = ['OrderPlaced']"));
    let again = |event| Event {
        id: "other".into(),
        ..event
    };
    send(
        &shop,
        &[
            event("a", 1, r#"{"note": null}"#),
            again(event("a", 1, r#"{"note":null,"more":1}"#)),
            tombstone("a", 2),
        ],
    );
    let words = [
        "lack the path",
        "but different values",
        "would become dead letters",
    ];
    let warnings = || {
        let report = shop
            .walpost
            .command(&["check", "--json"])
            .json()
            .to_string();
        words.map(|it| report.contains(it))
    };
    assert_eq!(warnings(), [false; 3]);
    send(
        &shop,
        &[
            note("b", 1, "one"),
            again(event("b", 1, "{}")),
            event("c", 1, "no JSON"),
        ],
    );
    assert_eq!(warnings(), [true; 3]);
    send(
        &shop,
        &[note("d", 1, "secret"), note("e", 1, "a long secret")],
    );
    let said = [
        "payload->note  secret",
        "column seen of table",
        "character varying(8) (22001)",
    ];
    shop.walpost.command(&["check"]).expect(3, &said);
    let report = shop.walpost.command(&["check", "--json"]).json();
    assert!(!report.to_string().contains("secret"), "{report}");
    let is_drawn = "SELECT count(*) FROM order_view_seen_seq WHERE is_called";
    assert_eq!(shop.scene.sql.number(is_drawn), 0);
}

#[test]
fn find_looks_into_the_table() {
    let first = Event {
        id: uuid(1),
        ..event("a", 1, r#"{"cents": 1, "note": null}"#)
    };
    let second = Event {
        id: uuid(2),
        ..event("a", 2, r#"{"cents": 2, "note": null}"#)
    };
    for (definition, handler, has, lacks) in [
        (
            VIEW,
            STATE,
            "has its key at version 1",
            "has its key at version 1",
        ),
        (LOG, APPEND, "has its row", "has no row with its id"),
    ] {
        let shop = shop(1, definition, handler);
        send(&shop, std::slice::from_ref(&first));
        let mut run = shop.consume();
        wait_settled(&shop, 1);
        run.stop(0);
        send(&shop, std::slice::from_ref(&second));
        for (event, state, table) in [(&first, "applied", has), (&second, "waiting", lacks)] {
            let answer = shop.walpost.command(&["find", &event.id, "--json"]).json();
            let consumer = &answer["consumers"][0];
            assert_eq!(consumer["state"], state, "{answer}");
            assert!(
                consumer["table"]
                    .as_str()
                    .is_some_and(|it| it.ends_with(table)),
                "{answer}"
            );
        }
    }
}
