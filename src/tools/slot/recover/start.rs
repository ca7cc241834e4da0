//! Finds the row of each table at which a recovery starts, and asks the operator where that is in
//! doubt. Nothing here changes the database.

use jiff::Timestamp;

use super::inspection::WantedRows;
use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, FixId},
        time::in_utc,
    },
    core::{record::row::Reread, wal::position::Lsn},
    os::terminal::quantity,
    postgres::{
        client::quote::{literal, table},
        outbox::{
            extent::{count, count_from, find_start},
            old_rows::{first_time_after, has_removed_rows},
            ranges::Start,
            reader::Reader,
            replaced::is_before_slot,
            rewritten::{begins_at_rewritten, is_rewritten},
        },
        slot::{
            backfill::{BackfillRequest, BackfillStart},
            facts::SlotFacts,
            horizon::{self, Horizon},
            outboxes::former_tables,
        },
    },
    stop,
    tools::slot::{
        plan::recover::{GapStart, Marks, Rows},
        setup::Setup,
    },
};

/// The requests, and where the rows of each began when it was made.
pub(super) struct Starts<'a> {
    readers: &'a [Reader],
    requests: Vec<BackfillRequest>,
    firsts: Vec<Option<Start>>,
    /// The tables in which a chosen time may leave out rows that are due.
    by_time_alone: Vec<String>,
}

impl<'a> Starts<'a> {
    /// `must_be_exact`: an estimate from the ends of the index is not enough.
    pub async fn find(
        setup: &Setup,
        facts: &SlotFacts,
        readers: &'a [Reader],
        mut requests: Vec<BackfillRequest>,
        rows: Rows,
        must_be_exact: bool,
    ) -> anyhow::Result<Self> {
        let mut firsts = Vec::new();
        let mut by_time_alone = Vec::new();
        for (reader, request) in readers.iter().zip(&mut requests) {
            // After clean-up it harms to begin at an old row that the estimate has missed.
            let exact = must_be_exact || has_removed_rows(reader).await?;
            let mut start = find_start(reader, request.since, exact).await?;
            // A chosen time is widened to the rows that are still due, but not to old rows that only look so.
            if let (Rows::SinceTime(time), Some(Start::At(first))) = (rows, &start)
                && begins_at_old_row(setup, facts, reader, request, first).await?
            {
                let time = request.since.time.unwrap_or(time);
                request.since = BackfillStart::time(time);
                start = find_start(reader, request.since, exact).await?;
                if first_time_after(reader, &setup.names().slot).await? < Some(time) {
                    by_time_alone.push(reader.table().quoted());
                }
            }
            firsts.push(start);
        }
        Ok(Starts {
            readers,
            requests,
            firsts,
            by_time_alone,
        })
    }

    pub fn by_time_alone(&self) -> &[String] {
        &self.by_time_alone
    }

    pub fn requests(&self) -> &[BackfillRequest] {
        &self.requests
    }

    pub fn each(&self) -> impl Iterator<Item = ((&Reader, &BackfillRequest), Option<&Start>)> {
        let firsts = self.firsts.iter().map(Option::as_ref);
        self.readers.iter().zip(&self.requests).zip(firsts)
    }

    /// Counts the requested rows as of now.
    pub async fn count(&self) -> anyhow::Result<u64> {
        let mut rows = 0;
        for ((reader, request), start) in self.each() {
            rows += count_from(reader, start.cloned(), request.since).await?;
        }
        Ok(rows)
    }

    /// Selects the requested rows of each table that the stream may lack. It has those of transactions before `streamed`. The
    /// starts must be exact.
    pub fn wanted_rows(&self, streamed: Option<u64>) -> Result<Vec<WantedRows>, Stop> {
        let mut wanted = Vec::new();
        for ((reader, BackfillRequest { since, .. }), start) in self.each() {
            let first = match start {
                Some(Start::At(first)) => Some(first.clone()),
                _ => None,
            };
            let xid = since.transaction.map(|xid| xid.max(streamed.unwrap_or(0)));
            let mut either = vec![xid.map_or(
                (*since == BackfillStart::ALL).to_string(),
                horizon::is_recent,
            )];
            if let Some(time) = since.time {
                let n = reader.order_by().quoted();
                either.extend([reader.table().since_time(time)?, format!("{n} IS NULL")]);
                either.extend(
                    first
                        .iter()
                        .map(|first| format!("{n} >= {}", literal(first))),
                );
            }
            let condition = either.join(" OR ");
            wanted.push(WantedRows { condition, first });
        }
        Ok(wanted)
    }

