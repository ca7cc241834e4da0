//! The only writer of `walpost.slot` and `walpost.backfill`, which record what a replication slot is
//! and how far it has published. Each method is one transition and one transaction. Its statements
//! are in `sql/queries/slot/`.
//!
//! # Invariant
//!
//! A publisher that was superseded changes no progress. Each take-over raises column `epoch`, and a
//! publisher's statements apply only with the epoch that it got. Commands have no epoch: they hold the
//! lock of the slot's commands, or compare the row with what they have read.
//!
//! | transition | precondition | fence | columns of `slot`; `backfill` |
//! |---|---|---|---|
//! | `begin_creation`, `begin_auto_recovery` | none | command | `state`, `life`, `epoch`, progress; all |
//! | `abandon_creation` | `creating` | command | deletes both |
//! | `finish_creation` | the slot exists | command | `state`, origin, positions, `publication*`, `outboxes`, `init_takes_messages`; `open_below`, `reads_again` |
//! | `keep_slot` | the slot exists | command | those of both above, `repeats_to` |
//! | `record_publication` | `ready` | command | `publication*`, `outboxes`; deletes |
//! | `request_backfills` | `ready` | command | none; all |
//! | `record_answer` | a request without an answer | command | none; `doubts` |
//! | `record_init_options` | `ready` | command | `init_options` |
//! | `skip_transaction` | no reader | command | `epoch`, `reserved_lsn` |
//! | `remove` | the slot is dropped | command | deletes both |
//! | `forget_foreign_history` | before a new horizon | command | `published_before`, `database_oid`, positions |
//! | `record_turn`, `hand_over` | locks of the tables | the old `turn` | `turn`, `consistent_point` |
//! | `rename_tables` | the rows are locked | none | `outboxes`; `outbox` |
//! | `lift_halt` | `halted` | none | `halted` |
//! | `take_over` | the publisher's locks | epoch | `epoch`, `holder`, `reserved_lsn`, `confirmed_lsn`, `noted_*`, the stream's options |
//! | `note_settled` | `noted_epoch` | epoch | none: the slot's sequence |
//! | `record_progress` | the stream's server | epoch | `confirmed_lsn`, `committed_at`, `reserved_lsn` |
//! | `release` | the stream's server | epoch | `holder`, `reserved_lsn`, `confirmed_lsn`, `streamed_*` |
//! | `release_unverified` | any server | epoch, timeline | `reserved_lsn` |
//! | `record_loss` | the slot is lost | epoch, the old reserve | `reserved_lsn` |
//! | `record_fingerprint` | a harmless change | the old fingerprint | `publication` |
//! | `record_missed_rows` | the stream lacks rows | none: it only stops | `publication` |
//! | `halt` | not `halted` | epoch | `halted` |
//! | `begin_backfill` | a request | epoch | `life`, `consistent_point`; resets a second read |
//! | `record_backfill_range`, `record_backfill_progress` | begun | epoch, request | none; `first`, `last`, `reached`, `rows_*` |
//! | `record_backfill_search`, `begin_later_check` | begun | epoch, request | none; `search`, `later_check` |
//! | `update_later_check` | a later check | its old value | none; `later_check` |
//! | `finish_backfill` | all rows are settled | epoch, request | `life`; `read_to`, `rows_left` |

use serde::{Deserialize, de::DeserializeOwned};
use serde_json::{Value, json};
use tokio_postgres::{Client, Error};

use super::{
    auto_recovery::AutoAttempt,
    backfill::{BackfillRequest, BackfillStart},
    condition::has_new_filters,
    doubts::Answer,
    facts::{Names, SlotFacts},
    fingerprint::{Fingerprint, MISSED_AFTER},
    halt::Halt,
    outboxes, position,
    search::Floor,
};
use crate::{
    core::{Note, dead_letter::reread::RANK, wal::position::Lsn},
    postgres::client::{
        error::explain,
        script::{Script, script},
    },
};

/// What a take-over records.
#[derive(Clone, Debug)]
pub struct TakeOver {
    /// Where the stream begins.
    pub stands: Lsn,
    /// The epoch that was seen last.
    pub after: i64,
    /// Column `outboxes`, as JSON.
    pub outboxes: String,
    pub takes_messages: bool,
    /// The hosts of `postgres.url`, sorted.
    pub hosts: Vec<String>,
    /// The settled position can be noted in an unlogged sequence.
    pub may_note: bool,
    pub is_exactly_once: bool,
}

/// A stream that has ended.
#[derive(Clone, Copy, Debug)]
pub struct StreamEnd {
    pub epoch: i64,
    pub timeline: u32,
    /// No position beyond this one was confirmed in the epoch.
    pub confirmed: Lsn,
}

