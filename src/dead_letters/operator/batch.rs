//! Replay and ignore for many dead letters. One statement calls the verb's SQL function for each, so
//! a selection has the rules, the audit entries and the privileges of a single dead letter.

use std::{
    collections::VecDeque,
    time::{Duration, SystemTime},
};

use tokio_postgres::{
    Client, Error, Row,
    error::SqlState,
    types::{ToSql, Type},
};

use super::{
    act::{Actor, Outcome, Refusal, Standing, begin_for, end_for},
    book::Book,
    fate::WAS_RESENT,
    reach::{NEEDS_DECISION, NEVER_FAILED, Reach},
};
use crate::{
    core::dead_letter::state::Change,
    postgres::{
        client::sql::FromJson,
        slot::letter_status::{IGNORED, REPLAYING, allows},
    },
};

/// Dead letters in one statement, at most.
const MOST: usize = 1000;

/// After a slower statement the next one is smaller: a consumer's partitions wait for its locks.
const SLOW: Duration = Duration::from_secs(2);

/// What is done with each dead letter of a selection.
#[derive(Clone, Copy, Debug)]
pub enum BatchVerb<'a> {
    Replay(Reach),
    Ignore { reason: &'a str },
}

/// The result for one dead letter.
#[derive(Debug)]
pub struct Acted {
    pub id: i64,
    pub outcome: Outcome,
    /// It only waited for another event.
    pub has_never_failed: bool,
    /// Its code, if the selection was too wide to replay it.
    pub needs_code: Option<String>,
}

/// The dead letters of a selection that are yet to be acted on. Those of a key keep their order.
///
/// A statement passes over those whose status forbids the verb. If a status changes while it runs,
/// the function fails the whole statement. It is then repeated with half as many, down to one.
pub struct Batches<'a> {
    book: &'a Book,
    verb: BatchVerb<'a>,
    /// A statement takes dead letters of one group only.
    groups: VecDeque<Vec<i64>>,
    size: usize,
}

impl<'a> Batches<'a> {
    pub async fn new(
        client: &Client,
        book: &'a Book,
        verb: BatchVerb<'a>,
        ids: &[i64],
    ) -> Result<Self, Error> {
        let groups = match book {
            _ if ids.is_empty() => VecDeque::new(),
            Book::Slot(_) => VecDeque::from([ids.to_vec()]),
            Book::Consumer(_) => group_by_partition(client, ids).await?,
        };
        Ok(Batches {
            book,
            verb,
            groups,
            size: MOST,
        })
    }

    pub fn is_done(&self) -> bool {
        self.groups.is_empty()
    }

    /// Runs one statement in a transaction of its own. Returns nothing if it has to be repeated.
    /// `actor`: who asked over HTTP. After an error the connection must be closed.
    pub async fn act(
        &mut self,
        client: &Client,
        actor: Option<&Actor>,
    ) -> Result<Vec<Acted>, Error> {
        let Some(group) = self.groups.front() else {
            return Ok(Vec::new());
        };
        let count = self.size.min(group.len());
        let ids = &group[..count];
        let signature = begin_for(client, actor).await?;
        let rows = self.query(client, ids).await;
        end_for(client, signature, rows.is_ok()).await?;
        let is_slow = match &rows {
            Ok(rows) => working_time(rows)? > SLOW,
            Err(_) => false,
        };
        let acted = match (rows, ids) {
            (Ok(rows), _) => rows
                .iter()
                .map(|row| self.read(row))
                .collect::<Result<_, _>>()?,
            (Err(error), &[id]) => vec![Acted {
                id,
                outcome: Outcome::Refused(Refusal::try_from(error)?),
                has_never_failed: false,
                needs_code: None,
            }],
            (Err(error), _) if is_conflict(&error) => {
                self.size = count.div_ceil(2);
                return Ok(Vec::new());
            }
            (Err(error), _) => return Err(error),
        };
        self.groups[0].drain(..count);
        self.groups.retain(|group| !group.is_empty());
        self.size = if is_slow {
            count.div_ceil(2)
        } else {
            (count * 2).clamp(self.size, MOST)
        };
        Ok(acted)
    }

    /// Returns the condition under which the function is called. The function has the last word.
    fn may_act(&self) -> String {
        let BatchVerb::Replay(reach) = self.verb else {
            let ignore = allows(Change::IgnoreStuck);
            return match self.book {
                Book::Slot(_) => format!("{ignore} OR {IGNORED} AND {WAS_RESENT}"),
                Book::Consumer(_) => ignore.to_string(),
            };
        };
        let (replay, reopen) = (allows(Change::Replay), allows(Change::Reopen));
        // Accepting a version a second time is no error.
        let accepted = format!("{REPLAYING} AND error_code IN ('version_gap', 'version_late')");
        match (self.book, reach) {
            (Book::Slot(_), _) => replay.to_string(),
            (_, Reach::Failed) => format!("{replay} AND NOT {NEEDS_DECISION}"),
            (_, Reach::Open) => format!("{replay} OR {accepted}"),
            (_, Reach::Named) => format!("{replay} OR {accepted} OR {reopen}"),
        }
    }

