//! Finds the row of each table at which a recovery starts, and asks the operator where that is in
//! doubt. Nothing here changes the database.

use jiff::Timestamp;

use crate::{
    base::{
        error::{Exit, Stop},
        time::in_utc,
    },
    core::wal::position::Lsn,
    os::terminal::quantity,
    postgres::{
        client::quote::table,
        outbox::{
            extent::{count, count_from, find_start},
            ranges::Start,
            reader::Reader,
            rewritten::is_rewritten,
        },
        slot::{
            backfill::{Request, Since},
            facts::SlotFacts,
            horizon::{self, Horizon},
        },
    },
    stop,
    tools::slot::{setup::Setup, survey::Surveyor},
};

/// The requests, and where the rows of each began when it was made.
pub(super) struct Starts<'a> {
    readers: &'a [Reader],
    requests: Vec<Request>,
    firsts: Vec<Option<Start>>,
}

impl<'a> Starts<'a> {
    pub async fn find(
        surveyor: &Surveyor<'_>,
        readers: &'a [Reader],
        requests: Vec<Request>,
    ) -> anyhow::Result<Self> {
        let mut firsts = Vec::new();
        for (index, (reader, request)) in readers.iter().zip(&requests).enumerate() {
            // Only then does it harm to begin at an old row that the estimate has missed.
            let exact = surveyor.old_bounds(reader, index).await?.is_some();
            firsts.push(find_start(reader, request.since, exact).await?);
        }
        Ok(Starts {
            readers,
            requests,
            firsts,
        })
    }

    pub fn requests(&self) -> &[Request] {
        &self.requests
    }

    pub fn firsts(&self) -> impl Iterator<Item = Option<&Start>> {
        self.firsts.iter().map(Option::as_ref)
    }

    fn each(&self) -> impl Iterator<Item = ((&Reader, &Request), Option<&Start>)> {
        self.readers.iter().zip(&self.requests).zip(self.firsts())
    }

    /// Counts the requested rows as of now.
    pub async fn count(&self) -> anyhow::Result<u64> {
        let mut rows = 0;
        for ((reader, request), start) in self.each() {
            rows += count_from(reader, start.cloned(), request.since).await?;
        }
        Ok(rows)
    }

    /// Refuses to begin at a row that only looks unpublished because it was written again. Such a
    /// row can be one that `init` left out, and would become the last record of its key.
    pub async fn refuse_rewritten(
        &self,
        setup: &Setup,
        facts: &SlotFacts,
        horizon: &Horizon,
    ) -> anyhow::Result<()> {
        for ((reader, request), start) in self.each() {
            // The operator has already decided on an unfinished request.
            let is_begun = facts.unfinished().any(|old| old.outbox == request.outbox);
            let Some(Start::At(first)) = start else {
                continue;
            };
            if is_begun
                || request.since != Since::transaction(horizon.xid)
                || !is_rewritten(reader, &setup.names().slot, first, horizon).await?
            {
                continue;
            }
            let mapping = &reader.shape().mapping;
            let cause = format!(
                "Old rows of {} look new, from {} {first} on, as after pg_repack, a change of a column's type or an UPDATE",
                table(&mapping.table),
                mapping.order_by
            );
            // Rows of a transaction that was open at the horizon have an earlier time than it.
            // Before the slot's first horizon there are only rows that were left out.
            let began = facts.record.as_ref().and_then(|ours| ours.consistent_point);
            let earlier = horizon::written_before(setup.client(), horizon.xid).await?;
            let earlier = earlier.filter(|_| Some(horizon.lsn) > began);
            let time = (
                earlier.as_ref().unwrap_or(horizon).at,
                "from before the slot was lost",
            );
            let question = question(setup, &cause, self.readers, Some(time), Some(horizon.lsn));
            return Err(question.await?.into());
        }
        Ok(())
    }
}

/// Nothing tells which rows were published: the operator decides.
pub(super) async fn without_mark(
    setup: &Setup,
    facts: &SlotFacts,
    readers: &[Reader],
) -> anyhow::Result<Stop> {
    let cause = format!(
        "There is no mark for {} at or below the lost position, as after a restore from a dump",
        setup.names().listed()
    );
    let last = facts.record.as_ref().and_then(|record| record.committed_at);
    let last = last.map(|last| (last, "the time of the last known progress"));
    question(setup, &cause, readers, last, None).await
}

/// Lists the commands that the operator can choose from, each with its number of rows.
async fn question(
    setup: &Setup,
    cause: &str,
    readers: &[Reader],
    time: Option<(Timestamp, &str)>,
    position: Option<Lsn>,
) -> anyhow::Result<Stop> {
    let mut choices = Vec::new();
    let has_times = tell_time(readers, Timestamp::UNIX_EPOCH).is_ok();
    match time {
        Some((time, which)) if has_times => {
            let rows = quantity(count(readers, Since::time(time)).await?, "row");
            choices.push(format!(
                "`walpost recover --since {time}` for {rows} ({which})"
            ));
        }
        None if has_times => {
            choices.push("`walpost recover --since TIME` for the rows from that time on".into());
        }
        _ => {}
    }
    if let Some(position) = position {
        choices.push(format!(
            "`walpost recover --since {position}` for the old rows from there on too"
        ));
    }
    choices.push(match count(readers, Since::ALL).await? {
        1 => "`walpost recover --all` for the only row".into(),
        all => format!("`walpost recover --all` for all {all} rows"),
    });
    if !has_times {
        choices.push("`walpost recover --accept-gap` for none".into());
    }
    Ok(stop!(
        Exit::Usage,
        "cannot tell which rows slot {} has published. {cause}. Nothing was changed. Choose what to publish: {}",
        setup.names().slot,
        choices.join(", or ")
    ))
}

/// The rows of each table can be compared with this time.
pub(super) fn tell_time(readers: &[Reader], time: Timestamp) -> Result<(), Stop> {
    let mut each = readers.iter();
    each.try_for_each(|reader| reader.table().since_time(time).map(drop))
}

/// For messages.
pub(super) fn since(horizon: Option<&Horizon>, requests: &[Request]) -> String {
    let named = |since: &Since| match (since.time, since.transaction) {
        (None, None) => "from its first row".to_owned(),
        (Some(time), None) => format!("since {}", in_utc(time)),
        (Some(time), Some(_)) => {
            format!(
                "since {}, and the rows that the slot still holds",
                in_utc(time)
            )
        }
        (None, Some(xid)) => match horizon.filter(|horizon| horizon.xid == xid) {
            Some(Horizon { at, lsn, .. }) => format!("since {} (WAL position {lsn})", in_utc(*at)),
            None => "from where the interrupted attempt began".into(),
        },
    };
    let each = requests.iter();
    let each: Vec<_> = each
        .map(|request| format!("{} {}", request.outbox, named(&request.since)))
        .collect();
    each.join(", ")
}
