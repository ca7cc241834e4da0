//! What `pipeline/source/table.rs` and `core/session/table.rs` do: rows of the table instead of the stream.

use std::sync::{Arc, LazyLock};

use walpost::core::{
    record::{column_types::Types, mapping::Role, row::Reread, shape::Shape},
    session::table::{Reached, Requested, RowPlace, TableRow},
    wal::pgoutput::{Column, Relation},
};

use super::*;
use crate::postgres::{self, tuple};

/// Rows of a range.
const RANGE: usize = 3;

/// The session with the locks is used so often.
const USED_EVERY: Duration = SECOND;

static SHAPES: LazyLock<[Arc<Shape>; 2]> = LazyLock::new(|| {
    let column = |role: Role| Column {
        name: role.name().into(),
        type_oid: 25,
    };
    let relation = Relation {
        id: TABLE,
        namespace: "s".into(),
        name: "t".into(),
        columns: Role::ALL.into_iter().map(column).collect(),
    };
    [0, 1].map(|n| Arc::new(Shape::new(&relation, &MAPPINGS[n], &Types::default())))
});

/// A table that is being read.
pub struct Table {
    /// Of the request.
    number: u32,
    without_row: Option<usize>,
    next: usize,
    /// Where the range ends that was read.
    read: usize,
    is_last: bool,
    noting: Option<Reached>,
    /// When the session with the locks was last used.
    used: Duration,
}

/// A request that a publisher has begun, before its first row.
pub struct Opened {
    request: postgres::Request,
    generation: i32,
    letters: Vec<(i64, Box<str>)>,
}

impl Opened {
    /// The table comes before the stream.
    pub fn next(postgres: &mut Postgres) -> Option<Self> {
        postgres.read_again();
        let request = postgres.disk.request?;
        let (generation, letters) = postgres.begin_table();
        Some(Opened {
            request,
            generation,
            letters,
        })
    }

    pub fn first_row(&self) -> usize {
        self.request.next
    }
}

impl Process {
    pub(super) fn begin_table(&mut self, outside: &mut Outside, opened: Opened) {
        let Opened {
            request,
            generation,
            letters,
        } = opened;
        self.table = Some(Table {
            number: request.number,
            without_row: request.without_row,
            next: request.next,
            read: request.next,
            is_last: false,
            noting: None,
            used: outside.clock,
        });
        self.load(outside, generation, Lsn::ZERO, Some(Lsn::ZERO));
        let mut slot = self.begins(outside);
        slot.wal_sender_timeout = Some(HOLDS_LOCKS);
        let table = Requested {
            shape: SHAPES[usize::from(outside.setup.stops_at_poison)].clone(),
            reason: Reread::Recover,
            letters,
        };
        outside.say(self.number, || {
            format!("reads the table from event {} on", request.next)
        });
        self.stream(outside, Start::Backfill { slot, table });
    }

    pub(super) fn read_table(&mut self, outside: &mut Outside, most: usize) -> bool {
        if !self.is_awake() || !self.can_reach(outside) {
            return false;
        }
        let now = self.now(outside.clock);
        let mut moved = false;
        for _ in 0..most {
            if !self.engine().is_reading(now) {
                break;
            }
            let Some(table) = &mut self.table else { break };
            if table.next == table.read && !table.is_last {
                let end = outside.postgres.disk.events;
                table.read = end.min(table.next + RANGE);
                table.is_last = table.read < table.next + RANGE;
            }
            // Rows that were removed are none of the range.
            let removed = &outside.postgres.disk.removed;
            let rows = (table.next..table.read).filter(|row| !removed.contains(row));
            let without_row = table.without_row;
            let mut rows = rows.filter(|row| Some(*row) != without_row).take(2);
            let (row, has_more) = (rows.next(), rows.next().is_some());
            table.next = row.map_or(table.read, |row| row + 1);
            if row.is_none() && !table.is_last {
                continue;
            }
            let event = if let Some(row) = row {
                let place = || RowPlace(vec![Some(row.to_string())]);
                Event::Row(TableRow {
                    tuple: tuple(row, &outside.kafka.borrow().events[row]).into(),
                    ends: (!has_more).then(place),
                })
            } else {
                Event::TableEnd
            };
            moved = true;
            self.handle(outside, event);
            if !self.streams() {
                return true;
            }
        }
        if moved {
            self.turn(outside);
        }
        moved
    }

    pub(super) fn note_rows(&mut self, reached: Reached) {
        if let Some(table) = &mut self.table {
            table.noting = Some(reached);
        }
    }

    /// How far the table is done is written down.
    pub(super) fn note(&mut self, outside: &mut Outside) -> bool {
        if !self.streams() || !self.is_awake() || !self.can_reach(outside) {
            return false;
        }
        let term = self.taken;
        let Some(table) = &mut self.table else {
            return false;
        };
        let Some(reached) = table.noting.take() else {
            return false;
        };
        if outside.postgres.note(term, table.number, &reached) {
            outside.say(self.number, || format!("notes {reached:?}"));
            self.handle(outside, Event::ProgressSaved);
            self.turn(outside);
        } else {
            self.ends(
                outside,
                Failure::Transient(anyhow!("taken over, or asked again")),
            );
        }
        true
    }

    /// The session with the locks is used from time to time.
    pub(super) fn use_locks(&mut self, outside: &mut Outside) {
        let clock = outside.clock;
        let Some(table) = &mut self.table else { return };
        if clock - table.used < USED_EVERY {
            return;
        }
        if self.cut_off.is_some() {
            if clock - table.used >= HOLDS_LOCKS {
                self.ends(outside, Failure::Transient(anyhow!("no answer")));
            }
            return;
        }
        table.used = clock;
        if outside.postgres.ping(self.link.pid, clock) {
            let began = self.now(clock).instant;
            self.handle(outside, Event::LocksVerified(began));
        } else {
            self.ends(
                outside,
                Failure::Transient(anyhow!("the session with the locks ended")),
            );
        }
    }
}
