//! `rate_limit` holds for all partitions together.

use std::{
    cell::Cell,
    time::{Duration, Instant},
};

use super::{FUNCTION, Shop, http::Receiver};
use crate::harness::until;

/// The time in which a consumer with two partitions applies 60 events. It is measured from the last
/// moment without an effect, so a slow machine only lengthens it.
fn time_of_backlog(shop: &Shop, applied: impl Fn() -> usize) -> Duration {
    for event in 0..60 {
        shop.send_to(event % 2, &event.to_string(), Some("{}"));
    }
    let began = Cell::new(Instant::now());
    let mut run = shop.consume();
    until("all are applied", 60, || {
        let (now, count) = (Instant::now(), applied());
        if count == 0 {
            began.set(now);
        }
        (count == 60).then_some(())
    });
    let time = began.get().elapsed();
    run.stop(0);
    time
}

#[test]
fn a_function_gets_no_more_events_than_the_limit() {
    let shop = Shop::with(2, &format!("{FUNCTION}\nrate_limit = 20"));
    let time = time_of_backlog(&shop, || shop.effects().len());
    // The last batch of each partition, with 10 events, comes before its pause.
    assert!(time >= Duration::from_millis(1500), "{time:?}");
    let largest =
        "SELECT max(count) FROM (SELECT count(*) FROM walpost.inbox GROUP BY processed_at) batches";
    assert!(shop.scene.sql.number(largest) <= 10);
}

#[test]
fn a_receiver_gets_no_more_requests_than_the_limit() {
    let (receiver, url) = Receiver::start();
    let shop = Shop::with(
        2,
        &format!("handler = \"http\"\nurl = \"{url}\"\nrate_limit = 20"),
    );
    let time = time_of_backlog(&shop, || receiver.events().len());
    assert!(time >= Duration::from_millis(2900), "{time:?}");
}