/// A transaction that `walpost skip` passes.
pub struct SkippedTransaction<'a> {
    pub commit: Lsn,
    /// Where the slot will stand.
    pub end: Lsn,
    pub sqlstate: &'a str,
    pub error: &'a str,
    /// For the audit log.
    pub detail: Value,
}

/// A table that one slot has recorded under its old name.
pub struct TableRename {
    pub slot: String,
    pub oid: u32,
    pub from: String,
    pub to: String,
}

/// Identifies one request for a backfill, and the publisher that carries it out.
#[derive(Clone, Debug)]
pub struct BackfillFence {
    pub epoch: i64,
    pub outbox: String,
    /// A later request for the same table has another time.
    pub requested_at: String,
}

#[derive(Deserialize)]
pub struct BegunBackfill {
    pub generation: i32,
    /// The ids of the table's open dead letters and their values of `order_by`, in that order.
    pub dead_letters: Vec<(i64, Box<str>)>,
}

#[derive(Clone, Copy)]
pub struct SlotStore<'a> {
    client: &'a Client,
    slot: &'a str,
}

impl<'a> SlotStore<'a> {
    pub fn new(client: &'a Client, slot: &'a str) -> Self {
        SlotStore { client, slot }
    }

    async fn run(self, script: Script) -> Result<(), Error> {
        script.run(self.client).await.map(drop)
    }

    /// Returns whether the script has returned a row.
    async fn applies(self, script: Script) -> Result<bool, Error> {
        Ok(script.run(self.client).await?.is_some())
    }

    // Transitions of commands.

    /// Records the slot as half made. The backfills are requested with that, so that the next `init` or
    /// `recover` goes on with them whatever ends this one. `None` leaves the requests as they are.
    pub async fn begin_creation(
        self,
        group: &str,
        requests: Option<&[BackfillRequest]>,
    ) -> Result<(), Error> {
        self.run(self.creation(group, requests)).await
    }

    /// Like [`Self::begin_creation`], and records in the same transaction that a publisher may continue it.
    pub async fn begin_auto_recovery(
        self,
        group: &str,
        requests: Option<&[BackfillRequest]>,
        attempt: &AutoAttempt,
    ) -> Result<(), Error> {
        let record = script!(
            "slot/record_auto_recovery",
            slot = self.slot,
            recoveries = json!(attempt.recoveries),
            is_retry = attempt.is_retry,
        );
        self.run(self.creation(group, requests).then(record)).await
    }

    fn creation(self, group: &str, requests: Option<&[BackfillRequest]>) -> Script {
        // The order of dead letters depends on the old requests, and the generation on that order.
        self.dead_letter_order()
            .then(requests.map(|it| self.requests(it)).unwrap_or_default())
            .then(script!(
                "slot/begin_creation",
                slot = self.slot,
                group = group
            ))
    }

    fn dead_letter_order(self) -> Script {
        script!(
            "slot/restore_dead_letter_order",
            slot = self.slot,
            spacing = RANK
        )
    }

    fn requests(self, requests: &[BackfillRequest]) -> Script {
        let as_json = |request: &BackfillRequest| {
            json!({
                "outbox": request.outbox,
                "reason": request.reason.name(),
                "since_xid": request.since.transaction.map(|xid| xid.to_string()),
                "since_time": request.since.time,
                "is_chosen": request.reason.is_chosen(),
                "doubts": request.doubts,
                "floor": request.floor,
            })
        };
        let requests = Value::from_iter(requests.iter().map(as_json));
        script!(
            "slot/request_backfills",
            slot = self.slot,
            requests = requests
        )
    }

    /// Undoes [`Self::begin_creation`] where there was no row before.
    pub async fn abandon_creation(self) -> Result<(), Error> {
        self.run(script!("slot/abandon_creation", slot = self.slot))
            .await
    }

    /// Records the slot as ready. It begins at `start`.
    pub async fn finish_creation(
        self,
        facts: &SlotFacts,
        names: &Names,
        start: Lsn,
    ) -> Result<(), Error> {
        self.run(self.completion(facts, names, start, &[])).await
    }

    fn completion(
        self,
        facts: &SlotFacts,
        names: &Names,
        start: Lsn,
        reads_again: &[String],
    ) -> Script {
        let ready = script!(
            "slot/finish_creation",
            slot = self.slot,
            group = names.group,
            system_identifier = facts.server.system_identifier,
            timeline = facts.server.timeline,
            database = facts.database,
            start = start,
            fingerprint = facts.fingerprint(),
            publication_name = names.publication,
            outboxes = outboxes::as_json(facts, names),
            takes_messages = names.messages,
            reads_again = reads_again,
        );
        ready.then(self.coverage(facts, names, true, &[]))
    }

