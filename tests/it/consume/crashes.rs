//! A consumer that is killed exactly there: the effect happens all the same, and once.

use std::thread;

use super::Shop;
use crate::harness::{
    proxy::{Proxy, Side},
    until,
};

#[test]
fn an_effect_happens_once_wherever_its_consumer_is_killed() {
    let kills = crate::harness::kills();
    let places = [
        ("before the transaction", Some(("FOR UPDATE", Side::Before))),
        ("after the claim", Some(("INTO walpost.inbox", Side::After))),
        // Not the function's name, which the check at the start sends, too.
        ("after the handler", Some(("ALL IMMEDIATE", Side::After))),
        ("before the commit", Some(("COMMIT", Side::Before))),
        ("after the commit", Some(("COMMIT", Side::After))),
        ("after Kafka's offset", None),
    ];
    thread::scope(|scope| {
        for (place, trap) in places {
            scope.spawn(move || {
                let mut shop = Shop::new(1);
                let proxy = Proxy::new(shop.scene.server.socket_address());
                let url = shop
                    .scene
                    .server
                    .url_at("127.0.0.1", proxy.port, &shop.scene.tag);
                shop.walpost.set("postgres.url", url);
                let mut all = Vec::new();
                for number in 0..kills {
                    all.push(number.to_string());
                    shop.send(&number.to_string(), "a", "{}");
                    if let Some((words, side)) = trap {
                        proxy.trap(words, side);
                    }
                    let mut victim = shop.consume();
                    if trap.is_some() {
                        until(format_args!("it comes to {place}"), 60, || {
                            proxy.is_sprung().then_some(())
                        });
                    } else {
                        let (scene, offset) = (&shop.scene, all.len() as i64);
                        scene
                            .kafka
                            .wait_committed(&scene.tag, &scene.topic("order"), offset);
                    }
                    victim.kill();
                    proxy.reset_swallowed();
                    let mut next = shop.consume();
                    // Once a later event is applied, the successor has read all that it could repeat.
                    let last = format!("after {number}");
                    shop.send(&last, "a", "{}");
                    until("the successor has read everything", 60, || {
                        shop.effects().contains(&last).then_some(())
                    });
                    all.push(last);
                    assert_eq!(shop.effects(), all, "{place}");
                    next.stop(0);
                }
                assert!(shop.letters().is_empty(), "{place}");
            });
        }
    });
}
