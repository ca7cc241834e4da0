//! Rows that wait for a schema: their order, the slot's advance, and what goes on meanwhile. The
//! registry always has the schema of topic `t1`.

use super::*;
use crate::{
    codec::{Encoder, Format, Options, Schema},
    core::{
        ledger::RowContent,
        record::{
            row::{Origin, Reread},
            schemas::cache::{self, Kind, Loaded},
        },
        wal::position::Position,
    },
};

const SETUP_RETRY_FOR: u64 = 60;
const REFRESH: Duration = Duration::from_secs(5);

/// A schema that the events with lower numbers than this fit.
fn schema(below: u64) -> Arc<Loaded> {
    let text = format!("{{\"exclusiveMaximum\": {below}}}");
    let schema = Schema::compile(Format::JsonSchema, &text, &[]).unwrap();
    let encoder = Encoder::new(&schema, 1, &Options::default()).unwrap();
    Arc::new(Loaded::new(text, schema, Some(encoder)))
}

struct Shop {
    run: Run,
    schema: Arc<Loaded>,
    /// How the lookups for topic `t0` fail.
    failure: Option<Kind>,
    /// The number of each event that was stored, and its code unless it is held.
    letters: Vec<String>,
}

impl Shop {
    fn new(on_poison: &str, failure: Option<Kind>, max_held_rows: u64) -> Shop {
        let config = config::DeadLetters {
            max_held_rows,
            ..config::DeadLetters::default()
        };
        let mut run = Run::with(on_poison, &config);
        let keys = format!("on_poison = \"{on_poison}\"\nformat = \"json-schema\"");
        let ([shape], relations) = shapes_with(&keys, ["t"]);
        (run.shape, run.relations) = (shape, relations);
        run.load_dead_letters();
        run.dispatcher.limits.in_flight_rows = 8;
        run.dispatcher.limits.setup_retry_for = Duration::from_secs(SETUP_RETRY_FOR);
        Shop {
            run,
            schema: schema(100),
            failure,
            letters: Vec::new(),
        }
    }

    fn open(&mut self, topic: usize, keys: &[usize]) {
        for key in keys {
            self.run.open(topic, *key, false);
        }
    }

    /// Lets everything move for this many seconds.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run.pass(Duration::from_secs(1));
            self.run.answer_topics();
            self.look_up();
            self.run.pump();
            self.run.main_batch(8, false);
            self.run.probe_report();
            for write in self.run.dead_letters.write_all(&mut self.run.rows.ledger) {
                let Write::NewDeadLetter(letter) = write else {
                    panic!("{write:?}");
                };
                let number = letter.place.position.commit.bytes() - 1;
                let fault = letter.fault.as_ref().filter(|_| letter.behind.is_none());
                let code = fault.map_or("held", |fault| fault.code.as_str());
                self.letters.push(format!("{number} {code}"));
            }
        }
    }

    fn look_up(&mut self) {
        let rows = &mut self.run.rows;
        let (now, next_row) = (rows.now, rows.ledger.window().next_seq().0);
        let schemas = rows.mapper.schemas_mut();
        for lookup in schemas.lookups(now, next_row, REFRESH) {
            let result = match self.failure.filter(|_| lookup.subject == "t0-value") {
                Some(kind) => Err(kind.because("it fails".into())),
                None => Ok(self.schema.clone()),
            };
            schemas.on_answer(now, cache::Answer { lookup, result });
        }
    }

    /// Returns what `status` says of the only topic that waits.
    fn reason(&self) -> &str {
        let [wait] = self.run.rows.lanes.schema_waits() else {
            panic!("{:?}", self.run.rows.lanes);
        };
        &wait.reason
    }

    /// Returns whether the slot may advance past this event.
    fn has_passed(&self, number: u64) -> bool {
        self.run.rows.ledger.rows_settled_lsn() >= Some(Lsn::new(number + 2))
    }
}

#[test]
fn an_outage_holds_the_slot_and_its_topic_but_no_other() {
    let mut shop = Shop::new("hold-key", Some(Kind::Unavailable), 100);
    shop.open(0, &[0, 0]);
    shop.open(1, &[0]);
    shop.pass(2 * SETUP_RETRY_FOR);
    assert_eq!(shop.run.arrived(), [2]);
    assert_eq!(shop.reason(), "it fails");
    assert!(!shop.has_passed(0));
    shop.failure = None;
    shop.open(0, &[0]);
    shop.pass(20);
    assert_eq!(shop.run.arrived(), [2, 0, 1, 3]);
    assert!(shop.letters.is_empty() && shop.has_passed(3));
}

