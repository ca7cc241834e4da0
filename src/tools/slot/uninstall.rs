//! `walpost uninstall`: drops slot and publication by exact name, after showing what is lost.

mod backlog;
mod dead_letters;

use std::time::Duration;

use serde::Serialize;
use serde_json::json;
use tokio::time::Instant;
use tokio_postgres::Client;

use self::dead_letters::DeadLetters;
use super::{
    Say,
    apply::record_forced,
    deletes::ASSUMED,
    plan::{
        Cost, CostKind, Plan, uninstall as planning,
        uninstall::{Backlog, Options, Step, held},
    },
    survey::Surveyor,
};
use crate::{
    base::{
        error::{Exit, Stop},
        table_name::TableName,
    },
    config::Config,
    core::wal::position::Lsn,
    postgres::{
        admin::{
            leftovers::{self, Leftover},
            slot_contents::PeekSession,
            uninstall::{
                drop_publication, drop_schema, has_tables, other_users_of_schema,
                publication_ownership, slots_of_other_programs, tables_of_others,
            },
        },
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{ident, table},
            sql,
        },
        lock,
        outbox::read_only::{self, or_more},
        slot::{
            bookkeeping,
            facts::{Names, SlotFacts},
            fingerprint::other_users_of_publication,
            health::old_database,
            query::{query_facts, query_facts_at_rest},
            store::SlotStore,
            timeline::History,
        },
    },
    stop,
};

/// For another command to end, or the session of one that was killed.
const LOCK_WITHIN: Duration = Duration::from_secs(5);

/// What `--json` prints: what was there, and what was dropped of it.
#[derive(Serialize)]
pub struct Shown<'a> {
    slot: &'a str,
    publication: &'a str,
    /// `null`: there is no slot, or it was never read from.
    confirmed_lsn: Option<Lsn>,
    /// Bytes of WAL behind it; not all of them are events.
    unpublished_bytes: Option<u64>,
    /// Events in that WAL that no other slot has; `null` when they cannot be counted.
    unpublished_events: Option<u64>,
    tables: Vec<String>,
    /// Those of which rows were requested and are not published yet.
    unfinished_tables: Vec<String>,
    /// Rows that the tables hold, published ones included, counted to a million; `null` without
    /// the right to look.
    rows: Option<i64>,
    /// Events in open dead letters that stay; `null` without the right to look.
    open_dead_letters: Option<i64>,
    /// The role that has to drop the publication itself.
    publication_owner: Option<&'a str>,
    gives_up: &'a [Cost],
    dropped: Vec<&'static str>,
    /// What others have to drop, in this order.
    left: Vec<Leftover>,
}

/// The session that has planned to uninstall a slot, and holds the lock of set-up commands.
pub struct Uninstall {
    /// The tables of delayed events.
    delayed: Vec<TableName>,
    /// The configuration has consumers, which use the role even before they have a position.
    has_consumers: bool,
    assumes_rows_kept: bool,
    session: Session,
    plan: Plan<Step>,
    backlog: Backlog,
    /// Why the publication stays, if there is one.
    kept: Option<Kept>,
    say: Say,
}

struct Session {
    names: Names,
    info: ConnInfo,
    peek: PeekSession,
    facts: SlotFacts,
    dead_letters: DeadLetters,
}

/// Why a publication is not dropped.
enum Kept {
    /// It belongs to this role, which has to drop it itself.
    Owner(String),
    /// These slots of ours read it too.
    Shared(String),
    /// These slots of other programs may read it, and would fail for good.
    MaybeShared(String),
    /// `init` did not make it: other programs may read it, and would fail for good.
    Foreign,
}

impl Session {
    fn client(&self) -> &Client {
        self.peek.client()
    }

    /// One that publishes rows of a table has the slot's lock and does not read the slot.
    async fn no_publisher(&self) -> anyhow::Result<()> {
        let (slot, deadline) = (&self.names.slot, Instant::now() + LOCK_WITHIN);
        let taken = lock::take(self.client(), &lock::of_slot(slot), deadline).await?;
        Ok(taken.map_err(|holder| {
            stop!(
                Exit::Slot,
                "rows of the table are being published for slot {slot} by {holder}: stop that program first; nothing was dropped"
            )
        })?)
    }

    /// No other slot's bookkeeping, and no table of the application, is in the schema.
    async fn alone(&self) -> anyhow::Result<()> {
        if let Some(tables) = tables_of_others(self.client()).await? {
            return Err(stop!(
                Exit::Error,
                "schema walpost has tables that walpost did not create ({tables}): move each with `ALTER TABLE … SET SCHEMA public`, drop it, or \
                 leave out --drop-schema"
            )
            .into());
        }
        if self.facts.schema_version.is_none() {
            return Ok(());
        }
        match other_users_of_schema(self.client(), &self.names.slot).await? {
            None => Ok(()),
            Some(others) => Err(stop!(
                Exit::Error,
                "schema walpost is also used by {others}: leave out --drop-schema"
            )
            .into()),
        }
    }

