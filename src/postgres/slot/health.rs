//! Rules of the [diagnosis](super::diagnosis) for the slot and its record. Each names a trouble and its fix.

use bytesize::ByteSize;

use crate::{
    base::{
        command_line::walpost,
        error::{Exit, Stop},
        fix::{Fix, FixId, ManualAction, RunAs},
        problem::Problem,
    },
    config::Shard,
    postgres::{
        client::quote::literal,
        schema_version,
        slot::{
            changes::{accept_if_nothing_is_missing, after_repair},
            facts::{Names, Slot, SlotFacts},
            group,
            outboxes::{are_left_out_gone, former_tables, left_out, table_change},
            publication::create_publication,
            stale::Abandoned,
        },
    },
    stop,
};

/// Fails if schema `walpost` exists, and has a version that this binary cannot use.
pub fn check_schema_version(facts: &SlotFacts, _: &Names) -> Result<(), Stop> {
    let version = facts.schema_version;
    version.map_or(Ok(()), |it| schema_version::check(it, &facts.database))
}

/// Fails unless `init` has recorded the slot completely, for this group and in this database.
pub fn initialised(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let slot = &names.slot;
    let database = &facts.database;
    check_schema_version(facts, names)?;
    let Some(record) = facts.state.record() else {
        if let Some((what, fix)) = forgotten_shard(facts, names) {
            return Err(stop!(Exit::Slot, "{what}").with_fix(": ", &fix));
        }
        // `init` would refuse a slot of another database.
        let is_elsewhere = |found: &&Slot| found.database.as_ref().is_some_and(|it| it != database);
        if let Some(found) = facts.slot.as_ref().filter(is_elsewhere) {
            ours(found, database, slot)?;
        }
        return Err(stop!(
            Exit::Slot,
            "slot {slot} was never initialised in database {database}, or was uninstalled"
        )
        .with_fix(": ", init_fix(facts, slot)));
    };
    group::check(facts, names)?;
    unfinished(facts, slot)?;
    not_in_old_database(facts, names)?;
    let here = &facts.server.system_identifier;
    match &record.system_identifier {
        Some(was) if was != here => Err(needs_recover(format!(
            "slot {slot} was initialised on the cluster with system identifier {was}, this one \
             has {here}: the database was upgraded, restored or copied to another cluster, and it \
             is unknown which rows were published"
        ))),
        _ if facts.state.foreign().is_some() => Err(needs_recover(format!(
            "slot {slot} was initialised in another database: this one was restored or copied, \
             and it is unknown which rows were published"
        ))),
        _ => Ok(()),
    }
}

/// Returns the fix for a slot without a record. If the slot exists, it may be a connector's.
fn init_fix(facts: &SlotFacts, slot: &str) -> Fix {
    let database = facts.slot.as_ref().and_then(|it| it.database.as_ref());
    if database != Some(&facts.database) {
        return Fix::init();
    }
    Fix::init().text(&format!(
        ", or {} to replace a connector and keep a rollback slot",
        walpost("init").option("--from-slot", slot).inline()
    ))
}

/// Returns finding and fix if the configuration names no shard, and its slot exists only as shards.
pub fn forgotten_shard(facts: &SlotFacts, names: &Names) -> Option<(String, String)> {
    if !facts.state.is_absent() || facts.schema_version.is_none() {
        return None;
    }
    let others = facts.other_slots.iter();
    only_as_shards(&names.slot, others.map(|other| other.name.as_str()))
}

/// Returns finding and fix if some of the `others` are shards of `slot`.
pub fn only_as_shards<'a>(
    slot: &str,
    others: impl Iterator<Item = &'a str>,
) -> Option<(String, String)> {
    let mut shards: Vec<Shard> = Vec::new();
    for other in others {
        let (suffix, shard) = (other.strip_prefix(slot), Shard::of_slot(other));
        shards.extend(shard.filter(|shard| suffix == Some(shard.suffix().as_str())));
    }
    shards.sort_by_key(|shard| (shard.count(), shard.number()));
    let shards: Vec<String> = shards.iter().map(Shard::to_string).collect();
    let fix = format!(
        "add --shard {first}, or set `postgres.shard`, as with WALPOST_POSTGRES__SHARD={first}. To do without shards, begin with \
         `walpost init --shard 1/1`: see `walpost docs shards`",
        first = shards.first()?
    );
    let what = format!("slot {slot} exists only as shards {}", shards.join(", "));
    Some((what, fix))
}

