//! Random histories against a model: repeats, late events, tombstones, failing events and kills.

use std::collections::{BTreeMap, HashSet};

use super::{Event, STATE, VIEW, event, send, shop, uuid, view, wait_settled};
use crate::harness::{Dice, until};

const KEYS: u64 = 60;
const KILLS: usize = 2;

struct History {
    records: Vec<Event>,
    /// By key, the row of the last event that fits.
    rows: BTreeMap<String, String>,
    failing: HashSet<String>,
}

fn draw(dice: &mut Dice) -> History {
    let mut history = History {
        records: Vec::new(),
        rows: BTreeMap::new(),
        failing: HashSet::new(),
    };
    for version in 1..=12 {
        for number in 0..KEYS {
            let key = format!("k{number:02}");
            let kind = dice.between(0, 40);
            let note = if kind == 0 {
                "far too long".into()
            } else {
                format!("n{version}")
            };
            let mut event = event(&key, version, &format!(r#"{{"note": "{note}"}}"#));
            if number % 2 == 0 {
                event.id = uuid(history.records.len() as u64);
            }
            match kind {
                0 => _ = history.failing.insert(event.id.clone()),
                1..8 => {
                    event.value = None;
                    history.rows.remove(&key);
                }
                8..16 => continue,
                _ => {
                    _ = history
                        .rows
                        .insert(key.clone(), format!("{key} {version} {note}"))
                }
            }
            history.records.push(event);
        }
    }
    let records = &mut history.records;
    for _ in 0..300 {
        let from = dice.between(0, records.len() as u64) as usize;
        let to = dice.between(from as u64, records.len() as u64) as usize;
        if dice.between(0, 2) == 0 {
            records.insert(to + 1, records[from].clone());
        } else {
            records[from..=to].rotate_left(1);
        }
    }
    history
}

#[test]
fn the_table_equals_the_model() {
    let mut dice = Dice::new();
    let handler = format!("{STATE}\nbatch_rows = {}", dice.between(5, 200));
    let shop = shop(3, VIEW, &handler);
    let History {
        records,
        rows,
        failing,
    } = draw(&mut dice);
    // The operator gives up each event that has failed, while the others go on.
    let ignore = "SELECT walpost.consumer_ignore(id, 'too long') FROM walpost.consumer_dead_letter WHERE status IN ('pending', 'dead')";
    let mut run = shop.consume();
    let mut sent = 0;
    for (part, events) in records
        .chunks(records.len().div_ceil(KILLS + 1))
        .enumerate()
    {
        send(&shop, events);
        if part < KILLS {
            wait_settled(
                &shop,
                sent + dice.between(1, events.len() as u64 / 2) as usize,
            );
            run.kill();
            shop.scene.sql.try_rows(ignore).ok();
            run = shop.consume();
        }
        sent += events.len();
    }
    wait_settled(&shop, sent);
    until("no dead letter is open", 120, || {
        // An automatic retry may have begun meanwhile.
        shop.scene.sql.try_rows(ignore).ok()?;
        let open = "SELECT count(*) FROM walpost.consumer_dead_letter WHERE status NOT IN ('ignored', 'resolved')";
        (shop.scene.sql.number(open) == 0).then_some(())
    });
    run.stop(0);
    assert_eq!(view(&shop), Vec::from_iter(rows.into_values()));
    let ignored = "SELECT coalesce(shared_id, event_id) FROM walpost.consumer_dead_letter WHERE status = 'ignored'";
    let ignored = HashSet::from_iter(shop.scene.sql.column(ignored));
    assert!(ignored.is_subset(&failing), "{ignored:?}");
}