    /// An open letter may be the only copy of its event.
    fn no_letters(&self) -> anyhow::Result<()> {
        let open: Vec<_> = (self.dead_letters.staying().iter())
            .map(|(slot, count)| format!("{count} of slot {slot}"))
            .collect();
        if open.is_empty() {
            return Ok(());
        }
        Err(stop!(
            Exit::Error,
            "schema walpost holds open dead letters, perhaps the only copies of their events: {}. Leave out --drop-schema to \
             keep them, or first publish them (`walpost dead-letters replay --all`, while `walpost run` is running) or ignore them (`walpost \
             dead-letters ignore --all --reason TEXT`). Nothing was dropped",
            open.join(", ")
        )
        .into())
    }

    /// Why the publication stays, if it does.
    async fn why_kept(&self) -> anyhow::Result<Option<Kept>> {
        let found = publication_ownership(self.client(), &self.names.publication).await?;
        let Some(publication) = found else {
            return Ok(None);
        };
        let Names {
            slot,
            publication: name,
            ..
        } = &self.names;
        let has_schema = self.facts.schema_version.is_some();
        if has_schema {
            let others = other_users_of_publication(self.client(), slot, publication.oid, name);
            if let Some(others) = others.await.map_err(explain)? {
                return Ok(Some(Kept::Shared(others)));
            }
        }
        if publication.may_drop && publication.is_made_by_init {
            return Ok(None);
        }
        let others = slots_of_other_programs(self.client(), slot, has_schema).await?;
        Ok(Some(match others {
            Some(others) => Kept::MaybeShared(others),
            None if publication.may_drop => Kept::Foreign,
            None => Kept::Owner(publication.owner),
        }))
    }
}

impl Uninstall {
    pub async fn plan(
        config: &Config,
        info: ConnInfo,
        mut options: Options,
        say: Say,
    ) -> anyhow::Result<Self> {
        let names = Names::of(config)?;
        let peek = PeekSession::connect(&info, "walpost:uninstall").await?;
        // Or it could drop the publication or the row of a slot that `init` creates meanwhile.
        let limit = format!("{LOCK_WITHIN:?}");
        lock::take_for_setup(
            peek.client(),
            lock::Caller::Operator,
            Instant::now() + LOCK_WITHIN,
            &limit,
        )
        .await?;
        let mut facts = query_facts_at_rest(peek.client(), &names, &info.user).await?;
        History::complete_or_warn(&info, &mut facts).await;
        if let Some(theirs) = old_database(&facts) {
            say(&format!(
                "slot {} belongs to database {theirs}, and stays",
                names.slot
            ))?;
            facts.slot = None;
            facts.holder = None;
        }
        planning::possible(&facts, &names, options)?;
        let mut session = Session {
            names,
            info: info.clone(),
            peek,
            facts,
            dead_letters: DeadLetters::none(),
        };
        if session.facts.to_publish().is_some() {
            session.no_publisher().await?;
        }
        options.drop_schema = options.drop_schema && has_tables(session.client()).await?;
        if session.facts.schema_version.is_some() || options.drop_schema {
            let is_removed = options.drop_schema || !session.facts.state.is_absent();
            let slot = is_removed.then_some(session.names.slot.as_str());
            session.dead_letters =
                DeadLetters::survey(session.client(), config, &info, slot).await?;
        }
        let Session {
            names, peek, facts, ..
        } = &session;
        if options.drop_schema {
            session.alone().await?;
            session.no_letters()?;
        }
        let kept = session.why_kept().await?;
        let surveyor = Surveyor {
            session: peek,
            config,
            names,
            facts,
        };
        let survey = surveyor.bookkeeping().await?;
        let mut backlog =
            backlog::count(&surveyor, &session.info, options.assumes_rows_kept).await?;
        backlog.relayed_dead_letters = session.dead_letters.relayed.len() as u64;
        let drops_publication = facts.publication.is_some() && kept.is_none();
        let plan = planning::plan(
            facts,
            names,
            (options, drops_publication),
            (&survey, &backlog),
        );
        let delayed = config.outbox.iter().filter_map(|one| one.delayed.clone());
        Ok(Uninstall {
            delayed: delayed.collect(),
            has_consumers: !config.consumer.is_empty(),
            assumes_rows_kept: options.assumes_rows_kept,
            session,
            plan,
            backlog,
            kept,
            say,
        })
    }

