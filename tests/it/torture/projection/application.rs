//! The application changes, deletes and creates the keys of `public.source`, and writes an event for each change.
//!
//! Only a few keys are active at a time, and then rest for good. Otherwise later events would repair most wrong rows before
//! the verdict.

use crate::{
    harness::{Dice, Scene, sql::Sql},
    torture::{history::History, world::WIDE},
};

/// A key with this prefix returns with version 1. Any other continues above its tombstone's version.
pub const RESTARTING: &str = "restarting-";

const ACTIVE_KEYS: u64 = 20;

/// After so many transactions, the oldest active key gives way to a new one.
const TRANSACTIONS_PER_KEY: u64 = 4;

/// A deleted key keeps its row in `source`. `highest_tombstone` is the highest version with which an earlier life ended.
/// The operator needs the two added columns of the outbox to find the published rows.
pub fn create(scene: &Scene) {
    scene.sql.run(&format!(
        "ALTER TABLE public.outbox ADD written_by xid8 DEFAULT pg_current_xact_id(), ADD written_at pg_lsn DEFAULT pg_current_wal_insert_lsn();
         CREATE INDEX ON public.outbox (aggregate_id, seq);
         CREATE TABLE public.source (key text PRIMARY KEY, version bigint DEFAULT 0, total numeric(12, 2), note text,
           is_deleted boolean DEFAULT true, is_bad boolean, was_bad boolean DEFAULT false, highest_tombstone bigint DEFAULT 0);
         CREATE FUNCTION public.change(changed text, cents bigint, deletes boolean, has_bug boolean) RETURNS void LANGUAGE plpgsql AS $$
         DECLARE s public.source; BEGIN
           INSERT INTO public.source (key) VALUES (changed) ON CONFLICT DO NOTHING;
           SELECT * INTO s FROM public.source WHERE key = changed FOR UPDATE;
           deletes := deletes AND NOT s.is_deleted;
           UPDATE public.source SET total = cents / 100.0, note = CASE WHEN cents % 4 > 0 THEN md5(cents::text) END,
             version = CASE WHEN is_deleted AND starts_with(key, '{RESTARTING}') THEN 1 ELSE version + 1 END,
             highest_tombstone = greatest(highest_tombstone, CASE WHEN is_deleted THEN version END),
             is_deleted = deletes, is_bad = has_bug AND NOT deletes, was_bad = was_bad OR has_bug AND NOT deletes
           WHERE key = changed RETURNING * INTO s;
           INSERT INTO public.outbox (aggregate_type, aggregate_id, aggregate_version, event_type, payload)
           VALUES ('{WIDE}', s.key, s.version, 'Changed', CASE WHEN NOT deletes THEN jsonb_strip_nulls(jsonb_build_object(
             'total', CASE WHEN s.is_bad THEN to_jsonb(s.total || ' EUR') ELSE to_jsonb(s.total) END, 'note', s.note)) END);
         END $$"
    ));
}

/// Alternates between a good and a bad release until the run is over.
pub fn write(sql: &Sql, history: &History, mut dice: Dice) {
    // The server may be away. A transaction that is committed twice only makes more changes.
    let commit = |statements: &str| {
        while history.pass(20) {
            if sql.try_rows(statements).is_ok() {
                return true;
            }
        }
        false
    };
    let mut transactions = 0;
    loop {
        for (has_bug, longest) in [(false, 160), (true, 60)] {
            history.note(
                "application",
                if has_bug {
                    "writes bad events"
                } else {
                    "writes good events"
                },
            );
            for _ in 0..dice.between(longest / 3, longest) {
                if !commit(&changes(
                    transactions / TRANSACTIONS_PER_KEY,
                    has_bug,
                    &mut dice,
                )) {
                    return;
                }
                transactions += 1;
            }
        }
        // A fifth of the keys stay bad, and must keep an open dead letter.
        let cents = dice.between(0, 1_000_000);
        commit(&format!(
            "SELECT public.change(key, {cents} + version, false, false) FROM public.source WHERE is_bad AND hashtext(key) % 5 <> 0"
        ));
    }
}

/// Returns one transaction. Now and then it deletes a key and creates it again at once.
fn changes(oldest_key: u64, has_bug: bool, dice: &mut Dice) -> String {
    let number = oldest_key + dice.between(0, ACTIVE_KEYS);
    let prefix = if number.is_multiple_of(3) {
        RESTARTING
    } else {
        "continuing-"
    };
    let count = dice.between(1, 4);
    let change = |_| {
        let cents = dice.between(0, 1_000_000);
        let deletes = cents.is_multiple_of(5);
        format!("SELECT public.change('{prefix}{number}', {cents}, {deletes}, {has_bug});")
    };
    (0..count).map(change).collect()
}