/// `init` or `recover` has begun to create the slot, and has not finished.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct Unfinished(String);

/// A slot that is still being made, or an attempt that ended half-way.
pub fn unfinished(facts: &SlotFacts, slot: &str) -> Result<(), Stop> {
    if facts.state.is_created() {
        return Ok(());
    }
    let text = format!(
        "slot {slot} is not ready (it is being created, or its creation was \
         interrupted, state creating in walpost.slot)"
    );
    if facts.state.is_recovering_automatically() {
        let fix = "a publisher with `auto_recover` completes it";
        return Err(Stop::new(Exit::Slot, Unfinished(text)).with_fix(": ", fix));
    }
    let fix = Fix::init().text(
        " if that or `walpost recover --accept-gap` was interrupted, and `walpost recover` again if that was",
    );
    Err(Stop::new(Exit::Slot, Unfinished(text)).with_fix(": ", fix))
}

/// Fails if the slot is missing, is another program's, has lost its WAL, or is stale and abandoned.
///
/// Only `recover` replaces a missing slot, because a new slot alone would hide the gap.
pub fn check_slot_usable(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let name = &names.slot;
    let Some(slot) = &facts.slot else {
        let from = facts.state.published_to();
        let last = from.map_or_else(String::new, |lsn| format!(", last known position {lsn}"));
        let cause = match facts.state.positions().timeline {
            Some(was) if was != facts.server.timeline => format!(
                "new server (timeline changed), slot missing: slot {name} was read on timeline {was}, this server is on timeline {}, \
                 so it is a promoted standby or a restored backup, which did not have the slot{last}",
                facts.server.timeline
            ),
            _ => {
                format!("slot {name} is missing: it was dropped, or this server never had it{last}")
            }
        };
        let cause = format!("{cause}. Rows committed after its position were not published");
        let fix = recover().text(
            ". Patroni drops a slot that is not in its `slots:` setting: see `walpost docs failover`",
        );
        return Err(stop!(Exit::Slot, "{cause}").with_fix(". ", fix));
    };
    ours(slot, &facts.database, name)?;
    without_two_phase(slot, name).map_err(|stop| stop.with_fix(". ", recover()))?;
    if slot.is_invalidated() {
        let cause = match slot.invalidation_reason.as_deref() {
            Some("idle_timeout") => "the slot was idle longer than idle_replication_slot_timeout",
            Some("wal_level_insufficient") => "wal_level was lowered below logical",
            Some("rows_removed") => "the server removed catalogue rows that it needed",
            _ => "the slot fell behind by more than max_slot_wal_keep_size",
        };
        let at = slot
            .confirmed_flush_lsn
            .map_or_else(String::new, |lsn| format!(" after {lsn}"));
        return Err(needs_recover(format!(
            "slot {name} is lost: {cause}, and the server removed the WAL. Rows committed{at} \
             were not published"
        )));
    }
    match Abandoned::of(facts, names) {
        Some(why) => Err(needs_recover(why.describe(name))),
        None => Ok(()),
    }
}

/// Returns the database that has the slot, if this one has only its record, as after a restore
/// beside the original.
pub fn old_database(facts: &SlotFacts) -> Option<&str> {
    let theirs = facts.slot.as_ref()?.database.as_deref()?;
    (!facts.state.is_absent() && theirs != facts.database).then_some(theirs)
}

/// Names the fixes for a restore and for a copy, because nothing shows which of them this database is.
pub fn not_in_old_database(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    // Beside a record that was made here, the slot is a stranger's that has taken the name.
    let is_native = facts.state.foreign().is_none()
        && facts
            .state
            .record()
            .is_some_and(|it| it.database_oid.is_some());
    let Some(theirs) = old_database(facts).filter(|_| !is_native) else {
        return Ok(());
    };
    let slot = &names.slot;
    let database = &facts.database;
    let fix = Fix::steps(FixId::DropSlotOfOldDatabase)
        .text(&format!("If {database} replaces {theirs}, "))
        .manual(ManualAction::ConfirmOldDatabaseRetired)
        .text(", ")
        .manual(ManualAction::StopPublisher)
        .text(", drop the old slot with ")
        .sql(RunAs::Walpost, drop_slot_sql(slot))
        .text(", and run ")
        .walpost("recover")
        .text(&format!(
            "; events that only {theirs} has are then lost, unless you drain it first. If \
             {database} is a copy, `walpost uninstall` removes its record and leaves the slot; \
             then choose another name (`postgres.slot`)"
        ));
    let stop = stop!(
        Exit::Slot,
        "slot {slot} belongs to database {theirs}, not to {database}, which was restored or \
         copied with the slot's record"
    );
    Err(stop.with_fix(". ", fix))
}