    fn has_step(&self, step: Step) -> bool {
        self.plan.steps.contains(&step)
    }

    pub fn slot(&self) -> &str {
        &self.session.names.slot
    }

    /// Returns what to ask the operator; `None` if there is nothing to drop.
    pub fn question(&self) -> Option<String> {
        question(&self.plan.steps, &self.session.names)
    }

    pub fn admit(&self, is_forced: bool) -> Result<(), Stop> {
        self.plan.admit(is_forced)
    }

    /// Says what would be lost, and what stays. `is_refused`: the refusal says the avoidable costs.
    pub async fn show(&self, is_refused: bool) -> anyhow::Result<Shown<'_>> {
        let Session { names, facts, .. } = &self.session;
        let Names {
            slot, publication, ..
        } = names;
        for cost in &self.plan.costs {
            if !is_refused || !cost.refuses() {
                self.print_line(&cost.what)?;
            }
        }
        let confirmed = facts.confirmed();
        let events = self.backlog.exact_events();
        let may_lose = (self.plan.costs.iter()).any(|cost| cost.kind == CostKind::Events);
        match (confirmed, events.filter(|_| !may_lose)) {
            (Some(at), Some(0)) if self.backlog.shared.tables.is_empty() => {
                self.print_line(&format!(
                    "slot {slot} is at {at}: no event was committed after it"
                ))?;
            }
            (Some(at), Some(0)) => {
                self.print_line(&format!(
                    "slot {slot} is at {at}: other slots have the events after it"
                ))?;
            }
            (Some(_), _) => {}
            (None, _) if facts.slot.is_some() => {
                self.print_line(&format!("slot {slot} was never read"))?
            }
            (None, _) => self.print_line(&format!("slot {slot} does not exist"))?,
        }
        if facts.slot.is_some() {
            self.print_line(&format!(
                "under Patroni, remove {slot} from `slots:`, or Patroni creates the slot again and it retains WAL without end"
            ))?;
        }
        if facts.publication.is_none() {
            self.print_line(&format!("publication {publication} does not exist"))?;
        }
        let mut total = None;
        for (outbox, found) in names.tables.iter().zip(&facts.tables) {
            if found.table.is_none() {
                continue;
            }
            if let Some(count) =
                read_only::count(self.session.client(), &self.session.info, &outbox.table).await
            {
                total = Some(total.unwrap_or(0) + count);
                let (outbox, more) = (table(&outbox.table), or_more(count));
                self.print_line(&format!(
                    "table {outbox} holds {count}{more} rows, published ones included; it stays"
                ))?;
            }
        }
        for delayed in &self.delayed {
            if let Some(count) =
                read_only::count(self.session.client(), &self.session.info, delayed).await
            {
                let (delayed, more) = (table(delayed), or_more(count));
                self.print_line(&format!(
                    "table {delayed} holds {count}{more} delayed events; it stays, and only a running publisher moves them"
                ))?;
            }
        }
        let open_dead_letters = self.session.dead_letters.staying_of(slot);
        if let Some(count @ 1..) = open_dead_letters {
            let are = if count == 1 {
                "event is a dead letter"
            } else {
                "events are dead letters"
            };
            self.print_line(&format!(
                "{count} {are} and not published; dead letters stay in walpost.dead_letter, and slot {slot} has them again after the next \
                 `walpost init`"
            ))?;
        }
        match &self.kept {
            None => {}
            Some(Kept::Owner(owner)) => self.print_line(&format!(
                "publication {publication} belongs to role {owner} and stays"
            ))?,
            Some(Kept::Shared(slots)) => self.print_line(&format!(
                "publication {publication} stays, because slot {slots} reads it too"
            ))?,
            Some(Kept::MaybeShared(slots)) => self.print_line(&format!(
                "publication {publication} stays, because slot {slots} of another program may read it"
            ))?,
            Some(Kept::Foreign) => self.print_line(&format!(
                "publication {publication} stays, because `walpost init` did not create it: another program may need it. If none does, drop it with \
                 `DROP PUBLICATION {}`",
                ident(publication)
            ))?,
        }
        Ok(Shown {
            slot,
            publication,
            confirmed_lsn: confirmed,
            unpublished_bytes: confirmed.and(facts.confirmed_lag_bytes()),
            unpublished_events: events,
            tables: names.tables(),
            unfinished_tables: facts.unfinished().map(|one| one.outbox.clone()).collect(),
            rows: total,
            open_dead_letters,
            publication_owner: match &self.kept {
                Some(Kept::Owner(owner)) => Some(owner),
                _ => None,
            },
            gives_up: &self.plan.costs,
            dropped: Vec::new(),
            left: Vec::new(),
        })
    }

    /// Takes the steps of an admitted plan, and adds what it dropped and left.
    pub async fn apply<'a>(&self, mut shown: Shown<'a>) -> anyhow::Result<Shown<'a>> {
        let Session {
            names,
            info,
            peek,
            facts,
            ..
        } = &self.session;
        let client = peek.client();
        let Names {
            slot, publication, ..
        } = names;
        record_forced(client, facts, slot, &self.plan).await?;
        if self.assumes_rows_kept && facts.schema_version.is_some() {
            bookkeeping::audit(client, ASSUMED, &json!({"slot": slot})).await?;
        }
        for step in &self.plan.steps {
            match step {
                Step::DropSlot => {
                    bookkeeping::drop_slot(client, slot).await?;
                    let facts = query_facts(client, names, &info.user).await?;
                    if facts.slot.is_some() {
                        return Err(held(slot, &facts).into());
                    }
                    shown.dropped.push("slot");
                    self.print_line(&format!("dropped slot {slot}"))?;
                }
                Step::DropPublication => {
                    drop_publication(client, publication).await?;
                    shown.dropped.push("publication");
                    self.print_line(&format!("dropped publication {publication}"))?;
                }
                Step::DropSchema => {
                    drop_schema(client).await?;
                    shown.dropped.push("schema");
                    self.print_line("dropped schema walpost")?;
                }
                Step::RemoveRow => {
                    self.remove_row().await?;
                    self.print_line(
                        "schema walpost stays, without this slot; --drop-schema drops it",
                    )?;
                }
            }
        }
        shown.left = self.left().await?;
        Ok(shown)
    }

    /// An operator may have a dead letter locked.
    async fn remove_row(&self) -> anyhow::Result<()> {
        let slot = &self.session.names.slot;
        sql::set_lock_timeout(self.session.client(), LOCK_WITHIN).await?;
        let store = SlotStore::new(self.session.client(), slot);
        let removed = store.remove(&self.session.dead_letters.relayed).await;
        match removed.map_err(bookkeeping::write_error) {
            Err(error) if Exit::of(&error) == Exit::Grace => Err(stop!(
                Exit::Grace,
                "slot {slot} is gone, but its row in walpost.slot is not, as another session has held a lock in schema walpost for \
                 {LOCK_WITHIN:?}: run this command again"
            )
            .into()),
            removed => removed,
        }
    }

    /// Says what is left to drop. The role is needed as long as schema walpost holds something.
    async fn left(&self) -> anyhow::Result<Vec<Leftover>> {
        let (facts, mut left) = (&self.session.facts, Vec::new());
        if let Some(Kept::Owner(owner)) = &self.kept {
            let name = &self.session.names.publication;
            left.push(Leftover::publication(name, owner, &facts.database));
        }
        let has_schema = facts.schema_version.is_some() && !self.has_step(Step::DropSchema);
        let is_schema_needed = has_schema
            && (self.session.alone().await.is_err() || self.session.no_letters().is_err());
        if !is_schema_needed && !self.has_consumers {
            left.extend(leftovers::of_role(self.session.client(), &self.session.info.user).await?);
        }
        if !left.is_empty() {
            self.print_line("left to drop (the role only if nothing else uses it):")?;
        }
        for one in &left {
            self.print_line(&format!("  {one}"))?;
        }
        Ok(left)
    }

    fn print_line(&self, line: &str) -> anyhow::Result<()> {
        (self.say)(line)
    }
}