    async fn query(&self, client: &Client, ids: &[i64]) -> Result<Vec<Row>, Error> {
        let (call, reach, reason) = match self.verb {
            BatchVerb::Replay(reach) => ("replay(l.id)", reach.name(), ""),
            BatchVerb::Ignore { reason } => ("ignore(l.id, $3)", "", reason),
        };
        // PostgreSQL calls a volatile function of the select list after the sort.
        let text = format!(
            "SELECT wanted.id, CASE WHEN {may_act} THEN {functions}{call} END AS new_status,
              pg_catalog.clock_timestamp() AS done_at, {NEVER_FAILED} AS has_never_failed,
              CASE WHEN $2 = 'failed' AND {replay} AND {NEEDS_DECISION} THEN error_code END AS needs_code,
              CASE WHEN l.id IS NOT NULL THEN pg_catalog.json_build_object('id', l.id, 'status', status, 'held_behind', held_behind,
                'acted_by', acted_by, 'acted_at', pg_catalog.date_trunc('second', acted_at)) END AS standing
            FROM pg_catalog.set_config('walpost.replay_reach', $2, true),
              pg_catalog.unnest($1) WITH ORDINALITY AS wanted (id, place) LEFT JOIN {letters} ON l.id = wanted.id
            ORDER BY wanted.place",
            may_act = self.may_act(),
            functions = self.book.functions(),
            replay = allows(Change::Replay),
            letters = self.book.letters(),
        );
        let values: &[(&(dyn ToSql + Sync), Type)] = &[
            (&ids, Type::INT8_ARRAY),
            (&reach, Type::TEXT),
            (&reason, Type::TEXT),
        ];
        client.query_typed(&text, values).await
    }

    fn read(&self, row: &Row) -> Result<Acted, Error> {
        let id = row.try_get("id")?;
        let needs_code: Option<String> = row.try_get("needs_code")?;
        let outcome = match row.try_get("new_status")? {
            Some(status) => Outcome::Done { id, status },
            None => {
                let letter: Option<FromJson<Standing>> = row.try_get("standing")?;
                let letter = letter.map(|FromJson(letter)| letter);
                let text = match (&letter, &needs_code, self.verb) {
                    (None, ..) => format!("there is no dead letter {id}"),
                    (_, Some(code), _) => {
                        format!("dead letter {id} has code {code}: replay it by its id or its code")
                    }
                    (Some(letter), _, BatchVerb::Replay(_)) => letter.refuse("replayed"),
                    (Some(letter), _, BatchVerb::Ignore { .. }) => letter.refuse("ignored"),
                };
                Outcome::Refused(Refusal { text, letter })
            }
        };
        Ok(Acted {
            id,
            outcome,
            has_never_failed: row.try_get("has_never_failed")?,
            needs_code,
        })
    }
}

/// The functions lock the partition, and a busy consumer has it for a whole batch. A statement for
/// several partitions would stop each while it waits for the next. Only keys that have moved between
/// partitions share a group, to keep their order.
async fn group_by_partition(client: &Client, ids: &[i64]) -> Result<VecDeque<Vec<i64>>, Error> {
    let text = "SELECT pg_catalog.array_agg(id ORDER BY place) AS ids FROM (
          SELECT wanted.id, wanted.place,
            CASE WHEN d.key IS NULL OR pg_catalog.min(d.partition) OVER of_key = pg_catalog.max(d.partition) OVER of_key
              THEN d.partition END AS partition
          FROM pg_catalog.unnest($1) WITH ORDINALITY AS wanted (id, place)
            LEFT JOIN walpost.consumer_dead_letter d ON d.id = wanted.id
          WINDOW of_key AS (PARTITION BY d.key)) AS placed
        GROUP BY partition ORDER BY pg_catalog.min(place)";
    let rows = client
        .query_typed(text, &[(&ids, Type::INT8_ARRAY)])
        .await?;
    rows.iter().map(|row| row.try_get("ids")).collect()
}

/// Returns the time from the statement's first change to its last, which leaves out the wait for the partition.
fn working_time(rows: &[Row]) -> Result<Duration, Error> {
    let mut first = None;
    let mut time = Duration::ZERO;
    for row in rows {
        if row.try_get::<_, Option<&str>>("new_status")?.is_some() {
            let at: SystemTime = row.try_get("done_at")?;
            time = at.duration_since(*first.get_or_insert(at)).unwrap_or(time);
        }
    }
    Ok(time)
}

/// Whether the statement met another transaction's change, so that a smaller one may succeed.
fn is_conflict(error: &Error) -> bool {
    let code = error.code();
    code == Some(&SqlState::RAISE_EXCEPTION) || code == Some(&SqlState::T_R_DEADLOCK_DETECTED)
}
