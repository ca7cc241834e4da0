//! `walpost uninstall`: drops slot and publication by exact name, after showing what is lost.

use std::time::Duration;

use bytesize::ByteSize;
use serde::Serialize;
use tokio::time::Instant;
use tokio_postgres::Client;

use super::output::{Out, agreed};
use crate::{
    cli,
    config::Config,
    core::{ledger::row_count, wal::position::Lsn},
    dead_letters::operator,
    env::Env,
    error::{Exit, Stop},
    postgres::{
        admin::{
            leftovers::{self, Leftover},
            uninstall::{
                drop_publication, drop_schema, other_users_of_publication, other_users_of_schema,
                publication_ownership,
            },
        },
        client::{
            conninfo::ConnInfo,
            error::explain,
            quote::{ident, table},
            sql,
        },
        outbox::{
            gap,
            read_only::{self, or_more},
        },
        slot::{
            bookkeeping,
            facts::{Names, SlotFacts},
            health::ours,
            lock,
            query::{query_facts, query_facts_at_rest},
            schema_version,
        },
    },
    stop,
};

/// For another command to end, or the session of one that was killed.
const LOCK_WITHIN: Duration = Duration::from_secs(5);

pub async fn uninstall(
    config: &Config,
    env: &Env,
    options: &cli::Uninstall,
) -> anyhow::Result<Exit> {
    let names = Names::of(config)?;
    let info = ConnInfo::resolve(&config.postgres, env)?;
    let client = sql::connect(&info, "walpost:uninstall").await?;
    // Or it could drop the publication or the row of a slot that `init` creates meanwhile.
    let limit = format!("{LOCK_WITHIN:?}");
    lock::take_for_setup(&client, Instant::now() + LOCK_WITHIN, &limit).await?;
    let uninstall = Uninstall {
        names,
        has_own_messages: config
            .outbox
            .iter()
            .any(|outbox| !outbox.message_prefixes.is_empty()),
        role: info.user,
        client,
        out: Out::new(options.json),
    };
    let facts = query_facts_at_rest(&uninstall.client, &uninstall.names, &uninstall.role).await?;
    let plan = uninstall.plan(&facts, options.drop_schema).await?;
    let mut shown = uninstall.show(&facts, &plan).await?;
    if plan.is_empty() {
        shown.left = uninstall.left(&facts, &plan).await?;
        uninstall.out.object(&shown)?;
        return Ok(Exit::Done);
    }
    if !options.yes {
        uninstall.out.object(&shown)?;
        if options.json
            || !agreed(
                &plan.question(&uninstall.names),
                "the slot's name",
                &uninstall.names.slot,
                "walpost uninstall --yes",
            )?
        {
            let exit = if options.json {
                Exit::Usage
            } else {
                Exit::Error
            };
            return Err(stop!(
                exit,
                "nothing was dropped; `walpost uninstall --yes` does not ask"
            )
            .into());
        }
    }
    uninstall.go(&plan).await?;
    shown.dropped = plan.names();
    shown.left = uninstall.left(&facts, &plan).await?;
    uninstall.out.object(&shown)?;
    Ok(Exit::Done)
}

/// What `--json` prints: what was there, and what was dropped of it.
#[derive(Serialize)]
struct Shown<'a> {
    slot: &'a str,
    publication: &'a str,
    /// `null`: there is no slot, or it was never read from.
    confirmed_lsn: Option<Lsn>,
    /// Bytes of WAL behind it; not all of them are events.
    unpublished_bytes: Option<u64>,
    /// Events in that WAL; `null` when there is too much of it to count them.
    unpublished_events: Option<i64>,
    tables: Vec<String>,
    /// Those of which rows were requested and are not published yet.
    unfinished_tables: Vec<String>,
    /// Rows that the tables hold, published ones included, counted to a million; `null` without
    /// the right to look.
    rows: Option<i64>,
    /// Events in open dead letters; `null` without the right to look.
    open_dead_letters: Option<i64>,
    /// The role that has to drop the publication itself.
    publication_owner: Option<&'a str>,
    dropped: Vec<&'static str>,
    /// What others have to drop, in this order.
    left: Vec<Leftover>,
}