#[test]
fn an_outage_that_takes_half_the_room_makes_dead_letters_that_hold_their_keys() {
    let mut shop = Shop::new("hold-key", Some(Kind::Unavailable), 100);
    shop.open(0, &[0, 1, 0, 0]);
    shop.pass(25);
    assert!(shop.letters.is_empty() && !shop.has_passed(0));
    shop.pass(15);
    assert!(shop.has_passed(3));
    shop.failure = None;
    shop.pass(15);
    shop.open(0, &[0, 2]);
    shop.pass(10);
    let failed = ["0 schema_unavailable", "1 schema_unavailable"];
    assert_eq!(shop.letters[..2], failed);
    assert_eq!(shop.letters[2..], ["2 held", "3 held", "4 held"]);
    assert_eq!(shop.run.arrived(), [5]);
}

#[test]
fn an_outage_skips_no_event_and_does_not_stop_the_publisher() {
    for on_poison in ["skip", "stop"] {
        let mut shop = Shop::new(on_poison, Some(Kind::Unavailable), 100);
        shop.open(0, &[0; 8]);
        shop.pass(2 * SETUP_RETRY_FOR);
        assert!(shop.reason().contains("`on_poison = \"hold-key\"`"));
        assert!(shop.letters.is_empty() && !shop.has_passed(0));
        shop.failure = None;
        shop.pass(30);
        assert_eq!(shop.run.arrived(), [0, 1, 2, 3, 4, 5, 6, 7]);
    }
}

#[test]
fn a_misfit_in_an_outage_becomes_a_dead_letter_only_if_that_holds_its_key() {
    for on_poison in ["hold-key", "skip", "stop"] {
        let mut shop = Shop::new(on_poison, None, 100);
        shop.schema = schema(1);
        shop.open(0, &[0]);
        shop.pass(10);
        shop.failure = Some(Kind::Unavailable);
        shop.open(0, &[0, 0]);
        shop.pass(30);
        if on_poison == "hold-key" {
            assert_eq!(shop.letters, ["1 schema_mismatch", "2 held"]);
            continue;
        }
        assert!(shop.letters.is_empty() && shop.reason().contains("on_poison"));
        (shop.failure, shop.schema) = (None, schema(100));
        shop.pass(20);
        assert_eq!(shop.run.arrived(), [0, 1, 2]);
    }
}

#[test]
fn at_max_held_rows_rows_wait_in_the_slot_until_a_poll_finds_room() {
    let mut shop = Shop::new("hold-key", Some(Kind::Missing), 2);
    shop.open(0, &[0, 1, 2]);
    shop.pass(SETUP_RETRY_FOR + 10);
    assert_eq!(shop.letters, ["0 schema_missing", "1 schema_missing"]);
    assert!(shop.reason().contains("max_held_rows"));
    assert!(shop.has_passed(1) && !shop.has_passed(2));
    // As after a restart: an open lane keeps its count, but is not polled for it.
    shop.run.rows.lanes.set_state(FIRST, LaneState::Open);
    shop.run.pump();
    shop.run.rows.lanes.keep_dead_letters(&[]);
    shop.pass(1);
    assert!(shop.has_passed(2));
}

#[test]
fn a_backfill_waits_for_the_registry_as_long_as_for_a_missing_topic() {
    for (failure, topic, letter) in [
        (
            Some(Kind::Unavailable),
            TopicState::Open,
            "0 schema_unavailable",
        ),
        (None, TopicState::Missing, "0 UNKNOWN_TOPIC_OR_PARTITION"),
    ] {
        // The row fills the smaller limit.
        for in_flight_rows in [8, 1] {
            let mut shop = Shop::new("hold-key", failure, 100);
            shop.run.dispatcher.limits.in_flight_rows = in_flight_rows;
            shop.run.world.borrow_mut().closed.insert(0, topic);
            let content = RowContent::Tuple {
                shape: shop.run.shape.clone(),
                tuple: tuple("t0", KEYS[0], "0").into(),
            };
            let (origin, commit) = (Origin::Table(Reread::Backfill), Lsn::new(1));
            let position = Position { commit, ordinal: 0 };
            let ledger = &mut shop.run.rows.ledger;
            ledger.open(origin, position, PgTime::new(0), content);
            shop.pass(SETUP_RETRY_FOR - 10);
            assert!(shop.letters.is_empty());
            shop.pass(20);
            assert_eq!(shop.letters, [letter]);
        }
    }
}
