//! Asks the operator whether a backfill is to send its [doubtful rows](crate::postgres::outbox::doubtful), which may never have been
//! events. The command fails with exit code 2 until it gets `--doubtful-rows`, so an automatic recovery stays paused.
//!
//! Nobody is asked if all rows were requested with `--all` or `--include-existing`, or if `init` has requested the unsent ones.

use serde_json::json;

use crate::{
    base::{command_line::walpost, error::Exit},
    core::record::row::Reread,
    postgres::{
        outbox::{
            doubtful::{DoubtSearch, read_bounds},
            reader::Reader,
        },
        slot::{
            backfill::{BackfillRequest, BackfillStart},
            bookkeeping::{self, write_error},
            doubts::{Answer, Bound, Doubts},
            horizon::Horizon,
        },
    },
    stop,
    tools::{
        recover::{
            decide::{Case, Choice},
            gather::first_rows::RequestedTable,
        },
        slot::{Setup, plan::Step},
    },
};

/// The verb of an answer in `walpost.audit_log`.
const VERB: &str = "doubtful-rows";

/// The version of schema `walpost` from which on `walpost.quiet()` records its calls.
const RECORDS_QUIET_CALLS: i32 = 12;

/// Adds to each request which of its rows are doubtful, and the operator's answer. `requests` has the order of `readers`.
pub async fn add_doubts(
    case: Case<'_>,
    horizon: Option<&Horizon>,
    readers: &[Reader],
    requests: &mut [BackfillRequest],
    answer: Option<Answer>,
) -> anyhow::Result<()> {
    let has_calls = case.facts.schema_version >= Some(RECORDS_QUIET_CALLS);
    let gap = horizon.filter(|_| case.has_gap() && has_calls);
    for (reader, request) in readers.iter().zip(requests) {
        if is_agreed(case, request) {
            continue;
        }
        let unfinished = case.unfinished_backfill(&request.outbox);
        let (bounds, quiet_since) = match unfinished.and_then(|it| it.doubts()) {
            Some(earlier) => (earlier.bounds, earlier.quiet_since),
            None if request.reason == Reread::Recover && request.since == BackfillStart::ALL => {
                (vec![Bound::of_all_rows()], None)
            }
            None => (read_bounds(reader, &case.names.slot).await?, None),
        };
        request.doubts = Some(Doubts {
            bounds,
            quiet_since: quiet_since.into_iter().chain(gap.map(|it| it.xid)).min(),
            answer,
        });
    }
    Ok(())
}

/// Returns whether an operator has already said which rows of the whole table are events.
fn is_agreed(case: Case<'_>, request: &BackfillRequest) -> bool {
    let unfinished = case.unfinished_backfill(&request.outbox);
    let continues_all_rows = unfinished.is_some_and(|it| {
        it.is_chosen && it.since() == BackfillStart::ALL && it.doubts().is_none()
    });
    case.choice == Choice::AllRows || request.reason == Reread::Unsent || continues_all_rows
}

/// Fails with the question if a request has doubtful rows and no answer.
pub async fn ask(case: Case<'_>, tables: &[RequestedTable<'_>]) -> anyhow::Result<()> {
    let mut causes = Vec::new();
    for table in tables {
        let (doubts, wanted) = (table.request.doubts.as_ref(), table.request.wanted());
        let first = table.first_row.as_ref();
        let mut search = DoubtSearch::begin(table.reader, doubts, wanted, first).await?;
        while search.step().await? {}
        causes.extend(search.found().map(|found| found.to_string()));
    }
    if causes.is_empty() {
        return Ok(());
    }
    let command = match case.choice {
        Choice::SinceTime(time) => walpost("recover").option("--since", time),
        Choice::SincePosition(lsn) => walpost("recover").option("--since", lsn),
        Choice::Gap | Choice::AllRows | Choice::AcceptGap => walpost("recover"),
    };
    let fix = format!("{}. Nothing was changed", Answer::offer(&command));
    let stop = stop!(Exit::Usage, "table {}", causes.join(". Table "));
    Err(stop.with_fix(". ", &fix).into())
}

/// Returns the step that writes the answer to the audit log.
pub fn audit_entry(case: Case<'_>, answer: Answer) -> Step {
    Step::Audit(VERB, audit_detail(case, answer))
}

/// Gives the answer to requests that an earlier command has recorded. A publisher that has paused for them then continues.
pub async fn record_answer(
    setup: &Setup,
    case: Case<'_>,
    tables: &[String],
    answer: Answer,
) -> anyhow::Result<()> {
    bookkeeping::audit(setup.client(), VERB, &audit_detail(case, answer)).await?;
    let recorded = setup.store().record_answer(tables, answer);
    recorded.await.map_err(write_error)?;
    let verb = match answer {
        Answer::Send => "publishes",
        Answer::Skip => "leaves out",
    };
    setup.say(&format!(
        "the backfill of {} {verb} the rows that may never have been events",
        tables.join(", ")
    ))
}

fn audit_detail(case: Case<'_>, answer: Answer) -> serde_json::Value {
    json!({"slot": case.names.slot, "answer": answer})
}
