//! Decides whether a paused publisher may recover by itself, with `auto_recover`. It then takes the plan of plain `walpost recover`,
//! which can still refuse or ask. The first row that fits decides:
//!
//! | evidence | the publisher |
//! |---|---|
//! | The slot is half made, by an attempt of a publisher | Continues that recovery |
//! | The slot is not lost (missing, invalidated or [stale]), or its record is half made or from elsewhere | Has nothing to do |
//! | It is missing on the timeline on which it was read, so it was dropped on purpose, as to save a disk | Stays paused |
//! | The timeline is new, and `postgres.url` has other hosts than at the last take-over, as that of a promoted copy has | Stays paused |
//! | The timeline is new, and the history shows a point-in-time restore, or lacks the slot's timeline | Stays paused |
//! | Too many events have failed, and no operator has run `walpost resume` | Stays paused |
//! | An earlier backfill is unfinished, so its cause would let the new slot be lost too | Stays paused |
//! | It is invalidated without a promotion, for the fourth time within a day | Stays paused |
//! | Any other | Recovers |

use jiff::SignedDuration;

use crate::postgres::slot::{
    auto_recovery::{AutoAttempt, AutoRecovery, Cause},
    facts::{Slot, SlotFacts},
    stale,
    state::SlotState,
    timeline::Timelines,
};

/// Each invalidation can make the next one more likely, by its backfill. No recovery causes a promotion, so those have no limit.
const MOST_IN_A_DAY: usize = 3;
const DAY: SignedDuration = SignedDuration::from_hours(24);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    Recover(AutoAttempt),
    /// The publisher does not wait for a lost slot.
    NothingToDo,
    /// An operator must decide, for this reason.
    StayPaused(&'static str),
}

/// Applies the table at the top of this file. `hosts` are those of `postgres.url`, sorted. `history` is `None` if it was not read,
/// or if the server refuses it.
pub fn judge(facts: &SlotFacts, hosts: &[String], history: Option<&Timelines>) -> Verdict {
    let earlier = facts.state.auto_recoveries();
    let Some(epoch) = facts.state.epoch() else {
        return Verdict::NothingToDo;
    };
    let record = match &facts.state {
        SlotState::Ready(record, _) => record,
        state if state.is_recovering_automatically() => {
            return Verdict::Recover(AutoAttempt::continuing(earlier));
        }
        SlotState::Absent | SlotState::Creating(..) | SlotState::Foreign(..) => {
            return Verdict::NothingToDo;
        }
    };
    let is_lost = |slot: &Slot| slot.is_invalidated() || stale::is_back_by_promotion(facts);
    if !facts.slot.as_ref().is_none_or(is_lost) {
        return Verdict::NothingToDo;
    }
    let cause = match facts.former_timeline() {
        None if facts.slot.is_some() => Cause::Invalidation,
        None => return Verdict::StayPaused("no promotion explains why the slot is missing"),
        Some(_) if record.hosts.as_deref() != Some(hosts) => {
            return Verdict::StayPaused(
                "no publisher has last read the slot with these hosts in `postgres.url`, so this server may be a copy",
            );
        }
        Some(former) if history.is_some_and(|it| !it.is_promoted_from(former)) => {
            return Verdict::StayPaused(
                "the server's history shows a restore, and not a promotion",
            );
        }
        Some(_) => Cause::Promotion,
    };
    let counts = |it: &&AutoRecovery| it.cause == cause && facts.now.duration_since(it.at) < DAY;
    if record.halted.is_some() {
        Verdict::StayPaused("the publisher is stopped until `walpost resume`")
    } else if facts.unfinished().next().is_some() {
        Verdict::StayPaused("an earlier backfill is unfinished")
    } else if cause == Cause::Invalidation && earlier.iter().filter(counts).count() >= MOST_IN_A_DAY
    {
        Verdict::StayPaused("it has replaced an invalidated slot three times within a day")
    } else {
        let this = AutoRecovery {
            at: facts.now,
            cause,
            epoch: epoch + 1,
        };
        Verdict::Recover(AutoAttempt {
            recoveries: add_recovery(this, earlier),
            is_retry: false,
        })
    }
}