struct Uninstall {
    names: Names,
    /// Some events are messages of the application, which the count of events leaves out.
    has_own_messages: bool,
    role: String,
    client: Client,
    out: Out,
}

/// What is to be dropped.
struct Plan {
    slot: bool,
    publication: bool,
    /// Why the publication stays, if there is one.
    kept: Option<Kept>,
    /// Our row in `walpost.slot`.
    row: bool,
    schema: bool,
}

/// Why a publication is not dropped.
enum Kept {
    /// It belongs to this role, which has to drop it itself.
    Owner(String),
    /// These slots of ours read it too.
    Shared(String),
    /// `init` did not make it: other programs may read it, and would fail for good.
    Foreign,
}

impl Plan {
    fn is_empty(&self) -> bool {
        !(self.slot || self.publication || self.row || self.schema)
    }

    /// Names what is dropped: the lines above the question also name things that stay.
    fn question(&self, names: &Names) -> String {
        let parts = [
            (self.slot, format!("slot {}", names.slot)),
            (
                self.publication,
                format!("publication {}", names.publication),
            ),
            (self.schema, "schema walpost".to_owned()),
            (
                self.row && !self.slot && !self.schema,
                format!("the row of slot {} in walpost.slot", names.slot),
            ),
        ];
        let parts = parts.into_iter();
        let parts: Vec<_> = parts
            .filter_map(|(is_dropped, part)| is_dropped.then_some(part))
            .collect();
        format!("Drop {}?", parts.join(" and "))
    }

    fn names(&self) -> Vec<&'static str> {
        let parts = [
            (self.slot, "slot"),
            (self.publication, "publication"),
            (self.schema, "schema"),
        ];
        parts
            .into_iter()
            .filter_map(|(is_dropped, name)| is_dropped.then_some(name))
            .collect()
    }
}

impl Uninstall {
    async fn facts(&self) -> anyhow::Result<SlotFacts> {
        query_facts(&self.client, &self.names, &self.role).await
    }

    async fn plan(&self, facts: &SlotFacts, with_schema: bool) -> anyhow::Result<Plan> {
        if facts.server.in_recovery {
            let text = "the server is a standby: run `walpost uninstall` against the primary";
            return Err(stop!(Exit::Error, "{text}").into());
        }
        if let Some(version) = facts.schema_version {
            schema_version::check(version, &facts.database)?;
        }
        if let Some(slot) = &facts.slot {
            ours(slot, &facts.database, &self.names.slot)?;
            if slot.active {
                return Err(held(&self.names.slot, facts).into());
            }
        }
        if facts.to_publish().is_some() {
            self.no_publisher().await?;
        }
        let schema = with_schema && facts.schema_version.is_some();
        if schema {
            self.alone().await?;
            self.no_letters().await?;
        }
        let kept = match &facts.publication {
            Some(_) => self.kept(facts).await?,
            None => None,
        };
        Ok(Plan {
            slot: facts.slot.is_some(),
            publication: facts.publication.is_some() && kept.is_none(),
            kept,
            row: facts.record.is_some(),
            schema,
        })
    }

    /// One that publishes rows of a table has the slot's lock and does not read the slot.
    async fn no_publisher(&self) -> anyhow::Result<()> {
        let (slot, deadline) = (&self.names.slot, Instant::now() + LOCK_WITHIN);
        let taken = lock::take(&self.client, &lock::of_slot(slot), deadline).await?;
        Ok(taken.map_err(|holder| {
            stop!(
                Exit::Slot,
                "rows of the table are being published for slot {slot} by {holder}: stop that program first; nothing was dropped"
            )
        })?)
    }

    /// No other slot's bookkeeping is in the schema.
    async fn alone(&self) -> anyhow::Result<()> {
        match other_users_of_schema(&self.client, &self.names.slot).await? {
            None => Ok(()),
            Some(others) => Err(stop!(
                Exit::Error,
                "schema walpost is also used by {others}: leave out --drop-schema"
            )
            .into()),
        }
    }

