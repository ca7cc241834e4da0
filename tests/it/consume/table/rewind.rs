//! A rewind repairs a table with versions.

use super::{APPEND, LOG, STATE, VIEW, note, send, shop, tombstone, view};
use crate::consume::rewind::{consume, rewind};

#[test]
fn each_key_gets_its_newest_state_again_and_no_tombstone_takes_a_later_one() {
    let shop = shop(1, VIEW, STATE);
    let events = [
        [note("a", 1, "one"), note("a", 2, "two")],
        [note("b", 1, "one"), tombstone("b", 2)],
        [note("c", 1, "one"), tombstone("c", 1)],
        [note("d", 1, "one"), tombstone("d", 1)],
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
