//! Passes the turn to publish a table from one layout of shards to another of its group.
//!
//! A publisher whose layout lacks the turn takes it once it has the table's locks, and the layout
//! that has it (the *predecessor*) has passed every slot of its own. One statement then records the
//! new turn, and that the successor's slots begin where the predecessor stopped. The same rule leads
//! back, so the age of a slot never matters.
//!
//! # Invariants
//!
//! - No slot of the successor begins after a position of the predecessor, so nothing is left out.
//! - The successor repeats all that the predecessor sent beyond that beginning, or keeps the turn.
//!
//! # Example
//!
//! Shards 1/2 and 2/2 stop at positions 40 and 50. The slots of three shards were created at 10, 11
//! and 12, and all begin at 40. They repeat the rows of shard 2/2 up to 50. If they stop at 45, the
//! two shards wait: shard 2/2 would go on at 50, and leave a repeated row the last one of its key.

use tokio_postgres::Client;
use tracing::info;

use super::{
    bookkeeping::write_error,
    facts::{Names, SlotFacts},
    shards::{self, Peer, Peers, Slots},
    store::SlotStore,
};
use crate::{
    base::{command_line::walpost, error::Failure},
    core::wal::position::Lsn,
    postgres::{
        client::quote::literal, dead_letter_status::OPEN, replication::session::ReplicationSession,
    },
};

/// What a hand-over records.
#[derive(Debug, PartialEq, Eq)]
pub struct HandOver<'a> {
    from: Vec<&'a str>,
    to: Vec<&'a str>,
    turn: i64,
    /// Where the predecessor stopped. `None`: the successor has rows that it lacked, so each slot
    /// begins where it stands.
    begins: Option<Lsn>,
}

/// Decides for one table. `Ok(None)`: our layout has the turn. The error says why it must wait.
/// `takes_messages`: we publish events without a row, which no shard does.
pub fn plan(peers: &Peers, takes_messages: bool) -> Result<Option<HandOver<'_>>, String> {
    let Some(count) = peers.predecessor() else {
        return Ok(None);
    };
    let (old, new) = (peers.layout(count), peers.siblings());
    let first = old.clone().next().map_or("", |peer| peer.slot.as_str());
    // The old publishers could no longer catch up for a shard that joins later.
    if let Some(shard) = peers.missing().first() {
        return Err(format!(
            "shard {shard} is not initialised, and slot {first} publishes its rows until then: run {}",
            walpost("init").option("--shard", shard).inline()
        ));
    }
    if let Some(lost) = new.clone().find(|peer| peer.is_lost) {
        return Err(format!(
            "slot {} is lost, and slot {first} publishes its rows until that is repaired: see {}",
            lost.slot,
            walpost("status")
                .option("--shard", lost.shard_option())
                .inline()
        ));
    }
    let ours = new.clone().filter_map(|peer| peer.position).max();
    let is_behind = |peer: &&Peer| peer.has_backfill || peer.position < ours;
    if let Some(behind) = old.clone().find(is_behind) {
        let command = |verb| {
            walpost(verb)
                .option("--shard", behind.shard_option())
                .inline()
        };
        let first_step = if behind.is_lost {
            format!("it is lost, so run {}; then ", command("recover"))
        } else {
            String::new()
        };
        return Err(format!(
            "slot {}, which has another number of shards, must first publish everything up to {}: {first_step}start its publisher, run \
             {}, and stop it",
            behind.slot,
            ours.unwrap_or(Lsn::ZERO),
            command("drain"),
        ));
    }
    if let Some(checking) = old.clone().find(|peer| peer.has_later_check) {
        return Err(format!(
            "slot {}, which has another number of shards, must first end its later check: start its publisher, and see {}",
            checking.slot,
            walpost("status")
                .option("--shard", checking.shard_option())
                .inline()
        ));
    }
    let rows = new.clone().next().and_then(Peer::conditions);
    let has_same_rows = |peer: &Peer| rows.is_some() && peer.conditions() == rows;
    let continues = peers.is_complete(count)
        && !takes_messages
        && old.clone().chain(new.clone()).all(has_same_rows);
    let stopped = old.clone().filter_map(|peer| peer.position).min();
    let turn = peers.all().iter().filter_map(|peer| peer.turn).max();
    Ok(Some(HandOver {
        from: old.map(|peer| peer.slot.as_str()).collect(),
        to: new.map(|peer| peer.slot.as_str()).collect(),
        turn: turn.unwrap_or(0) + 1,
        begins: stopped.filter(|_| continues),
    }))
}