    fn coverage(
        self,
        facts: &SlotFacts,
        names: &Names,
        may_lack_rows: bool,
        unchanged: &[String],
    ) -> Script {
        script!(
            "slot/cover_tables",
            slot = self.slot,
            tables = table_names(names)[..],
            may_lack_rows = may_lack_rows,
            has_new_filters = has_new_filters(facts),
            unchanged = unchanged,
        )
    }

    fn whole_coverage(self, requests: &[BackfillRequest]) -> Script {
        let whole = requests.iter().filter(|it| it.since == BackfillStart::ALL);
        let tables = Vec::from_iter(whole.map(|request| &request.outbox));
        script!(
            "slot/cover_whole_tables",
            slot = self.slot,
            tables = tables[..]
        )
    }

    /// Gives an existing slot a new generation. It is never half made, because `init` would replace it
    /// then. `reads_again`: the requested tables that are read once more after the stream.
    pub async fn keep_slot(
        self,
        facts: &SlotFacts,
        names: &Names,
        start: Lsn,
        requests: &[BackfillRequest],
        reads_again: &[String],
    ) -> Result<(), Error> {
        let mut script = self.creation(&names.group, Some(requests));
        script = script.then(self.completion(facts, names, start, reads_again));
        if requests.is_empty() {
            script = script.then(script!("slot/begin_repeat", slot = self.slot));
        }
        self.run(script).await
    }

    /// Accepts the publication as it is now. `may_lack_rows`: its change may have left rows out.
    /// `fulfilled`: requests whose rows the slot was found to have, which clean-up counts as published.
    pub async fn record_publication(
        self,
        facts: &SlotFacts,
        names: &Names,
        may_lack_rows: bool,
        fulfilled: &[BackfillRequest],
    ) -> Result<(), Error> {
        let publication = script!(
            "slot/record_publication",
            slot = self.slot,
            tables = table_names(names)[..],
            fingerprint = facts.fingerprint(),
            publication_name = names.publication,
            outboxes = outboxes::as_json(facts, names),
        );
        let coverage = self.coverage(facts, names, may_lack_rows, &unchanged_tables(facts, names));
        self.run(
            publication
                .then(coverage)
                .then(self.whole_coverage(fulfilled)),
        )
        .await
    }

    /// Requests rows while the slot stays as it is.
    pub async fn request_backfills(self, requests: &[BackfillRequest]) -> Result<(), Error> {
        let requested = self.requests(requests).then(self.whole_coverage(requests));
        self.run(requested.then(script!("slot/wake_publisher", slot = self.slot)))
            .await
    }

    /// Records what becomes of the doubtful rows in the requests of these tables.
    pub async fn record_answer(self, tables: &[String], answer: Answer) -> Result<(), Error> {
        let answer = json!(answer);
        self.run(script!(
            "slot/record_answer",
            slot = self.slot,
            tables = tables,
            answer = answer
        ))
        .await
    }

    pub async fn record_init_options(self, options: &str) -> Result<(), Error> {
        self.run(script!(
            "slot/record_init_options",
            slot = self.slot,
            options = options
        ))
        .await
    }

    pub async fn skip_transaction(self, skipped: &SkippedTransaction<'_>) -> Result<(), Error> {
        let script = script!(
            "slot/skip_transaction",
            slot = self.slot,
            commit = skipped.commit,
            end = skipped.end,
            sqlstate = skipped.sqlstate,
            error = skipped.error,
            detail = skipped.detail,
        );
        self.run(script).await
    }

    /// Forgets a slot that was dropped on purpose. Its sequence is dropped before that transaction.
    /// `dead_letters` are the ids of those that go with it.
    pub async fn remove(self, dead_letters: &[i64]) -> Result<(), Error> {
        let sequence = format!("DROP SEQUENCE IF EXISTS {}", position::sequence(self.slot));
        self.client.batch_execute(&sequence).await?;
        let script = script!("slot/delete_dead_letters", ids = dead_letters)
            .then(script!("slot/detach_dead_letters", slot = self.slot))
            .then(self.dead_letter_order())
            .then(script!("slot/remove", slot = self.slot));
        self.run(script).await
    }

    /// Keeps the horizons and positions that came from another server, those of all slots, from being
    /// compared with the ones that this server writes next.
    pub async fn forget_foreign_history(self) -> Result<(), Error> {
        let horizons = script!("slot/forget_restored_horizons");
        self.run(horizons.then(script!("slot/lower_unreached_positions")))
            .await
    }