    /// Refuses to begin at a row that only looks unpublished because it was written again, or copied into a new table. Such a
    /// row can be one that `init` left out, and would become the last record of its key.
    pub async fn refuse_rewritten(
        &self,
        setup: &Setup,
        facts: &SlotFacts,
        mark: Option<&Horizon>,
    ) -> anyhow::Result<()> {
        for ((reader, request), start) in self.each() {
            let Some(Start::At(first)) = start else {
                continue;
            };
            let is_begun = facts.unfinished().any(|old| old.outbox == request.outbox);
            let is_chosen = request.reason != Reread::Recover;
            let is_judged =
                request.since == BackfillStart::ALL || request.since.may_begin_unasked(is_chosen);
            if !is_judged || !begins_at_old_row(setup, facts, reader, request, first).await? {
                continue;
            }
            let mapping = &reader.shape().mapping;
            let cause = format!(
                "Old rows of {} look new, from {} {first} on, as after pg_repack, a change of a column's type, a copy, an attached partition or an UPDATE",
                table(&mapping.table),
                mapping.order_by
            );
            let horizon = match request.since.transaction.filter(|_| is_begun) {
                Some(xid) => horizon::of_transaction(setup.client(), xid).await?,
                None => mark.cloned(),
            };
            let mut time = request.since.time;
            if let Some(horizon) = &horizon {
                // Before the slot's first horizon there are only rows that were left out.
                let at = if is_begun || Some(horizon.lsn) > facts.state.begins_at() {
                    horizon::time_before(setup.client(), horizon).await?
                } else {
                    horizon.at
                };
                time = Some(time.map_or(at, |chosen| chosen.min(at)));
            }
            let position = horizon.map(|horizon| horizon.lsn);
            let question = question(setup, &cause, self.readers, time, position);
            return Err(question.await?.into());
        }
        Ok(())
    }
}

/// Returns whether the row with this value of `order_by` only looks unpublished, because it was written again or copied.
async fn begins_at_old_row(
    setup: &Setup,
    facts: &SlotFacts,
    reader: &Reader,
    request: &BackfillRequest,
    first: &str,
) -> anyhow::Result<bool> {
    let slot = &setup.names().slot;
    if request.since != BackfillStart::ALL {
        return begins_at_rewritten(reader, slot, request.since, first).await;
    }
    // The operator has already decided on an unfinished request for all rows.
    let is_begun = facts.unfinished().any(|old| old.outbox == request.outbox);
    let former = former_tables(facts, setup.names());
    let is_replaced = former.iter().any(|table| table.name == request.outbox);
    Ok(is_replaced
        && !is_begun
        && (is_before_slot(reader, slot, first).await?
            || is_rewritten(reader, slot, first, 0).await?))
}

/// Asks the operator if a publisher would refuse to begin one of the requested backfills.
pub(super) async fn judge_unstarted(setup: &Setup, facts: &SlotFacts) -> anyhow::Result<()> {
    let unstarted = Vec::from_iter(facts.unfinished().filter(|it| it.is_judged_at_start()));
    if unstarted.is_empty() {
        return Ok(());
    }
    // The publisher reports a table that cannot be read.
    let Ok(all) = setup.readers().await else {
        return Ok(());
    };
    let mut readers = Vec::new();
    let mut requests = Vec::new();
    for reader in all {
        if let Some(backfill) = unstarted
            .iter()
            .find(|it| reader.table().name.is(&it.outbox))
        {
            readers.push(reader);
            requests.push(BackfillRequest {
                outbox: backfill.outbox.clone(),
                reason: Reread::Recover,
                since: backfill.since(),
            });
        }
    }
    let starts = Starts::find(setup, facts, &readers, requests, Rows::OfGap, true).await?;
    starts.refuse_rewritten(setup, facts, None).await
}

/// Nothing tells which rows were published: the operator decides.
pub(super) async fn without_mark(setup: &Setup, readers: &[Reader]) -> anyhow::Result<Stop> {
    let cause = format!(
        "There is no horizon for {} at or below the lost position, as after a restore from a dump",
        setup.names().listed()
    );
    let last = horizon::published_before(setup.client(), &setup.names().slot).await?;
    question(setup, &cause, readers, last, None).await
}