pub fn drop_slot_sql(slot: &str) -> String {
    format!("SELECT pg_drop_replication_slot({})", literal(slot))
}

/// The slot is one that pgoutput of this database can be read from.
pub fn ours(slot: &Slot, database: &str, name: &str) -> Result<(), Stop> {
    let cause = match (&slot.plugin, &slot.database) {
        (None, _) => "is a physical slot, not a logical one with plugin pgoutput".into(),
        (Some(plugin), _) if plugin != "pgoutput" => {
            format!("has plugin {plugin}, not pgoutput, so it belongs to another program")
        }
        (_, Some(theirs)) if theirs != database => {
            format!("belongs to database {theirs}, not to {database}")
        }
        _ => return Ok(()),
    };
    let fix = "choose another name (`postgres.slot`), or drop it if nothing reads it";
    Err(stop!(Exit::Slot, "slot {name} {cause}").with_fix(": ", fix))
}

/// Such a slot gives prepared transactions when they are prepared, whatever its reader asks for.
pub fn without_two_phase(slot: &Slot, name: &str) -> Result<(), Stop> {
    if !slot.two_phase {
        return Ok(());
    }
    Err(stop!(
        Exit::Slot,
        "slot {name} was created with two_phase, and walpost cannot read prepared transactions \
         from it"
    )
    .with_fix(
        ". ",
        Fix::steps(FixId::ReplaceUnusableSlot)
            .text("If no program reads it, drop it with ")
            .sql(RunAs::Walpost, drop_slot_sql(name))
            .text(", then ")
            .walpost("init"),
    ))
}

/// Fails if the configuration lacks a table that the slot publishes.
pub fn check_none_left_out(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let former = former_tables(facts, names);
    let Some(tables) = left_out(&former) else {
        return Ok(());
    };
    table_change::check(facts, names)?;
    let first = if are_left_out_gone(&former) {
        "Run".into()
    } else {
        let is_listed = former.iter().any(|it| it.is_listed() && !it.is_replaced);
        let remove = if is_listed {
            " remove the table from the publication,"
        } else {
            ""
        };
        format!(
            "{OWN_SLOT}. To stop publishing {tables}, drain the slot with the earlier configuration,{remove} and run"
        )
    };
    // Without a `TableChange`, nothing shows that the other tables were covered all the time.
    let fix = format!(
        "{first} `walpost recover`{}",
        accept_if_nothing_is_missing(facts, names)
    );
    let stop = stop!(
        Exit::Slot,
        "slot {} publishes {tables}, which this configuration lacks, so it would pass those \
         events",
        names.slot
    );
    Err(stop.with_fix(". ", &fix))
}

/// The advice for a configuration that has taken the name of another one's slot.
pub const OWN_SLOT: &str = "If this is another service, give it a `postgres.slot` of its own";

pub fn check_publication_exists(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    if facts.publication.is_some() {
        return Ok(());
    }
    let fix = Fix::steps(FixId::RecreatePublication)
        .text("set `postgres.publication`, or create it with ")
        .sql(RunAs::TableOwner, create_publication(names, Some(facts)))
        .text("; rows that were written without it are not in the stream");
    let stop = stop!(
        Exit::Slot,
        "publication {} is missing in database {}",
        names.publication,
        facts.database
    );
    Err(stop.with_fix(": ", after_repair(fix, facts, names)))
}

/// A publisher reads the slot. It checks every few seconds that the tables are logged.
pub(super) fn is_streaming(facts: &SlotFacts, names: &Names) -> bool {
    let reader = facts.holder.as_ref().and_then(|h| h.application.as_deref());
    reader == Some(&application(names))
}

/// The server cuts an `application_name` to this length.
const NAME_BYTES: usize = 63;