/// Names what is dropped: the lines above the question also name things that stay.
fn question(steps: &[Step], names: &Names) -> Option<String> {
    let part = |step: &Step| match step {
        Step::DropSlot => Some(format!("slot {}", names.slot)),
        Step::DropPublication => Some(format!("publication {}", names.publication)),
        Step::DropSchema => Some("schema walpost".to_owned()),
        Step::RemoveRow if steps.contains(&Step::DropSlot) => None,
        Step::RemoveRow => Some(format!("the row of slot {} in walpost.slot", names.slot)),
    };
    let parts: Vec<_> = steps.iter().filter_map(part).collect();
    (!parts.is_empty()).then(|| format!("Drop {}?", parts.join(" and ")))
}

#[test]
fn the_question_names_only_what_is_dropped() {
    use Step::*;
    let names = crate::postgres::slot::facts::tests::names();
    let asks = |steps: &[Step]| question(steps, &names).unwrap_or_default();
    assert_eq!(asks(&[DropSlot, RemoveRow]), "Drop slot walpost?");
    assert_eq!(
        asks(&[DropSlot, DropPublication, DropSchema]),
        "Drop slot walpost and publication walpost and schema walpost?"
    );
    assert_eq!(
        asks(&[RemoveRow]),
        "Drop the row of slot walpost in walpost.slot?"
    );
}