    /// An open letter may be the only copy of its event.
    async fn no_letters(&self) -> anyhow::Result<()> {
        let open = operator::open(&self.client).await.map_err(explain)?;
        let open: Vec<_> = open
            .into_iter()
            .flatten()
            .map(|(slot, count)| format!("{count} of slot {slot}"))
            .collect();
        if open.is_empty() {
            return Ok(());
        }
        Err(stop!(
            Exit::Error,
            "schema walpost holds open dead letters, perhaps the only copies of their events: {}. Nothing was dropped. Leave out --drop-schema to \
             keep them, or first publish them (`walpost dead-letters replay --all`, while `walpost run` is running) or ignore them (`walpost \
             dead-letters ignore --all --reason TEXT`)",
            open.join(", ")
        )
        .into())
    }

    /// Why the publication stays, if it does.
    async fn kept(&self, facts: &SlotFacts) -> anyhow::Result<Option<Kept>> {
        let found = publication_ownership(&self.client, &self.names.publication).await?;
        let Some(publication) = found else {
            return Ok(None);
        };
        if !publication.may_drop {
            return Ok(Some(Kept::Owner(publication.owner)));
        }
        if !publication.is_made_by_init {
            return Ok(Some(Kept::Foreign));
        }
        if facts.schema_version.is_none() {
            return Ok(None);
        }
        let (slot, oid) = (&self.names.slot, publication.oid);
        let others = other_users_of_publication(&self.client, slot, oid).await?;
        Ok(others.map(Kept::Shared))
    }

