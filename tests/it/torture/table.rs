//! Changes of the outbox table that take a while: another name, another type of a column, a new partition. Those
//! that one transaction makes and undoes are the writers' (`Kind::Alter`).

use std::time::{Duration, Instant};

use super::{
    history::now,
    keeper::{Keeper, SEES_WITHIN},
    layout::Layout,
    unattended::AllowedPause,
    world,
};
use crate::harness::{Dice, load::rows};

const AWAY: &str = "public.outbox_away";

impl Keeper<'_> {
    pub(super) fn change_table(&mut self, dice: &mut Dice) {
        if *dice.pick(&[true, false]) {
            self.rename_table(dice);
        } else if self.kinds.layout == Layout::Partitioned {
            self.add_partition();
        } else if !self.kinds.all_tables {
            // In a publication of all tables a rewrite stops the publishers: the table may have been UNLOGGED.
            self.change_type(dice);
        }
    }

    /// Under its other name the table is written to all the same.
    fn rename_table(&mut self, dice: &mut Dice) {
        let began = now();
        let time = dice.between(100, 6_000);
        self.history
            .fault("table", "renamed", &format!(" for {time} ms"));
        self.table_was_missing = Some(Instant::now() + Duration::from_secs(24 * 3600));
        let rename = |from: &str, to: &str| {
            self.surely(
                &format!("SET LOCAL lock_timeout = '500ms'; ALTER TABLE {from} RENAME TO {to}"),
                &format!("SELECT 1 WHERE to_regclass('public.{to}') IS NOT NULL"),
            );
        };
        rename("public.outbox", "outbox_away");
        let until = Instant::now() + Duration::from_millis(time);
        while Instant::now() < until {
            let key = dice.between(0, world::KEYS);
            let one = rows(key, self.brokers.sizes().kind_of(key), 2, "away");
            // The server may be away too.
            let _ = self.sql.try_rows(&one.replace("public.outbox", AWAY));
            self.history.pass(100);
        }
        rename(AWAY, "outbox");
        self.history.note("table", "has its name again");
        self.table_was_missing = Some(Instant::now() + SEES_WITHIN);
        self.allowed_pauses.push(AllowedPause {
            during: began..now() + SEES_WITHIN.as_secs().cast_signed() * 1_000,
            words: "does not exist",
        });
    }

    /// For the next thousand numbers that have none.
    fn add_partition(&self) {
        self.history.fault("table", "new partition", "");
        let name = format!("public.outbox_{}", now());
        let add = format!(
            "SET LOCAL lock_timeout = '500ms'; DO $$ DECLARE numbers text := pg_get_serial_sequence('public.outbox', 'seq'); first bigint; BEGIN
               LOCK TABLE public.outbox; first := setval(numbers, nextval(numbers) + 1000);
               EXECUTE format('CREATE TABLE {name} PARTITION OF public.outbox FOR VALUES FROM (%s) TO (%s)', first, first + 1000);
               ALTER TABLE {name} OWNER TO walpost; END $$"
        );
        self.surely(
            &add,
            &format!("SELECT 1 WHERE to_regclass('{name}') IS NOT NULL"),
        );
    }

    /// The server writes every row anew.
    fn change_type(&mut self, dice: &mut Dice) {
        let kind = *dice.pick(&["integer", "bigint", "text"]);
        self.history
            .fault("table", "column of another type", &format!(": {kind}"));
        let alter = format!(
            "BEGIN; SET LOCAL lock_timeout = '500ms'; ALTER TABLE public.outbox ADD COLUMN IF NOT EXISTS size integer DEFAULT 7;
             ALTER TABLE public.outbox ALTER COLUMN size TYPE {kind} USING size::{kind}; COMMIT"
        );
        let is_done = format!(
            "SELECT 1 FROM pg_attribute WHERE attrelid = 'public.outbox'::regclass AND attname = 'size'
             AND atttypid = '{kind}'::regtype"
        );
        self.surely(&alter, &is_done);
    }
}
