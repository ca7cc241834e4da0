//! Restarts that settle nothing keep a queue's messages, and their order.

use serde_json::json;

use super::{Depot, FUNCTION, QUEUE, assert_once_and_in_order};
use crate::harness::until;

impl Depot {
    /// Starts a consumer, and kills it once it has had all but `left` of `count` messages.
    fn subscribe_once(&self, count: u32, left: u32) {
        let mut run = self.consume();
        run.wait_says("subscribed to the queue", 60);
        self.wait_ready_messages(left);
        run.kill();
        self.wait_ready_messages(count);
    }

    fn wait_all_in_order(&self, count: usize) {
        let all = || Some(self.effects()).filter(|all| all.len() >= count);
        assert_once_and_in_order(&until("all are applied", 60, all), count);
    }
}

#[test]
fn a_database_that_stores_nothing_ends_the_subscriptions_until_it_is_repaired() {
    let depot = Depot::with(FUNCTION);
    let sql = &depot.scene.sql;
    sql.run("ALTER TABLE walpost.inbox ADD CONSTRAINT no_room CHECK (false)");
    depot.send_numbers(0..20);
    (0..3).for_each(|_| depot.subscribe_once(20, 0));
    let mut run = depot.consume();
    depot.wait_not_ready("until the database can store events");
    sql.run("UPDATE walpost.consumer_subscription SET attempts = 8");
    sql.run("ALTER TABLE walpost.inbox DROP CONSTRAINT no_room");
    depot.wait_not_ready("SET attempts = 0");
    assert!(!run.says("subscribed to the queue"), "{}", run.log());
    sql.run("UPDATE walpost.consumer_subscription SET attempts = 7");
    depot.wait_all_in_order(20);
    run.stop(0);
}

#[test]
fn a_lower_prefetch_begins_after_the_returned_messages() {
    let mut depot = Depot::with(&format!("{FUNCTION}\nprefetch = 40"));
    let arguments = json!({"x-single-active-consumer": true, "x-delivery-limit": -1});
    depot.scene.vhost().delete_queue(QUEUE);
    depot.scene.vhost().queue_with(QUEUE, arguments);
    depot.scene.sql.run("ALTER TABLE effect RENAME TO moved");
    depot.send_numbers(0..60);
    depot.subscribe_once(60, 20);
    depot.configure(QUEUE, &format!("{FUNCTION}\nprefetch = 5"));
    depot.subscribe_once(60, 20);
    let sql = &depot.scene.sql;
    sql.run("ALTER TABLE moved RENAME TO effect");
    let mut run = depot.consume();
    depot.wait_all_in_order(60);
    let prefetch = "SELECT prefetch::bigint FROM walpost.consumer_subscription";
    assert_eq!(sql.number(prefetch), 5);
    run.stop(0);
    depot.assert_all_acknowledged();
}
