//! Looks from outside, all along: where the slot stands and when, and the positions that the server
//! itself gives the committed rows.

use std::{
    collections::HashMap,
    thread,
    time::{Duration, Instant},
};

use walpost::core::wal::position::{Lsn, Position};

use super::{
    history::{History, Moment},
    keeper::Keeper,
    patience::Patience,
};
use crate::harness::{Scene, scene::learn_positions, sql::Sql};

/// The slot stood there at this moment, or a little before it.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    pub at: Moment,
    pub confirmed: Lsn,
}

/// What is known from outside.
pub struct Observed {
    pub samples: Vec<Sample>,
    pub decoder: Decoder,
}

impl Observed {
    pub fn of(scene: &Scene, slot: &str, publication: String) -> Observed {
        Observed {
            samples: Vec::new(),
            decoder: Decoder::new(scene, slot, publication),
        }
    }

    /// Waits until the slot has passed all that is committed now; how many seconds that took.
    pub fn drain(&mut self, scene: &Scene, keeper: &mut Keeper, history: &History) -> f64 {
        let sql = Sql::new(scene.server.superuser(&scene.tag));
        let (target, began) = (scene.current_lsn(), Instant::now());
        let mut patience = Patience::new(keeper);
        let why = loop {
            keeper.look();
            thread::sleep(Duration::from_millis(50));
            if let Some(sample) = sample_once(&keeper.slot, &sql) {
                self.samples.push(sample);
                if sample.confirmed >= target {
                    history.note("publisher", "drained");
                    return began.elapsed().as_secs_f64();
                }
            }
            if let Some(why) = patience.ends(keeper) {
                break why;
            }
        };
        let stands = self.samples.last().map(|sample| sample.confirmed);
        let text = format!(
            "the slot stands at {stands:?}, not at {target}: {why}; {}",
            keeper.tell()
        );
        history.found("not drained", None, text);
        began.elapsed().as_secs_f64()
    }
}

/// Samples the slot until the run is over, while its place means something. The clock is read by the same statement, after the slot.
pub fn sample(scene: &Scene, slot: &str, history: &History, samples: &mut Vec<Sample>) {
    let sql = Sql::new(scene.server.superuser(&scene.tag));
    while history.pass(50) {
        let is_trusted = !history.is_slot_distrusted();
        let sample = sample_once(slot, &sql);
        samples.extend(sample.filter(|_| is_trusted && !history.is_slot_distrusted()));
    }
}

/// `None` while rows before the slot are still published from the table. A server that replays its log has the slot before
/// it has that request.
pub fn sample_once(slot: &str, sql: &Sql) -> Option<Sample> {
    let query = format!(
        "SELECT confirmed_flush_lsn, floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint
         FROM pg_replication_slots WHERE slot_name = '{slot}' AND NOT pg_is_in_recovery()
           AND NOT EXISTS (SELECT FROM walpost.backfill WHERE slot = '{slot}' AND read_to IS NULL)"
    );
    let row = sql.try_rows(&query).ok()?.into_iter().next()?;
    Some(Sample {
        confirmed: row[0].as_deref()?.parse().ok()?,
        at: row[1].as_deref()?.parse().ok()?,
    })
}

/// Messages of one look; more stay for the next.
const LOOK: usize = 20_000;

/// Learns positions by a second slot beside the publishers'.
pub struct Decoder {
    slot: String,
    sql: Sql,
    publication: String,
    /// Event id → position.
    pub positions: HashMap<String, Position>,
}

impl Decoder {
    pub fn new(scene: &Scene, slot: &str, publication: String) -> Decoder {
        Decoder {
            sql: Sql::new(scene.server.superuser(&scene.tag)),
            slot: format!("{slot}_seen"),
            publication,
            positions: HashMap::new(),
        }
    }

    pub fn follow(&mut self, history: &History) {
        // Under load no look is empty, and each decodes from the slot's restart LSN. A change of shards needs that CPU to
        // catch up, and has no fault that could take this slot.
        while history.pass(if history.is_renumbering() {
            20_000
        } else {
            1_000
        }) {
            while !history.is_over() && self.look().unwrap_or(0) >= LOOK {}
        }
    }

    /// The rest, to the end of what is committed now.
    pub fn finish(&mut self) {
        while self.look().expect("the server decodes") > 0 {}
    }

    /// Takes in the next transactions, and counts their messages. The slot moves only when they
    /// have arrived here, so a crash loses nothing.
    fn look(&mut self) -> Result<usize, tokio_postgres::Error> {
        let slot = &self.slot;
        let rows = self.sql.try_typed(&format!(
            "SELECT substr(data, 1, 120) FROM pg_logical_slot_peek_binary_changes('{slot}', NULL, {LOOK},
             'proto_version', '1', 'publication_names', '{}', 'messages', 'true')",
            self.publication
        ))?;
        learn_positions(rows.iter().map(|row| row.get(0)), &mut self.positions);
        let Some(end) = rows.iter().rev().find_map(|row| commit_end(row.get(0))) else {
            return Ok(0);
        };
        self.sql.try_rows(&format!(
            "SELECT pg_replication_slot_advance('{slot}', '{end}')"
        ))?;
        Ok(rows.len())
    }
}

/// `C`, flags, the commit's position, its end.
fn commit_end(message: &[u8]) -> Option<Lsn> {
    let end = message.strip_prefix(b"C")?.get(9..17)?;
    Some(Lsn::new(u64::from_be_bytes(end.try_into().ok()?)))
}
