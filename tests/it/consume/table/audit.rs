//! `walpost audit --consumer` compares with the handler's table.

use serde_json::{Value, json};

use super::{APPEND, Event, LOG, STATE, VIEW, event, note, send, shop, tombstone, uuid};
use crate::consume::audit::{audit, consume_until, counts};

/// Returns the ids of the missing events in order.
fn missing(report: &Value) -> Vec<&str> {
    let examples = report["examples"].as_array().expect("examples").iter();
    let mut ids = Vec::from_iter(examples.filter_map(|it| it["event_id"].as_str()));
    ids.sort_unstable();
    ids
}

#[test]
fn a_row_that_is_deleted_out_of_date_or_back_is_found_on_every_version() {
    let shop = shop(1, &VIEW.replace("id text", "id bigint"), STATE);
    let sql = &shop.scene.sql;
    let with_id = |id: &str, event| Event {
        id: id.into(),
        ..event
    };
    send(
        &shop,
        &[
            note("1", 2, "new"),
            note("1", 1, "stale"),
            note("1", 2, "new"),
            // The table spells this key without the zero.
            note("02", 1, "old"),
            note("02", 2, "new"),
            note("3", 1, "deleted"),
            tombstone("3", 2),
            with_id("state", note("4", 1, "deleted")),
            tombstone("4", 1),
            note("5", 1, "applied"),
            with_id("same version", note("5", 1, "far too long")),
            note("x", 1, "no key"),
            note("6", 5, "deleted"),
            tombstone("6", 6),
        ],
    );
    consume_until(&shop, 14);
    assert_eq!(
        counts(&audit(&shop, "", 0)),
        json!({"applied": 11, "with_letter": 2})
    );

    // A key begins again, as the manual shows. The key that fits no row loses its dead letter.
    sql.run("DELETE FROM walpost.consumer_version WHERE key_sha256 = sha256('6'); DELETE FROM walpost.consumer_dead_letter WHERE key = 'x'");
    send(&shop, &[note("6", 1, "again")]);
    consume_until(&shop, 15);
    let expected = json!({"applied": 10, "with_letter": 1, "undecided": 3});
    assert_eq!(counts(&audit(&shop, "", 0)), expected);

    sql.run("DELETE FROM order_view WHERE id = 1; UPDATE order_view SET version = 1 WHERE id = 2; INSERT INTO order_view VALUES (3, 1), (4, 1)");
    assert_eq!(
        missing(&audit(&shop, "", 3)),
        ["022", "11", "12", "32", "41"]
    );
}

#[test]
fn an_appended_row_that_is_deleted_is_found() {
    let shop = shop(2, LOG, APPEND);
    let appended = |id: String, value| Event {
        id,
        ..event("a", 1, value)
    };
    let cents = r#"{"cents": 1}"#;
    let upper_case = "AAAAAAAA-0000-4000-8000-000000000000";
    let ids = [uuid(1), uuid(2), uuid(1), upper_case.into()];
    send(&shop, &ids.map(|id| appended(id, cents)));
    send(
        &shop,
        &[appended(uuid(3), "{}"), appended("no uuid".into(), cents)],
    );
    consume_until(&shop, 6);
    assert_eq!(
        counts(&audit(&shop, "", 0)),
        json!({"applied": 3, "with_letter": 2})
    );
    shop.scene.sql.run(&format!(
        "DELETE FROM order_log WHERE event_id = '{}'",
        uuid(2)
    ));
    assert_eq!(missing(&audit(&shop, "", 3)), [uuid(2)]);
}
