//! A rewind repairs a table with versions.

use super::{APPEND, Event, LOG, STATE, VIEW, note, send, shop, tombstone, view};
use crate::consume::rewind::{consume, rewind};

#[test]
fn each_key_gets_its_newest_state_again_and_no_tombstone_takes_a_later_one() {
    let shop = shop(1, VIEW, STATE);
    let without_version = |key| Event {
        version: None,
        ..tombstone(key, 0)
    };
    let events = [
        [note("a", 1, "one"), note("a", 2, "two")],
        [note("b", 1, "one"), tombstone("b", 2)],
        [note("c", 1, "one"), without_version("c")],
        [note("d", 1, "one"), without_version("d")],
        [note("c", 2, "two"), note("e", 1, "one")],
    ];
    send(&shop, events.as_flattened());
    consume(&shop, 10);
    let expected = ["a 2 two", "c 2 two", "e 1 one"];
    assert_eq!(view(&shop), expected);
    shop.scene.sql.run(
        "UPDATE order_view SET note = 'wrong'; DELETE FROM order_view WHERE id = 'e';
         INSERT INTO order_view VALUES ('b', 1, 'restored'), ('d', 1, 'restored')",
    );
    rewind(&shop, "earliest", &["--yes"]).expect(0, &["apply 10 events", "keeps its versions"]);
    consume(&shop, 10);
    assert_eq!(view(&shop), expected);
}

#[test]
fn a_table_that_appends_is_refused() {
    rewind(&shop(1, LOG, APPEND), "earliest", &["--yes"]).expect(2, &["appends to a table"]);
}

#[test]
fn a_tombstone_without_a_version_is_not_read_for_the_first_time_after_later_events() {
    let shop = shop(1, VIEW, STATE);
    let gone = Event {
        version: None,
        ..tombstone("a", 0)
    };
    send(&shop, &[note("a", 1, "one"), gone, note("b", 1, "one")]);
    consume(&shop, 3);
    // This is the state after a start with `from = "latest"`.
    let late_start = "UPDATE walpost.consumer_position SET first_offset = 2";
    shop.scene.sql.run(late_start);
    rewind(&shop, "earliest", &["--yes"]).expect(1, &["has never read"]);
}
