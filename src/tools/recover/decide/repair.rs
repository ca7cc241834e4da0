//! Chooses the repair, and lists its steps. The first row that fits decides:
//!
//! | damage | evidence | repair |
//! |---|---|---|
//! | Healthy | | Backfill |
//! | Moved | | Keep |
//! | Suspect | The slot has all requested rows, and only the publication has changed. The operator named no start, or the slot may have an only copy | Resume |
//! | Suspect | The slot was decoded to its end, and is empty or may have an only copy | Keep |
//! | Suspect | Decoding gave no answer, and no publisher has found the publication missing in the slot's WAL | Keep |
//! | Suspect | Any other: the tables have all its events, or no publisher can read it to its end | Replace |
//! | Unusable | | Replace |
//!
//! Only `Replace` drops the slot. If that could lose an only copy, [`costs`] makes the plan need `--force`.

use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::{Case, Choice, costs, damage::Damage, evidence::Evidence};
use crate::{
    base::{
        error::{Exit, Stop},
        time::in_utc,
    },
    core::wal::position::Lsn,
    fault,
    postgres::slot::{
        backfill::{BackfillRequest, BackfillStart},
        publication::warn_of_all_tables,
    },
    stop,
    tools::slot::{
        deletes::ASSUMED,
        plan::{Decoding, Plan, Step, new_slot},
    },
};

/// How far this machine's clock may be ahead of the server's.
const CLOCK_SKEW: SignedDuration = SignedDuration::from_mins(1);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repair {
    /// Requests the backfill, and leaves the slot as it is.
    Backfill,
    /// Accepts the publication, and requests nothing. The slot delivers the gap from `at` on, in commit order.
    Resume { at: Lsn },
    /// Requests the backfill. The slot's events from `at` on follow it.
    Keep {
        at: Lsn,
        /// The slot may lack rows, so its older events could stay the last of their keys. A second backfill then follows them.
        backfills_twice: bool,
    },
    /// Requests the backfill, drops the slot if it exists, and creates a new one.
    Replace,
}

#[derive(Debug)]
pub struct Decision {
    pub repair: Repair,
    pub plan: Plan,
}

/// Chooses the repair, and derives its steps and costs.
pub fn decide(case: Case<'_>, evidence: &Evidence) -> Result<Decision, Stop> {
    if let Choice::SinceTime(time) = case.choice {
        check_is_not_in_future(time, case.facts.now)?;
    }
    let repair = choose(case, evidence);
    let all_tables = warn_of_all_tables(case.facts, case.names).filter(|_| case.has_gap());
    let plan = Plan::new(
        costs::of_repair(case, evidence, repair),
        Vec::from_iter(all_tables.map(|warning| warning.to_string())),
        steps(case, evidence, repair)?,
    );
    Ok(Decision { repair, plan })
}

/// Applies the table at the top of this file.
fn choose(case: Case<'_>, evidence: &Evidence) -> Repair {
    let at = match case.damage {
        Damage::Healthy => return Repair::Backfill,
        Damage::Moved { at } => {
            return Repair::Keep {
                at,
                backfills_twice: false,
            };
        }
        Damage::Unusable => return Repair::Replace,
        Damage::Suspect { at } => at,
    };
    let slot = evidence.slot;
    let may_have_only_copy = evidence.may_have_only_copy(case);
    let has_all_rows = slot.has_all_rows || fault!(TrustSlot);
    // An operator who names a start may want fewer rows than the slot has. Only an only copy outweighs that.
    let is_slot_wanted = case.choice == Choice::Gap || may_have_only_copy;
    if has_all_rows && is_slot_wanted && evidence.allows_resuming(case) {
        return Repair::Resume { at };
    }
    let has_missed_publication = case.facts.state.missed_after().is_some();
    match slot.decoding {
        Decoding::Complete if slot.events == 0 => Repair::Keep {
            at,
            backfills_twice: false,
        },
        Decoding::Complete if may_have_only_copy => Repair::Keep {
            at,
            backfills_twice: !slot.has_all_rows,
        },
        Decoding::NoAnswer if !has_missed_publication => Repair::Keep {
            at,
            backfills_twice: true,
        },
        Decoding::Complete | Decoding::NoAnswer | Decoding::LacksPublication => Repair::Replace,
    }
}