/// The `application_name` of a publisher's connections, as the server shows it.
fn application(names: &Names) -> String {
    let name = format!("walpost:{}", names.slot);
    name.chars().take(NAME_BYTES).collect()
}

/// Warns if what the catalogue shows of the publication is about to be out of date.
pub fn warn_uncommitted_change(facts: &SlotFacts, names: &Names) -> Option<Problem> {
    facts.is_changing.then(|| {
        let cause = format!(
            "publication {} is being changed by a transaction that has not ended, or waits for a synchronous standby: no position is \
             confirmed until that transaction ends, and new events may wait as long",
            names.publication
        );
        let fix = Fix::from("end that transaction, or start the standby that it waits for");
        Problem::new(cause, "; ", fix.by(RunAs::Superuser))
    })
}

/// Fails if the slot stands beyond what a publisher notes before it confirms: then
/// another program moved the slot, or dropped it and created it again.
///
/// A promoted standby can have the slot's position and lack the record of it. That looks the same
/// and fails too, because a needless `recover` only repeats events.
pub fn unmoved(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let positions = facts.confirmed().zip(facts.reserved());
    let Some((stands, reserved)) = positions.filter(|(stands, reserved)| stands > reserved) else {
        return Ok(());
    };
    let slot = &names.slot;
    if facts.is_origin_unknown() {
        return Err(needs_recover(format!(
            "the history of slot {slot} is unknown: after a promotion it stands at {stands}, beyond the recorded position \
             {reserved}. The server refuses TIMELINE_HISTORY, so walpost cannot tell a copy of the slot from a new one"
        )));
    }
    let unless = if facts
        .parted
        .is_some_and(|promoted_at| promoted_at >= stands)
    {
        " (a standby that was promoted before it received walpost's last record looks the same)"
    } else {
        ""
    };
    Err(needs_recover(format!(
        "slot {slot} was moved, or dropped and created again: it stands at {stands}, but walpost \
         never confirmed a position after {reserved}. Rows committed in between are not in \
         it{unless}"
    )))
}

/// The server takes the slot's reader for a synchronous standby.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct WaitedFor(String);

/// Fails if `synchronous_standby_names` matches a publisher's stream, whether or not one runs.
pub fn check_synchronous_names(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let (listed, ours) = (&facts.server.synchronous_standby_names, application(names));
    if !listed.contains('*') && !listed.to_lowercase().contains(&ours) {
        return Ok(());
    }
    let stop = stop!(
        Exit::Slot,
        "synchronous_standby_names is {listed:?}, so commits would wait for the reader of slot {}",
        names.slot
    );
    Err(stop.with_fix("; ", name_real_standbys(&ours)))
}

/// How to keep the connection named `application` out of `synchronous_standby_names`.
fn name_real_standbys(application: &str) -> Fix {
    let text = format!(
        "name the real standbys there, without * and without {application} (Patroni's synchronous_mode_strict sets * only until a \
         standby is back)"
    );
    Fix::from(&text).by(RunAs::Superuser)
}

/// Fails if the slot's reader is a synchronous standby, which keeps the application's commits waiting.
pub fn check_reader_not_waited_for(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    let holder = facts.holder.as_ref();
    let waited_for = match holder.and_then(|h| h.sync_state.as_deref()) {
        Some(state) => matches!(state, "sync" | "quorum"),
        // Hidden without pg_read_all_stats: then by the list of names alone.
        None => holder.is_some() && check_synchronous_names(facts, names).is_err(),
    };
    if !waited_for {
        return Ok(());
    }
    let reader = holder.and_then(|h| h.application.as_deref());
    let text = format!(
        "the server treats the reader of slot {} as a synchronous standby, so commits wait for \
         it: synchronous_standby_names is {:?}",
        names.slot, facts.server.synchronous_standby_names,
    );
    let fix = name_real_standbys(reader.unwrap_or(&application(names)));
    Err(Stop::new(Exit::Slot, WaitedFor(text)).with_fix("; ", fix))
}

/// Fails if `failover_slot` is set before PostgreSQL 17.
pub fn check_failover_possible(facts: &SlotFacts, names: &Names) -> Result<(), Stop> {
    if !names.failover || facts.server.version_num >= 170_000 {
        return Ok(());
    }
    Err(stop!(
        Exit::Usage,
        "postgres.failover_slot (or --failover) needs PostgreSQL 17 or later, and the server is \
         {}",
        facts.server.version
    )
    .with_fix(": ", "set failover_slot = false"))
}