/// Reads the slots of our group, on the session that has the locks of our tables.
pub async fn slots(session: &mut ReplicationSession, names: &Names) -> Result<Slots, Failure> {
    let rows = session.query(&shards::query(&names.group)).await?;
    let rows = rows.iter().filter_map(|row| row.first()?.as_deref());
    Slots::parse(names, rows).map_err(Failure::Transient)
}

/// Gives our layout the turn for all its tables, or returns why it must wait. The session holds
/// their locks, so no publisher of another layout runs.
pub async fn take_turn(
    session: &mut ReplicationSession,
    names: &Names,
    tables: &[Peers],
) -> Result<Option<String>, Failure> {
    let mut planned = Vec::new();
    for peers in tables {
        match plan(peers, names.messages) {
            Ok(hand_over) => planned.extend(hand_over.map(|hand_over| (peers, hand_over))),
            Err(reason) => return Ok(Some(reason)),
        }
    }
    for (peers, hand_over) in &planned {
        let is_old = |peer: &&Peer| hand_over.from.contains(&peer.slot.as_str());
        for old in peers.all().iter().filter(is_old) {
            if let Some(reason) = open_letter(session, old).await? {
                return Ok(Some(reason));
            }
        }
    }
    // Only layouts with the same tables continue each other, and then all these plans are the same.
    let planned = planned.into_iter().map(|(_, hand_over)| hand_over);
    if let Some(hand_over) = planned.max_by_key(|hand_over| hand_over.turn) {
        let HandOver {
            from,
            to,
            turn,
            begins,
        } = hand_over;
        let script = SlotStore::hand_over(&from, &to, turn, begins);
        session.query(script.text()).await?;
        let from = from.join(", ");
        info!(from, "took over from another number of shards");
    }
    Ok(None)
}

async fn open_letter(
    session: &mut ReplicationSession,
    old: &Peer,
) -> Result<Option<String>, Failure> {
    let text = format!(
        "SELECT id FROM walpost.dead_letter WHERE slot = {} AND {OPEN} LIMIT 1",
        literal(&old.slot)
    );
    let rows = session.query(&text).await?;
    let id = rows.first().and_then(|row| row.first()?.as_deref());
    Ok(id.map(|id| {
        format!(
            "slot {}, which has another number of shards, has open dead letter {id}, and later events of its key would overtake it: \
             start its publisher, and replay or ignore what {} shows",
            old.slot,
            walpost("dead-letters list").option("--shard", old.shard_option()).inline()
        )
    }))
}

