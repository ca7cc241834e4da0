//! Tables with unusual types, policies and foreign keys, and events with unusual ids.

use super::{
    Event, STATE, VIEW, letters, note, send, shop, tombstone, uuid, view, wait_settled, wait_view,
};
use crate::harness::until;

#[test]
fn a_value_that_its_type_rejects_as_a_syntax_error_fails_only_its_own_event() {
    let shop = shop(1, &VIEW.replace("varchar(8)", "tsquery"), STATE);
    send(
        &shop,
        &[note("a", 1, "x"), note("b", 1, "x &"), note("c", 1, "y")],
    );
    let mut run = shop.consume();
    wait_settled(&shop, 3);
    assert_eq!(view(&shop), ["a 1 'x'", "c 1 'y'"]);
    assert_eq!(letters(&shop), ["b1 42601"]);
    run.stop(0);
}

#[test]
fn a_newer_state_with_the_uuid_of_a_dead_letter_is_no_duplicate() {
    let shop = shop(1, VIEW, STATE);
    let state = |version, text| Event {
        id: uuid(1),
        ..note("a", version, text)
    };
    send(&shop, &[state(1, "far too long")]);
    let mut run = shop.consume();
    wait_settled(&shop, 1);
    send(&shop, &[state(2, "two")]);
    wait_view(&shop, &["a 2 two"]);
    run.stop(0);
}

#[test]
fn two_spellings_are_one_key_and_the_index_has_another_collation() {
    let shop = shop(1, &VIEW.replace("id text", "id uuid"), STATE);
    let key = "aaaaaaaa-0000-4000-8000-000000000000";
    let old = note(&key.to_uppercase(), 1, "old");
    send(&shop, &[old.clone(), tombstone(key, 2)]);
    let mut run = shop.consume();
    wait_settled(&shop, 2);
    send(&shop, &[old]);
    wait_settled(&shop, 3);
    assert!(view(&shop).is_empty() && letters(&shop).is_empty());
    let other_index = r#"ALTER TABLE order_view DROP CONSTRAINT order_view_pkey, ALTER id TYPE text;
        CREATE UNIQUE INDEX ON order_view (id COLLATE "C"); INSERT INTO order_view VALUES ('a', 1)"#;
    shop.scene.sql.run(other_index);
    send(&shop, &[tombstone("a", 2), note("b", 1, "one")]);
    wait_view(&shop, &["b 1 one"]);
    run.stop(0);
}

#[test]
fn a_cascade_spares_the_rows_that_an_earlier_event_has_moved() {
    let tree = "varchar(8) REFERENCES order_view ON DELETE CASCADE";
    let shop = shop(1, &VIEW.replace("varchar(8)", tree), STATE);
    shop.scene.sql.run(
        "INSERT INTO order_view VALUES ('old', 1, NULL), ('new', 1, NULL), ('child', 1, 'old'), ('leaf', 1, 'child')",
    );
    send(&shop, &[note("child", 2, "new"), tombstone("old", 2)]);
    let mut run = shop.consume();
    wait_settled(&shop, 2);
    assert_eq!(view(&shop), ["child 2 new", "leaf 1 child", "new 1"]);
    assert!(letters(&shop).is_empty());
    run.stop(0);
}

#[test]
fn a_tombstone_waits_while_a_policy_keeps_its_row() {
    let policies = "ALTER TABLE order_view ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY any_row ON order_view USING (true);
        CREATE POLICY keep ON order_view AS RESTRICTIVE FOR DELETE USING (false)";
    let shop = shop(1, &format!("{VIEW}; {policies}"), STATE);
    send(&shop, &[note("a", 1, "one")]);
    let mut run = shop.consume();
    wait_view(&shop, &["a 1 one"]);
    send(&shop, &[tombstone("a", 2)]);
    until("/ready names the policy", 60, || {
        let answer = shop.walpost.get("/ready");
        answer.filter(|(code, text)| *code == 503 && text.contains("row-level security"))
    });
    shop.scene.sql.run("DROP POLICY keep ON order_view");
    wait_view(&shop, &[]);
    run.stop(0);
}