/// Returns whether `failover_slot` is set, and the slot is not a failover slot.
pub fn lacks_failover(facts: &SlotFacts, names: &Names) -> bool {
    let slot = facts.slot.as_ref();
    names.failover && slot.is_some_and(|slot| slot.failover == Some(false))
}

pub fn warn_no_failover_slot(facts: &SlotFacts, names: &Names) -> Option<Problem> {
    lacks_failover(facts, names).then(|| {
        let cause = format!(
            "postgres.failover_slot is set, but slot {} is not a failover slot, so a promoted \
             standby will not have it",
            names.slot
        );
        let fix = Fix::steps(FixId::EnableFailover)
            .manual(ManualAction::StopPublisher)
            .text(" and run ")
            .walpost("init");
        Problem::new(cause, ": ", fix)
    })
}

/// A slot that went back by less than this on the same server has lost only its last moves.
const FAR_BEHIND: u64 = 16 << 20;

/// A warning at start: the slot stands before the position that walpost recorded as confirmed.
pub fn behind_record(facts: &SlotFacts, names: &Names, is_exactly_once: bool) -> Option<String> {
    let (stands, recorded) = (facts.confirmed()?, facts.state.positions().confirmed_lsn?);
    let bytes = recorded.bytes().saturating_sub(stands.bytes());
    let cause = match (facts.former_timeline(), bytes) {
        (Some(_), 1..) => {
            "After a failover the copy of the slot is a few seconds behind; if it is more, this server kept its own slot from when it was \
             the primary: see `walpost docs failover`"
        }
        (None, FAR_BEHIND..) => {
            "The server saves the position only at checkpoints, so this is normal after a crash or restart"
        }
        _ => return None,
    };
    let effect = if is_exactly_once {
        "read again, and compared with the receipts"
    } else {
        "published again, as duplicates"
    };
    Some(format!(
        "slot {} stands at {stands}, {} of WAL behind the recorded position {recorded}: the events in between are {effect}. {cause}",
        names.slot,
        ByteSize(bytes),
    ))
}

/// Warns if the slot comes near the limit at which the server drops its WAL.
pub fn warn_near_wal_limit(facts: &SlotFacts, names: &Names) -> Option<Problem> {
    let name = &names.slot;
    let status = facts.slot.as_ref()?.wal_status.as_deref()?;
    let cause = match (status, facts.headroom()) {
        ("unreserved", _) => {
            format!("slot {name} is about to be lost: it is beyond max_slot_wal_keep_size")
        }
        ("extended", Some(left)) => format!(
            "slot {name} holds more WAL than max_wal_size; {left} bytes until max_slot_wal_keep_size"
        ),
        _ => return None,
    };
    let fix = Fix::from("let the publisher catch up, or raise max_slot_wal_keep_size");
    Some(Problem::new(cause, ": ", fix.by(RunAs::Superuser)))
}

pub(super) fn needs_recover(cause: String) -> Stop {
    stop!(Exit::Slot, "{cause}").with_fix(". ", recover())
}

/// What can be done when the slot's position is gone for good.
pub fn recover() -> Fix {
    Fix::steps(FixId::Recover)
        .text("Run ")
        .walpost("recover")
        .text(
            ", which repairs the slot; `walpost run` then publishes the rows of the gap again. \
             `walpost recover --dry-run` counts them",
        )
}

/// Precedes each advice to give up WAL. Minor releases have repaired decoding, and the slot then goes on without a loss.
pub const UPDATE_SERVER: &str =
    "First update PostgreSQL to its newest minor release, which may be able to decode this WAL";

/// The last resort for WAL that the server cannot read, with its cost.
pub fn give_up_wal(names: &Names) -> String {
    format!(
        "{UPDATE_SERVER}. Dropping the slot loses the events that only it has: rows that were deleted, and events without a row. If the \
         server cannot be repaired, stop the publisher, run `SELECT pg_drop_replication_slot({})` and `walpost recover`, and start it again",
        literal(&names.slot)
    )
}

#[cfg(test)]
mod tests;
