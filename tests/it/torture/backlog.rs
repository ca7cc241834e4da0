//! A lasting backlog in which a held key keeps getting events. Each dead letter is then written after later rows of its
//! key were committed, so a publisher that waits for the stream to reach its dead letters never confirms anything.
//!
//! The writer adds only as much as the publisher has taken, so a busy machine does not enlarge the backlog.

use std::time::{Duration, Instant};

use super::{
    history::now,
    keeper::{Keeper, MOVES_WITHIN},
    observer::{Observed, sample_once},
    world::{self, TIGHT},
};
use crate::harness::{load::rows, pass, sql::Sql};

/// Nothing else uses this key or a higher one.
const HELD_KEY: u64 = world::KEYS + 4;

/// Bytes a second on each connection to PostgreSQL. With the next two, the publisher is four seconds behind.
const LINK_RATE: u64 = 100_000;
const TRANSACTION_BYTES: usize = 5_000;
const TRANSACTIONS_BEHIND: i64 = 80;

/// The backlog ends once the slots have passed all of it this many times.
const ROUNDS: usize = 3;

/// It ends after this time in any case, which suffices for the verdict to find a slot that stands.
const LONGEST: Duration = Duration::from_secs(MOVES_WITHIN.as_secs() + 30);

const STORED: &str = "SELECT count(DISTINCT event_id) FROM public.letters";

/// Keeps drained publishers behind, and samples their slots for the verdict on progress. The key stays held.
pub fn sustain(keepers: &mut [Keeper], observed: &mut [Observed]) {
    let Keeper { scene, history, .. } = keepers[0];
    let publishers = keepers[0].publishers.iter();
    let links: Vec<_> = publishers.map(|one| &one.wires.postgres).collect();
    history.fault("lasting", "backlog with a held key", "");
    links.iter().for_each(|link| link.throttle(LINK_RATE));
    let mut writer = Writer::hold_key(&scene.sql);
    let began = Instant::now();
    let calm_since = now();
    for _ in 0..ROUNDS {
        writer.refill();
        let target = scene.current_lsn();
        let mut is_passed = false;
        while !is_passed && began.elapsed() < LONGEST {
            pass(200);
            writer.refill();
            is_passed = true;
            for (keeper, observed) in keepers.iter_mut().zip(&mut *observed) {
                keeper.look();
                let sample = sample_once(&keeper.slot, &scene.sql);
                is_passed &= sample.is_some_and(|sample| sample.confirmed >= target);
                observed.samples.extend(sample);
            }
        }
    }
    history.record_calm(calm_since);
    links.iter().for_each(|link| link.forward());
    let stored = writer.stored();
    println!(
        "  backlog for {:.0?}, with {stored} dead letters",
        began.elapsed()
    );
    if stored < TRANSACTIONS_BEHIND {
        let text = format!("only {stored} events were held; {}", keepers[0].tell());
        history.found("no flow of dead letters", None, text);
    }
}

struct Writer<'a> {
    sql: &'a Sql,
    /// Writes one event of the held key, and one that is delivered.
    transaction: String,
    written: i64,
    stored_before: i64,
}

impl<'a> Writer<'a> {
    fn hold_key(sql: &'a Sql) -> Self {
        // Equal remainders by 12 put both keys into one shard, with up to four shards.
        let free_key = sql.number(&format!(
            "SELECT min(n) FROM generate_series({HELD_KEY} + 1, 1000) n
             WHERE (hash_array(ARRAY['key-' || n]) & 2147483647) % 12
                 = (hash_array(ARRAY['key-{HELD_KEY}']) & 2147483647) % 12"
        ));
        let stored_before = sql.number(STORED);
        // Headers must be an object.
        sql.run(&format!(
            "INSERT INTO keys VALUES ('key-{HELD_KEY}', 1), ('key-{free_key}', 0);
             INSERT INTO public.outbox (aggregate_type, aggregate_id, event_type, payload, headers)
             VALUES ('{TIGHT}', 'key-{HELD_KEY}', 'T', jsonb_build_object('seq', 1, 'text', 'fails'), '[1]')"
        ));
        let held = rows(HELD_KEY, TIGHT, 1, "is held");
        let text = "x".repeat(TRANSACTION_BYTES);
        let free = rows(free_key.cast_unsigned(), TIGHT, 1, &text);
        Writer {
            sql,
            transaction: format!("BEGIN; {held} {free} COMMIT;"),
            written: 1,
            stored_before,
        }
    }

    /// Counts the events of the held key that have a dead letter.
    fn stored(&self) -> i64 {
        self.sql.number(STORED) - self.stored_before
    }

    fn refill(&mut self) {
        let wanted = self.stored() + TRANSACTIONS_BEHIND;
        while self.written < wanted {
            self.sql.run(&self.transaction);
            self.written += 1;
        }
    }
}