fn steps(case: Case<'_>, evidence: &Evidence, repair: Repair) -> Result<Vec<Step>, Stop> {
    let requests = evidence.requests.clone();
    let backfills = if case.choice == Choice::AcceptGap {
        Vec::new()
    } else {
        requests.clone()
    };
    let mut steps = Vec::from_iter(audit_entry(case, evidence));
    if evidence.assumes_rows_kept {
        steps.push(Step::Audit(ASSUMED, json!({"slot": case.names.slot})));
    }
    match repair {
        Repair::Backfill => steps.push(Step::Request(backfills)),
        Repair::Resume { at } => steps.extend([Step::Prepare, Step::Resume { at, requests }]),
        Repair::Keep {
            at,
            backfills_twice,
        } => {
            let keep = Step::Keep {
                at,
                requests: backfills,
                backfills_twice,
            };
            steps.extend([Step::Prepare, keep]);
        }
        Repair::Replace => steps.extend(new_slot::steps(case.facts, case.names, Some(backfills))?),
    }
    // `--since` may leave out rows of the gap, which clean-up must not delete as published. That is recorded before the repair, in
    // case the command is killed after that, and again for the rows that were written during the repair.
    if case.has_gap() && matches!(case.choice, Choice::SincePosition(_) | Choice::SinceTime(_)) {
        let prepare = steps.iter().position(|step| *step == Step::Prepare);
        steps.insert(
            prepare.expect("a damaged slot is prepared") + 1,
            Step::ResetCoverage,
        );
        steps.push(Step::ResetCoverage);
    } else if evidence.requests.iter().any(|it| starts_later(case, it)) {
        steps.insert(0, Step::ResetCoverage);
    }
    Ok(steps)
}

/// Returns whether the operator's start may leave out rows of an earlier gap, which an unfinished backfill was to publish.
fn starts_later(case: Case<'_>, request: &BackfillRequest) -> bool {
    let unfinished = case.unfinished_backfill(&request.outbox);
    let Some(earlier) = unfinished.and_then(|it| it.since().transaction) else {
        return false;
    };
    let start = request.since;
    matches!(case.choice, Choice::SincePosition(_) | Choice::SinceTime(_))
        && start != BackfillStart::ALL
        && start.transaction.is_none_or(|xid| xid > earlier)
}

/// Returns the entry of `walpost.audit_log` for a choice that repeats all rows, or leaves some out.
fn audit_entry(case: Case<'_>, evidence: &Evidence) -> Option<Step> {
    let mut detail = json!({"slot": case.names.slot, "lost_lsn": case.published_lsn()});
    let verb = match case.choice {
        Choice::AllRows => "recover-all",
        Choice::AcceptGap => "accept-gap",
        Choice::SinceTime(time) if costs::late_time(time, &evidence.horizons).is_some() => {
            detail["since"] = json!(time);
            "recover-since"
        }
        Choice::SincePosition(lsn) if costs::late_position(case, lsn).is_some() => {
            detail["since"] = json!(lsn);
            "recover-since"
        }
        Choice::Gap | Choice::SincePosition(_) | Choice::SinceTime(_) => return None,
    };
    Some(Step::Audit(verb, detail))
}

/// A time in the future is usually a local time without its offset.
fn check_is_not_in_future(time: Timestamp, now: Timestamp) -> Result<(), Stop> {
    if time.duration_since(now) <= CLOCK_SKEW {
        return Ok(());
    }
    Err(stop!(
        Exit::Usage,
        "{} is in the future: the server's time is {}. Give `--since` your offset, as in \"2026-01-02 03:04+01\", or an age such as 2h. Nothing was changed",
        in_utc(time),
        in_utc(now)
    ))
}