/// Lists the commands that the operator can choose from, each with its number of rows. The first loses nothing.
/// `time`: before the oldest unpublished transaction. The application may give its rows earlier times.
async fn question(
    setup: &Setup,
    cause: &str,
    readers: &[Reader],
    time: Option<Timestamp>,
    position: Option<Lsn>,
) -> anyhow::Result<Stop> {
    let has_times = tell_time(readers, Timestamp::UNIX_EPOCH).is_ok();
    let mut safe = time;
    for reader in readers {
        safe = safe.min(first_time_after(reader, &setup.names().slot).await?);
    }
    let all = count(readers, BackfillStart::ALL).await?;
    let (mut choices, mut fewest) = (Vec::new(), all);
    let of_all = match all {
        1 => "the only row".to_owned(),
        all => format!("all {all} rows"),
    };
    if let Some(safe) = safe {
        fewest = count(readers, BackfillStart::time(safe)).await?;
        let rows = quantity(fewest, "row");
        // Only its time then tells a row from those that `init` left out.
        let is_by_time = |it: &Reader| it.table().time(&it.order_by().name).is_ok();
        let unless = if readers.iter().any(is_by_time) {
            ", unless a new row has an earlier time than that"
        } else {
            ""
        };
        choices.push((
            walpost("recover").option("--since", safe),
            format!("{rows} (all that may be unpublished{unless})"),
        ));
    }
    // For the same rows `--all` is better, because clean-up may then remove them.
    choices.insert(
        usize::from(fewest < all),
        (walpost("recover --all"), of_all),
    );
    match time {
        Some(time) if has_times && Some(time) != safe => {
            let rows = quantity(count(readers, BackfillStart::time(time)).await?, "row");
            choices.push((
                walpost("recover").option("--since", time),
                format!("{rows} (enough if no row's time is earlier than its insert)"),
            ));
        }
        None if has_times => {
            choices.push((
                walpost("recover --since TIME"),
                "the rows from that time on".into(),
            ));
        }
        _ => {}
    }
    if let Some(position) = position {
        choices.push((
            walpost("recover").option("--since", position),
            "the old rows from there on too".into(),
        ));
    }
    if !has_times {
        choices.push((walpost("recover --accept-gap"), "none".into()));
    }
    // The first choice leaves no row out, so it is the step.
    let (command, rows) = choices.remove(0);
    let mut fix = Fix::steps(FixId::ChooseRows)
        .text("Choose what to publish: ")
        .command(command)
        .text(&format!(" for {rows}"));
    for (command, rows) in choices {
        fix = fix.text(&format!(", or {} for {rows}", command.inline()));
    }
    Ok(stop!(
        Exit::Usage,
        "cannot tell which rows slot {} has published. {cause}",
        setup.names().slot
    )
    .with_fix(". ", fix.text(". Nothing was changed")))
}

/// The rows of each table can be compared with this time.
pub(super) fn tell_time(readers: &[Reader], time: Timestamp) -> Result<(), Stop> {
    let mut each = readers.iter();
    each.try_for_each(|reader| reader.table().since_time(time).map(drop))
}

/// For messages.
pub(super) fn since(marks: &Marks, has_gap: bool, requests: &[BackfillRequest]) -> String {
    let start_xid = marks.start.as_ref().map(|horizon| horizon.xid);
    let named = |since: &BackfillStart| match (since.time, since.transaction) {
        (None, None) => "from its first row".to_owned(),
        (Some(time), None) => format!("since {}", in_utc(time)),
        (Some(time), Some(_)) if has_gap => {
            format!("since {}, and the rows of the gap", in_utc(time))
        }
        (Some(time), Some(_)) => {
            format!(
                "since {}, and the rows that the slot still holds",
                in_utc(time)
            )
        }
        (None, Some(xid)) => match marks.gap_start.filter(|_| start_xid == Some(xid)) {
            Some(GapStart { at, lsn }) => format!("since {} (WAL position {lsn})", in_utc(at)),
            None => "from where the interrupted attempt began".into(),
        },
    };
    let each = requests.iter();
    let each: Vec<_> = each
        .map(|request| format!("{} {}", request.outbox, named(&request.since)))
        .collect();
    each.join(", ")
}
