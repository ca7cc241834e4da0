//! The table is taken out of the publication and put back: rows written meanwhile are not in the
//! stream. Both publishers say so and stop; the operator has the rows published, or accepts.

use walpost::core::wal::position::{Lsn, Position};

use super::{history::now, keeper::Keeper, mix::Feature, world::CONDITION};
use crate::harness::Dice;

/// The table left the publication, or came back. Of a transaction that was open then, the server may
/// give one slot rows that it does not give another.
#[derive(Clone, Copy, Debug)]
struct Edge {
    /// The end of the log before it.
    lsn: Lsn,
    /// The number of the next transaction behind it.
    next: u64,
}

/// Rows that the stream may lack, by the transactions that wrote them.
#[derive(Clone, Copy, Debug)]
pub struct Gap {
    /// The oldest transaction that was open when it began.
    oldest: u64,
    edges: [Edge; 2],
    /// The operator gave them up.
    pub is_accepted: bool,
}

impl Gap {
    /// The stream may lack a row of this transaction. `position`: where the observer's slot has it.
    pub fn has(&self, transaction: u64, position: Option<&Position>) -> bool {
        match position {
            None => self.oldest <= transaction && transaction < self.edges[1].next,
            Some(position) => {
                let is_torn = |edge: &Edge| transaction < edge.next && edge.lsn <= position.commit;
                self.edges.iter().any(is_torn)
            }
        }
    }
}

impl Keeper<'_> {
    pub(super) fn change_publication(&mut self, dice: &mut Dice) {
        let began = now();
        let is_gap = *dice.pick(&[true, true, false]) || self.kinds.only_gaps();
        let table = *dice.pick(self.kinds.layout.tables());
        if *dice.pick(&[true, false]) {
            for n in 0..self.publishers.len() {
                self.kill(n);
            }
            self.history.pass(dice.between(0, 3_000));
        }
        let oldest = self.number("pg_snapshot_xmin(pg_current_snapshot())");
        let mut edges = Vec::new();
        if is_gap {
            let time = dice.between(0, 5_000);
            self.history
                .fault("publication", "lacks the table", &format!(" for {time} ms"));
            edges.push(self.alter(table, &["DROP"]));
            self.history.pass(time);
            edges.push(self.alter(table, &["ADD"]));
        } else {
            self.history.fault("publication", "touched", "");
            self.alter(table, &["DROP", "ADD"]);
        }
        self.history.note("publication", "has the table");
        self.history.pass(dice.between(0, 3_000));
        let words = [
            "publication",
            "walpost recover",
            "walpost init --accept-publication",
        ];
        // Where nothing is missing, `recover` should need no backfill.
        let may_recover = is_gap || self.kinds.commands;
        let is_accepted =
            *dice.pick(&[true, false, false]) || !may_recover || self.kinds.only_gaps();
        if self.all_refuse(&words) {
            if is_accepted {
                self.command(&["init", "--accept-publication"], 0, dice);
            } else {
                self.recover(dice);
            }
        }
        if let Ok(edges) = edges.try_into() {
            self.gaps.push(Gap {
                oldest,
                edges,
                is_accepted,
            });
        }
        self.resume_all(began);
    }

    /// The number of a transaction.
    fn number(&self, expression: &str) -> u64 {
        let number = self.ask(&format!("SELECT {expression}"));
        number
            .and_then(|text| text.parse().ok())
            .unwrap_or_default()
    }

    /// In one transaction.
    fn alter(&self, table: &str, verbs: &[&str]) -> Edge {
        let lsn = self.ask("SELECT pg_current_wal_insert_lsn()");
        let publication = &self.scene.tag;
        let entry = format!(
            "SELECT r.oid FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid WHERE p.pubname = '{publication}'
             AND r.prrelid = '{table}'::regclass"
        );
        let before = self.ask(&entry);
        let alter = |verb: &&str| match *verb {
            "ADD" if self.kinds.mix.has(Feature::Where) => {
                format!("ALTER PUBLICATION {publication} ADD TABLE {table} WHERE ({CONDITION});")
            }
            _ => format!("ALTER PUBLICATION {publication} {verb} TABLE {table};"),
        };
        let alters: String = verbs.iter().map(alter).collect();
        let is_done = match (before, verbs) {
            (_, ["DROP"]) => format!("SELECT 1 WHERE NOT EXISTS ({entry})"),
            (Some(oid), _) => format!("{entry} AND r.oid <> {oid}"),
            (None, _) => entry,
        };
        self.surely(&format!("BEGIN; {alters} COMMIT"), &is_done);
        Edge {
            lsn: lsn.and_then(|text| text.parse().ok()).unwrap_or(Lsn::ZERO),
            // Open transactions may have numbers above a snapshot's xmax.
            next: self.number("pg_current_xact_id()"),
        }
    }
}

#[test]
fn a_gap_excuses_transactions_that_were_open_at_an_edge_and_none_beside_them() {
    let edge = |lsn, next| Edge {
        lsn: Lsn::new(lsn),
        next,
    };
    let gap = Gap {
        oldest: 8,
        edges: [edge(100, 10), edge(200, 20)],
        is_accepted: true,
    };
    // Transaction, where the observer saw its commit, and whether the stream may lack its rows.
    for (transaction, commit, is_excused) in [
        (9, Some(99), false),
        (9, Some(101), true),
        (19, Some(201), true),
        (20, Some(201), false),
        (7, None, false),
        (8, None, true),
        (19, None, true),
        (20, None, false),
    ] {
        let position = commit.map(|commit| Position {
            commit: Lsn::new(commit),
            ordinal: 1,
        });
        assert_eq!(
            gap.has(transaction, position.as_ref()),
            is_excused,
            "{transaction} at {commit:?}"
        );
    }
}