    pub async fn record_turn(self, slots: &[&str], turn: i64) -> Result<(), Error> {
        self.run(script!("slot/record_turn", slots = slots, turn = turn))
            .await
    }

    /// Returns the script of a hand-over, which must run on the replication connection that holds the
    /// locks. `begins`: where the slots `to` continue the slots `from`.
    pub(super) fn hand_over(from: &[&str], to: &[&str], turn: i64, begins: Option<Lsn>) -> Script {
        let detail = json!({"from": from, "to": to, "begins": begins});
        script!(
            "slot/hand_over",
            from = from,
            to = to,
            turn = turn,
            begins = begins,
            detail = detail
        )
    }

    /// Runs in the caller's transaction, which has locked the rows of all slots.
    pub(super) async fn rename_tables(
        client: &Client,
        renames: &[TableRename],
    ) -> Result<(), Error> {
        let (mut set_aside, mut put_back) = <(Script, Script)>::default();
        // Tables can exchange their names, so each record first gets a number that is no table's name.
        for (
            interim,
            TableRename {
                slot,
                oid,
                from,
                to,
            },
        ) in (0_u64..).zip(renames)
        {
            set_aside = set_aside.then(script!(
                "slot/move_table_records",
                slot = slot,
                from = from,
                to = interim
            ));
            put_back = put_back
                .then(script!(
                    "slot/move_table_records",
                    slot = slot,
                    from = interim,
                    to = to
                ))
                .then(script!(
                    "slot/record_table_name",
                    slot = slot,
                    oid = oid,
                    name = to
                ));
        }
        set_aside.then(put_back).run(client).await.map(drop)
    }

    /// Returns the halt that was lifted, if there was one.
    pub async fn lift_halt(self) -> anyhow::Result<Option<Halt>> {
        self.read_json(script!("slot/lift_halt", slot = self.slot), "halted")
            .await
    }

    async fn read_json<T: DeserializeOwned>(
        self,
        script: Script,
        column: &str,
    ) -> anyhow::Result<Option<T>> {
        let row = script.run(self.client).await.map_err(explain)?;
        let json = row.as_ref().and_then(|row| row.get(column));
        Ok(json.map(serde_json::from_str).transpose()?)
    }

    // Transitions of a publisher.

    /// Returns the new epoch, or `None` if another publisher was faster.
    pub async fn take_over(self, claim: &TakeOver) -> Result<Option<i64>, Error> {
        let script = script!(
            "slot/take_over",
            slot = self.slot,
            epoch = claim.after,
            start = claim.stands,
            start_bytes = claim.stands.bytes(),
            sequence = claim.may_note.then(|| position::sequence(self.slot)),
            outboxes = claim.outboxes,
            takes_messages = claim.takes_messages,
            hosts = claim.hosts[..],
            is_exactly_once = claim.is_exactly_once,
        );
        let row = script.run(self.client).await?;
        Ok(row.and_then(|row| row.get("epoch")?.parse().ok()))
    }

    pub async fn note_settled(self, epoch: i64, settled: Lsn) -> Result<(), Error> {
        let bytes = settled.bytes();
        self.run(script!(
            "slot/note_settled",
            slot = self.slot,
            epoch = epoch,
            settled_bytes = bytes
        ))
        .await
    }

    /// Writes the progress and the reserve of a note, if it has any. Fails instead of waiting for a lock.
    pub async fn record_progress(self, note: &Note) -> Result<(), Error> {
        let progress = note.progress.as_ref();
        if progress.is_none() && note.reserve.is_none() {
            return Ok(());
        }
        let script = script!(
            "slot/record_progress",
            slot = self.slot,
            epoch = note.epoch,
            confirmed = progress.map(|it| it.confirmed),
            committed_micros = progress.and_then(|it| Some(it.committed_at?.micros())),
            reserve = note.reserve,
        );
        self.run(script.then(self.passed(note.epoch, false))).await
    }

    fn passed(self, epoch: i64, is_end: bool) -> Script {
        script!(
            "slot/record_passed",
            slot = self.slot,
            epoch = epoch,
            is_end = is_end
        )
    }

    /// Ends a stream. The entry for clean-up follows in a transaction of its own, so that a lock on
    /// its table does not undo the release.
    pub async fn release(self, end: StreamEnd, streamed_xid: Option<u64>) -> Result<(), Error> {
        let script = script!(
            "slot/release",
            slot = self.slot,
            epoch = end.epoch,
            confirmed = end.confirmed,
            streamed_xid = streamed_xid,
        );
        self.run(script).await?;
        self.run(self.passed(end.epoch, true)).await
    }

