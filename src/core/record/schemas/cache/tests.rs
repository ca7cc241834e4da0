use super::*;
use crate::{codec::Format, core::record::tests::mapping};

const REFRESH: Duration = Duration::from_secs(60);

struct World {
    cache: Cache,
    rule: Arc<Rule>,
    now: Now,
}

impl World {
    fn new() -> World {
        let mapping = mapping("table = \"outbox\"\nformat = \"avro\"");
        World {
            cache: Cache::default(),
            rule: mapping.schemas.as_ref().unwrap().value.clone(),
            now: Now {
                instant: Instant::now(),
                time: jiff::Timestamp::UNIX_EPOCH,
            },
        }
    }

    fn has(&mut self, subject: &str) -> bool {
        self.cache.get(&self.rule, subject, "").is_ok()
    }

    /// Judges a row of subject `s` that failed.
    fn judge(&mut self, row: u64, is_redelivery: bool) -> Verdict {
        self.has("s");
        self.cache.judge(self.now, row, is_redelivery)
    }

    /// Answers the lookups that are due after this time, and counts them.
    fn answer(&mut self, after: Duration, next_row: u64, failure: Option<Kind>) -> usize {
        self.now.instant += after;
        let lookups = self.cache.lookups(self.now, next_row, REFRESH);
        for lookup in lookups.iter().cloned() {
            let result = match failure {
                Some(kind) => Err(kind.because("it fails".into())),
                None => Ok(Arc::new(Loaded::new(
                    "a schema".into(),
                    Schema::compile(Format::Avro, "\"string\"", &[]).unwrap(),
                    None,
                ))),
            };
            self.cache.on_answer(self.now, Answer { lookup, result });
        }
        lookups.len()
    }
}

#[test]
fn a_row_is_blamed_only_by_a_lookup_that_began_after_it_was_read() {
    let mut world = World::new();
    assert_eq!(world.judge(1, false), Verdict::Wait);
    assert_eq!(world.answer(TICK, 5, None), 1);
    assert_eq!(world.judge(4, false), Verdict::Refuse);
    assert_eq!(world.answer(SHORTEST_PAUSE, 9, None), 0, "no row waits");
    assert_eq!(world.judge(5, false), Verdict::Wait);
    assert_eq!(world.answer(TICK, 9, None), 1);
    assert_eq!(world.judge(8, true), Verdict::Refuse);
    assert_eq!(world.judge(9, true), Verdict::Wait);
    assert_eq!(world.answer(TICK, 10, None), 0, "too soon");
    assert_eq!(world.answer(SHORTEST_PAUSE, 10, None), 1);
    assert_eq!(world.answer(REFRESH, 10, None), 1);
}

#[test]
fn an_outage_keeps_the_schema_and_delays_the_blame() {
    let mut world = World::new();
    world.has("s");
    world.answer(TICK, 1, None);
    world.answer(REFRESH, 9, Some(Kind::Unavailable));
    assert!(world.has("s"));
    assert_eq!(world.judge(2, false), Verdict::Blocked);
    assert_eq!(world.judge(2, true), Verdict::Defer);
    assert_eq!(world.answer(PATIENCE, 9, Some(Kind::Unavailable)), 1);
    assert_eq!(world.judge(20, false), Verdict::Doubt);
    world.answer(REFRESH, 30, Some(Kind::Missing));
    assert!(!world.has("s"), "consumers may no longer find its id");
}

#[test]
fn a_rule_that_encrypts_ends_the_use_of_the_cached_version() {
    let mut world = World::new();
    world.has("s");
    world.answer(TICK, 1, None);
    world.answer(REFRESH, 2, Some(Kind::Invalid));
    assert!(world.has("s"));
    world.answer(REFRESH, 3, Some(Kind::Encrypted));
    assert!(!world.has("s"));
    assert_eq!(world.judge(2, false), Verdict::Blocked);
}

#[test]
fn rows_wait_for_a_missing_subject_until_it_is_given_up() {
    let mut world = World::new();
    world.has("s");
    world.answer(TICK, 5, Some(Kind::Missing));
    world.cache.give_up(world.now, |_| REFRESH);
    assert_eq!(world.judge(1, false), Verdict::Blocked);
    world.answer(REFRESH, 5, Some(Kind::Missing));
    world.cache.give_up(world.now, |_| REFRESH);
    assert_eq!(world.judge(7, false), Verdict::Store);
    assert_eq!(world.judge(7, true), Verdict::Wait, "a replay asks again");
    world.answer(FORGET_AFTER, 5, Some(Kind::Missing));
    assert!(world.cache.is_empty(), "no row has named it since");
}

#[test]
fn the_cache_is_bounded_and_every_subject_gets_its_turn() {
    let mut world = World::new();
    let subjects: Vec<_> = (0..MAX_ENTRIES + 20).map(|n| n.to_string()).collect();
    let mut waiting: Vec<_> = subjects.iter().collect();
    for _ in 0..MAX_ENTRIES {
        waiting.retain(|subject| !world.has(subject));
        assert!(world.cache.entries.len() <= MAX_ENTRIES);
        if waiting.is_empty() {
            return;
        }
        assert!(world.answer(TICK, 1, None) <= MAX_RUNNING);
    }
    panic!("{} subjects still wait", waiting.len());
}