/// Records the turn for each slot of the layout that has it: for a table's first slot, a further
/// shard, and the slots of an earlier release.
pub async fn record_turn(client: &Client, names: &Names, facts: &SlotFacts) -> anyhow::Result<()> {
    // The turn belongs to a slot, so one table shows it.
    let Some(table) = facts.oids().next() else {
        return Ok(());
    };
    let peers = Peers::query(client, names, table).await?;
    let active = peers.active().into_iter();
    let active: Vec<_> = active.flat_map(|count| peers.layout(count)).collect();
    let turn = active.iter().filter_map(|peer| peer.turn).max();
    let turn = turn.unwrap_or(1);
    let slots: Vec<_> = active.iter().map(|peer| peer.slot.as_str()).collect();
    let store = SlotStore::new(client, &names.slot);
    store.record_turn(&slots, turn).await.map_err(write_error)
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use crate::config::Shard;

    /// A slot of table 1 at this position, whose row filter follows from its name.
    pub fn peer(slot: &str, position: u64, turn: Option<i64>) -> Peer {
        with_condition(slot, position, turn, None)
    }

    fn with_condition(slot: &str, at: u64, turn: Option<i64>, condition: Option<&str>) -> Peer {
        let hash = Shard::of_slot(slot).map(|shard| {
            let (count, rest) = (shard.count(), shard.number() - 1);
            format!("int4eq(((hash_array(ARRAY[key]) & 2147483647) % {count}), {rest})")
        });
        let filter = match (hash, condition) {
            (Some(hash), Some(condition)) => Some(format!("({hash} AND {condition})")),
            (hash, condition) => hash.or(condition.map(Into::into)),
        };
        Peer {
            slot: slot.into(),
            filters: Some(shards::Filters::from([(1, filter.clone())]).into()),
            filter,
            begins: Some(Lsn::new(at)),
            position: Some(Lsn::new(at)),
            turn,
            ..Peer::default()
        }
    }

    const FIRST: &str = "w_shard_1_of_2";
    const SECOND: &str = "w_shard_2_of_2";

    /// Where `own` begins after the hand-over; `Ok(None)` if it has the turn.
    fn begins(own: &str, all: &[Peer]) -> Result<Option<Option<u64>>, String> {
        let peers = Peers::new(Shard::of_slot(own), all.to_vec());
        let planned = plan(&peers, false)?;
        Ok(planned.map(|hand_over| hand_over.begins.map(Lsn::bytes)))
    }

    #[test]
    fn a_layout_begins_where_its_predecessor_stopped_once_that_has_passed_it() {
        let (first, second) = (peer(FIRST, 20, None), peer(SECOND, 30, None));
        let with = |old: Peer| begins(FIRST, &[old, first.clone(), second.clone()]);
        let alone = begins(FIRST, &[peer("w", 40, Some(1)), first.clone()]);
        assert!(alone.unwrap_err().contains("init --shard 2/2"));
        assert!(with(peer("w", 25, Some(1))).unwrap_err().contains("0/1E"));
        // Its slot is the newest one, as after `recover`.
        let recovered = peer("w", 40, Some(1));
        assert_eq!(with(recovered.clone()), Ok(Some(Some(40))));
        let has_backfill = true;
        with(Peer {
            has_backfill,
            ..recovered
        })
        .unwrap_err();
        assert_eq!(begins(FIRST, &[first]), Ok(None));
        let twins = [peer("w", 10, Some(1)), peer("v", 20, None)];
        assert_eq!(begins("v", &twins), Ok(None));
    }

    #[test]
    fn the_way_back_waits_until_the_repeat_is_over() {
        let back = |at| {
            let old = [peer(FIRST, 40, Some(1)), peer(SECOND, 50, Some(1))];
            begins(FIRST, &[&old[..], &[peer("w", at, Some(2))]].concat())
        };
        assert!(back(45).unwrap_err().contains("drain --shard 1/1"));
        assert_eq!(back(60), Ok(Some(Some(60))));
    }

    #[test]
    fn nothing_is_passed_that_the_predecessor_did_not_have() {
        let new = |condition| with_condition("w", 10, None, condition);
        let old = |slot, at| with_condition(slot, at, Some(1), Some("(a = 1)"));
        let same = [old(FIRST, 40), old(SECOND, 50), new(Some("(a = 1)"))];
        assert_eq!(begins("w", &same), Ok(Some(Some(40))));
        assert_eq!(begins("w", &same[1..]), Ok(Some(None)), "one is gone");
        let wider = [old(FIRST, 40), old(SECOND, 50), new(None)];
        assert_eq!(begins("w", &wider), Ok(Some(None)));
        let peers = Peers::new(None, same.to_vec());
        assert_eq!(plan(&peers, true).unwrap().unwrap().begins, None);
    }
}