/// Returns the recoveries to record, newest first. It keeps the last few of each cause, so that promotions do not displace the
/// invalidations that count.
fn add_recovery(newest: AutoRecovery, earlier: &[AutoRecovery]) -> Vec<AutoRecovery> {
    let mut kept = vec![newest];
    for recovery in earlier {
        if kept.iter().filter(|it| it.cause == recovery.cause).count() < MOST_IN_A_DAY {
            kept.push(*recovery);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::postgres::slot::facts::tests::good;

    const PROMOTED: &str = "1\t0/3000148\tno recovery target specified\n";

    /// Judges a promoted standby without the slot, after these changes of its facts.
    fn verdict(change: impl FnOnce(&mut Value), history: Option<&str>) -> Verdict {
        let mut facts = good();
        facts["now"] = json!("2026-01-02T12:00:00Z");
        facts["slot"] = Value::Null;
        facts["server"]["timeline"] = json!(2);
        facts["record"]["timeline"] = json!(1);
        facts["record"]["epoch"] = json!(7);
        facts["record"]["hosts"] = json!(["a:5432", "b:5432"]);
        change(&mut facts);
        let history = history.map(|file| Timelines::parse(2, file));
        let hosts = ["a:5432".to_owned(), "b:5432".to_owned()];
        judge(
            &serde_json::from_value(facts).unwrap(),
            &hosts,
            history.as_ref(),
        )
    }

    fn recoveries(cause: &str, times: &[&str]) -> Value {
        Value::from_iter(
            times
                .iter()
                .map(|at| json!({"at": at, "cause": cause, "epoch": 7})),
        )
    }

    fn invalidate(facts: &mut Value) {
        facts["slot"] = good()["slot"].take();
        facts["slot"]["wal_status"] = json!("lost");
    }

    fn make_stale(facts: &mut Value) {
        facts["slot"] = good()["slot"].take();
        facts["slot"]["restart_lsn"] = json!("0/100");
        facts["record"]["first_restart_lsn"] = json!("0/200");
    }

    #[track_caller]
    fn causes(verdict: Verdict) -> Vec<Cause> {
        let Verdict::Recover(attempt) = verdict else {
            panic!("{verdict:?}");
        };
        attempt.recoveries.iter().map(|it| it.cause).collect()
    }

    #[track_caller]
    fn stays_paused(verdict: Verdict, words: &str) {
        assert!(
            matches!(verdict, Verdict::StayPaused(why) if why.contains(words)),
            "{verdict:?}"
        );
    }

    #[test]
    fn only_a_promotion_of_the_known_hosts_explains_a_missing_slot() {
        for history in [Some(PROMOTED), None] {
            assert!(matches!(verdict(|_| {}, history), Verdict::Recover(_)));
        }
        stays_paused(
            verdict(|_| {}, Some("1\t0/3000148\tat restore point \"x\"\n")),
            "restore",
        );
        stays_paused(verdict(|_| {}, Some("")), "restore");
        stays_paused(
            verdict(|it| it["record"]["timeline"] = json!(2), None),
            "no promotion",
        );
        for hosts in [json!(["a:5432"]), Value::Null] {
            stays_paused(verdict(|it| it["record"]["hosts"] = hosts, None), "a copy");
        }
        assert_eq!(
            verdict(|it| it["slot"] = good()["slot"].take(), None),
            Verdict::NothingToDo
        );
    }

    #[test]
    fn a_loop_of_recoveries_ends() {
        let backfill = json!([{"outbox": "public.outbox", "reason": "recover", "requested_at": "2026-01-02T11:00:00Z", "rows_sent": 0}]);
        stays_paused(verdict(|it| it["backfill"] = backfill, None), "backfill");
        let invalidated_after = |cause, oldest| {
            let times = ["2026-01-02T11:00:00Z", "2026-01-02T10:00:00Z", oldest];
            let change = |it: &mut Value| {
                invalidate(it);
                it["record"]["timeline"] = json!(2);
                it["record"]["auto_recoveries"] = recoveries(cause, &times);
            };
            verdict(change, None)
        };
        let (within_a_day, before) = ("2026-01-01T12:00:01Z", "2026-01-01T11:59:59Z");
        stays_paused(
            invalidated_after("invalidation", within_a_day),
            "three times",
        );
        assert_eq!(
            causes(invalidated_after("invalidation", before)),
            [Cause::Invalidation; 3]
        );
        assert_eq!(
            causes(invalidated_after("promotion", within_a_day))[0],
            Cause::Invalidation
        );
    }

    #[test]
    fn a_promotion_has_no_limit_and_displaces_no_invalidation() {
        let times = ["2026-01-02T11:00:00Z"; 3];
        let earlier = ["promotion", "invalidation"].map(|cause| recoveries(cause, &times));
        let earlier =
            Value::from_iter(earlier.iter().flat_map(|it| it.as_array().unwrap().clone()));
        let changes: [fn(&mut Value); 3] = [|_| {}, invalidate, make_stale];
        for lose_slot in changes {
            let change = |it: &mut Value| {
                lose_slot(it);
                it["record"]["auto_recoveries"] = earlier.clone();
            };
            assert_eq!(
                causes(verdict(change, None)),
                [[Cause::Promotion; 3], [Cause::Invalidation; 3]].concat()
            );
        }
    }

    #[test]
    fn a_stale_slot_meets_the_tests_of_a_missing_one() {
        stays_paused(verdict(make_stale, Some("")), "restore");
        let on_other_hosts = |it: &mut Value| {
            make_stale(it);
            it["record"]["hosts"] = json!(["a:5432"]);
        };
        stays_paused(verdict(on_other_hosts, None), "a copy");
    }

    #[test]
    fn a_publisher_continues_only_an_attempt_of_a_publisher() {
        let half_made = |epoch: i64| {
            let change = |it: &mut Value| {
                it["record"]["state"] = json!("creating");
                it["record"]["epoch"] = json!(epoch);
                it["record"]["auto_recoveries"] =
                    recoveries("promotion", &["2026-01-02T11:00:00Z"]);
            };
            verdict(change, None)
        };
        assert!(
            matches!(half_made(7), Verdict::Recover(it) if it.is_retry && it.recoveries[0].epoch == 8)
        );
        assert_eq!(half_made(8), Verdict::NothingToDo);
    }
}
