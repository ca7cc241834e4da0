//! Marking in a mixed run. No row is marked as sent before the broker has its event, unless an operator has ignored it.
//! An operator also sets rows back, and none is marked again without another record.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use super::{keeper::Keeper, mix::Feature};
use crate::harness::{Scene, Walpost};

/// After a start, marking waits for the slot's first recorded position.
const MARKS_WITHIN: Duration = Duration::from_secs(90);

/// Adds the column and the two keys. Table `public.marked` notes when each row was marked, and outlasts clean-up.
pub fn configure(scene: &Scene, walposts: &mut [Walpost]) {
    scene.sql.run(
        "ALTER TABLE public.outbox ADD COLUMN IF NOT EXISTS sent_at timestamptz;
         CREATE INDEX ON public.outbox (seq) WHERE sent_at IS NULL;
         CREATE TABLE public.marked (event_id uuid, at timestamptz);
         CREATE FUNCTION public.note_mark() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN
           INSERT INTO marked VALUES (NEW.event_id, NEW.sent_at); RETURN NULL; END $$;
         CREATE TRIGGER note_mark AFTER UPDATE OF sent_at ON public.outbox FOR EACH ROW WHEN (NEW.sent_at IS NOT NULL)
           EXECUTE FUNCTION public.note_mark()",
    );
    for walpost in walposts {
        walpost
            .set("outbox.unsent", "sent_at IS NULL")
            .set("outbox.mark_sent", "sent_at = clock_timestamp()")
            .set("cleanup.where_is_constant", true);
    }
}

impl Keeper<'_> {
    /// Sets the newest row back whose entry is gone. With two groups it does not, because a repeat in one marks the row for both.
    pub(super) fn set_row_back(&self) {
        if !self.kinds.mix.has(Feature::Marking) || self.kinds.mix.has(Feature::Groups) {
            return;
        }
        let update = "UPDATE public.outbox SET sent_at = NULL WHERE seq = (
              SELECT max(seq) FROM public.outbox WHERE sent_at < now() - interval '2 s'
                AND event_id::text NOT IN (SELECT unnest(event_ids) FROM walpost.to_mark))
            RETURNING seq";
        // The server or the table may be away.
        if let Ok(rows) = self.sql.try_rows(update)
            && !rows.is_empty()
        {
            self.history.fault("table", "row set back", "");
        }
    }
}

/// Waits until some rows are marked, because the verdict would prove nothing otherwise. Faults can prevent all marks while they
/// last, so this sets a row back too. The later phases give a wrong mark its chance.
pub fn await_marks(keeper: &mut Keeper) {
    let count = "SELECT count(*) FROM public.marked HAVING min(at) < now() - interval '5 s'";
    let began = Instant::now();
    while began.elapsed() < MARKS_WITHIN {
        if let Some(rows) = keeper.ask(count) {
            keeper.set_row_back();
            return println!("  {rows} rows were marked as sent");
        }
        keeper.look();
        sleep(Duration::from_millis(200));
    }
    let text = format!("no row was marked as sent; {}", keeper.tell());
    keeper.history.found("not marked", None, text);
}