    pub async fn release_unverified(self, end: StreamEnd) -> Result<(), Error> {
        let script = script!(
            "slot/release_unverified",
            slot = self.slot,
            epoch = end.epoch,
            timeline = end.timeline,
            confirmed = end.confirmed,
        );
        self.run(script).await
    }

    /// Lowers the reserve from `was`. Fails instead of waiting for a lock.
    pub async fn record_loss(self, epoch: i64, was: Lsn, reserve: Lsn) -> Result<(), Error> {
        self.run(script!(
            "slot/record_loss",
            slot = self.slot,
            epoch = epoch,
            was = was,
            reserve = reserve
        ))
        .await
    }

    /// Fails instead of waiting for a lock.
    pub async fn record_fingerprint(
        self,
        was: &Fingerprint,
        current: &Fingerprint,
    ) -> Result<(), Error> {
        self.run(script!(
            "slot/record_fingerprint",
            slot = self.slot,
            was = was,
            current = current
        ))
        .await
    }

    pub async fn record_missed_rows(self, after: Lsn) -> Result<(), Error> {
        self.run(script!(
            "slot/record_missed_rows",
            slot = self.slot,
            key = MISSED_AFTER,
            after = after
        ))
        .await
    }

    pub async fn halt(self, epoch: i64, reason: &str) -> Result<(), Error> {
        self.run(script!(
            "slot/halt",
            slot = self.slot,
            epoch = epoch,
            reason = reason
        ))
        .await
    }

    /// Returns `None` if another publisher has taken the slot over.
    pub async fn begin_backfill(
        self,
        epoch: i64,
        outbox: &str,
    ) -> anyhow::Result<Option<BegunBackfill>> {
        let script = script!(
            "slot/begin_backfill",
            slot = self.slot,
            epoch = epoch,
            outbox = outbox,
            spacing = RANK
        );
        self.read_json(script, "begun").await
    }

    /// Returns whether the fence has let it pass, as do the next two.
    pub async fn record_backfill_range(
        self,
        fence: &BackfillFence,
        first: Option<&str>,
        last: Option<&str>,
        rows: u64,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/record_backfill_range",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
            first = first,
            last = last,
            rows = rows,
        );
        self.applies(script).await
    }

    pub async fn record_backfill_search(
        self,
        fence: &BackfillFence,
        search: &Value,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/record_backfill_search",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
            search = search,
        );
        self.applies(script).await
    }

    /// `xid` is the first transaction of the gap.
    pub async fn begin_later_check(
        self,
        fence: &BackfillFence,
        floor: &Floor,
        xid: u64,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/begin_later_check",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
            order_by = floor.order_by,
            floors = json!({xid.to_string(): floor.number}),
        );
        self.applies(script).await
    }

    /// A `new` of `None` ends the check.
    pub async fn update_later_check(
        self,
        outbox: &str,
        old: &Value,
        new: Option<&Value>,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/update_later_check",
            slot = self.slot,
            outbox = outbox,
            old = old,
            new = new,
        );
        self.applies(script).await
    }

    pub async fn begin_unsent_backfill(
        self,
        fence: &BackfillFence,
        unsent: &str,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/begin_unsent_backfill",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
            unsent = unsent,
        );
        self.applies(script).await
    }

    /// `reached`: the place of the last settled row, as JSON.
    pub async fn record_backfill_progress(
        self,
        fence: &BackfillFence,
        reached: &str,
        rows: u64,
    ) -> Result<bool, Error> {
        let script = script!(
            "slot/record_backfill_progress",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
            reached = reached,
            rows = rows,
        );
        self.applies(script).await
    }

    pub async fn finish_backfill(self, fence: &BackfillFence) -> Result<bool, Error> {
        let script = script!(
            "slot/finish_backfill",
            slot = self.slot,
            epoch = fence.epoch,
            outbox = fence.outbox,
            requested_at = fence.requested_at,
        );
        self.applies(script).await
    }
}

/// Returns the tables that the publication has covered without a break, whatever became of the others.
fn unchanged_tables(facts: &SlotFacts, names: &Names) -> Vec<String> {
    let tables = names.tables.iter().zip(&facts.tables);
    let published = tables.filter(|(_, found)| found.published.is_some());
    let compared = published.zip(facts.compare_tables().into_iter().flatten());
    let unchanged = compared.filter(|(_, it)| it.is_same() && it.attached().is_none());
    Vec::from_iter(unchanged.map(|((outbox, _), _)| outbox.table.to_string()))
}

fn table_names(names: &Names) -> Vec<String> {
    Vec::from_iter(names.tables.iter().map(|outbox| outbox.table.to_string()))
}