    async fn show<'a>(&'a self, facts: &SlotFacts, plan: &'a Plan) -> anyhow::Result<Shown<'a>> {
        let Names {
            slot, publication, ..
        } = &self.names;
        let confirmed = facts
            .slot
            .as_ref()
            .and_then(|slot| slot.confirmed_flush_lsn);
        let events = match confirmed.filter(|_| !self.has_own_messages) {
            Some(_) => gap::events_after(&self.client, &self.names, facts).await,
            None => None,
        };
        match confirmed {
            Some(at) => {
                let lag = ByteSize(facts.confirmed_lag_bytes().unwrap_or(0));
                let behind = match events {
                    Some(0) => "no event was committed after it".into(),
                    Some(events) => format!(
                        "{events} events after it are not published, and cannot be once the slot is dropped"
                    ),
                    None => format!(
                        "the {lag} of WAL after it may have events, which cannot be published once the slot is dropped"
                    ),
                };
                self.print_line(&format!("slot {slot} is at {at}: {behind}"))?;
            }
            None if plan.slot => self.print_line(&format!("slot {slot} was never read"))?,
            None => self.print_line(&format!("slot {slot} does not exist"))?,
        }
        if plan.slot {
            self.print_line(&format!(
                "under Patroni, remove {slot} from `slots:`, or Patroni creates the slot again and it retains WAL without end"
            ))?;
        }
        if facts.publication.is_none() {
            self.print_line(&format!("publication {publication} does not exist"))?;
        }
        let mut total = None;
        for (outbox, found) in self.names.tables.iter().zip(&facts.tables) {
            if found.table.is_none() {
                continue;
            }
            if let Some(count) = read_only::count(&self.client, &outbox.table).await? {
                total = Some(total.unwrap_or(0) + count);
                let (outbox, more) = (table(&outbox.table), or_more(count));
                self.print_line(&format!(
                    "table {outbox} holds {count}{more} rows, published ones included; it stays"
                ))?;
            }
        }
        let open_dead_letters = match facts.schema_version {
            Some(_) => operator::open_of(&self.client, slot)
                .await
                .map_err(explain)?,
            None => Some(0),
        };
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
        let mut unfinished_tables = Vec::new();
        for request in facts.unfinished() {
            let rows = request.rows_left.map_or("rows".into(), |rows| {
                row_count(usize::try_from(rows).unwrap_or(usize::MAX))
            });
            self.print_line(&format!(
                "`walpost run` has yet to publish {rows} of table {}, as `init --include-existing` or `recover` requested; uninstall forgets that",
                request.outbox
            ))?;
            unfinished_tables.push(request.outbox.clone());
        }
        match &plan.kept {
            None => {}
            Some(Kept::Owner(owner)) => self.print_line(&format!(
                "publication {publication} belongs to role {owner} and stays"
            ))?,
            Some(Kept::Shared(slots)) => self.print_line(&format!(
                "publication {publication} stays, because slot {slots} reads it too"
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
            tables: self.names.tables(),
            unfinished_tables,
            rows: total,
            open_dead_letters,
            publication_owner: match &plan.kept {
                Some(Kept::Owner(owner)) => Some(owner),
                _ => None,
            },
            dropped: Vec::new(),
            left: Vec::new(),
        })
    }

    /// The slot first: if somebody has begun to read it meanwhile, nothing is dropped.
    async fn go(&self, plan: &Plan) -> anyhow::Result<()> {
        let Names {
            slot, publication, ..
        } = &self.names;
        if plan.slot {
            bookkeeping::drop_slot(&self.client, slot).await?;
            let facts = self.facts().await?;
            if facts.slot.is_some() {
                return Err(held(slot, &facts).into());
            }
            self.print_line(&format!("dropped slot {slot}"))?;
        }
        if plan.publication {
            drop_publication(&self.client, publication).await?;
            self.print_line(&format!("dropped publication {publication}"))?;
        }
        if plan.schema {
            drop_schema(&self.client).await?;
            return self.print_line("dropped schema walpost");
        }
        if plan.row {
            self.remove_row().await?;
            self.print_line("schema walpost stays, without this slot; --drop-schema drops it")?;
        }
        Ok(())
    }

    /// An operator may have a dead letter locked.
    async fn remove_row(&self) -> anyhow::Result<()> {
        let slot = &self.names.slot;
        sql::set_lock_timeout(&self.client, LOCK_WITHIN).await?;
        match bookkeeping::remove(&self.client, slot).await {
            Err(error) if Exit::of(&error) == Exit::Grace => Err(stop!(
                Exit::Grace,
                "slot {slot} is gone, but its row in walpost.slot is not, as another session has held a lock in schema walpost for \
                 {LOCK_WITHIN:?}: run `walpost uninstall` again"
            )
            .into()),
            removed => removed,
        }
    }

    /// Says what is left to drop. The role is needed as long as schema walpost holds something.
    async fn left(&self, facts: &SlotFacts, plan: &Plan) -> anyhow::Result<Vec<Leftover>> {
        let mut left = Vec::new();
        if let Some(Kept::Owner(owner)) = &plan.kept {
            let name = &self.names.publication;
            left.push(Leftover::publication(name, owner, &facts.database));
        }
        let has_schema = facts.schema_version.is_some() && !plan.schema;
        if !has_schema || (self.alone().await.is_ok() && self.no_letters().await.is_ok()) {
            left.extend(leftovers::of_role(&self.client, &self.role).await?);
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
        self.out.print_line(line)
    }
}

fn held(slot: &str, facts: &SlotFacts) -> Stop {
    let holder = facts.holder.as_ref();
    stop!(
        Exit::Slot,
        "slot {slot} is read by pid {} ({}): stop that program first; nothing was dropped",
        holder.map_or(0, |h| h.pid),
        holder
            .and_then(|h| h.application.as_deref())
            .unwrap_or("an unknown application")
    )
}

#[test]
fn the_question_names_only_what_is_dropped() {
    let question = |slot, publication, schema| {
        let plan = Plan {
            slot,
            publication,
            kept: None,
            row: true,
            schema,
        };
        plan.question(&crate::postgres::slot::facts::tests::names())
    };
    assert_eq!(question(true, false, false), "Drop slot walpost?");
    assert_eq!(
        question(true, true, true),
        "Drop slot walpost and publication walpost and schema walpost?"
    );
    assert_eq!(
        question(false, false, false),
        "Drop the row of slot walpost in walpost.slot?"
    );
}
