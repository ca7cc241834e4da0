//! Outbox tables and delayed tables.

use super::publications::{halt_by, running};
use crate::slot::advice::{
    Site,
    troubles::{alter, backlog},
};

pub fn partition(site: &mut Site) {
    alter(
        site,
        "CREATE TABLE public.parted (LIKE outbox INCLUDING DEFAULTS INCLUDING IDENTITY) PARTITION \
         BY RANGE (seq); DROP TABLE outbox; alter table parted rename to outbox; CREATE TABLE \
         public.part PARTITION OF outbox FOR VALUES FROM (0) TO (1000000)",
    );
}

pub fn with_delayed_table(site: &mut Site) {
    site.walpost.set("outbox.delayed", "public.later");
    running(site);
}

pub fn no_table(site: &mut Site) {
    alter(site, "DROP TABLE outbox");
}

pub fn no_delayed_table(site: &mut Site) {
    running(site);
    site.walpost.set("outbox.delayed", "public.later");
}

pub fn no_schema(site: &mut Site) {
    site.walpost.tables(&["public.outbox", "shop.events"]);
}

pub fn own_table_after_a_trial(site: &mut Site) {
    site.walpost.set("outbox.table", "public.trial").init();
    site.start();
    alter(
        site,
        "CREATE TABLE public.events (id bigserial PRIMARY KEY, entity_id text, body jsonb)",
    );
    site.walpost.set("outbox.table", "public.events");
    let words = ["names other tables", r#"payload = "body""#];
    let said = site.walpost.command(&["check"]).expect(3, &words).out;
    assert!(!said.contains("it was altered"), "{said}");
    site.walpost.set("outbox.table", "public.outbox");
}

pub fn second_table(site: &mut Site) {
    running(site);
    alter(
        site,
        "CREATE TABLE public.second (LIKE outbox INCLUDING ALL)",
    );
    site.walpost.tables(&["public.outbox", "public.second"]);
}

pub fn replaced(site: &mut Site) {
    // The rows that the slot lacked follow those that it had.
    site.is_late = true;
    halt_by(
        site,
        "CREATE TABLE public.fresh (LIKE outbox INCLUDING ALL); DROP TABLE outbox; alter table \
         fresh rename to outbox",
    );
    alter(site, "ALTER PUBLICATION NAME ADD TABLE outbox");
}

pub fn unlogged(site: &mut Site) {
    partition(site);
    halt_by(site, "ALTER TABLE part SET UNLOGGED");
}

pub fn unlogged_before_init(site: &mut Site) {
    partition(site);
    alter(site, "ALTER TABLE part SET UNLOGGED");
}

pub fn foreign_partition(site: &mut Site) {
    partition(site);
    backlog(site);
    site.scene.sql.run(
        "CREATE FOREIGN DATA WRAPPER nothing; CREATE SERVER nowhere FOREIGN DATA WRAPPER \
             nothing; CREATE FOREIGN TABLE far PARTITION OF outbox FOR VALUES FROM (-9) TO (0) \
             SERVER nowhere",
    );
}

pub fn inherited(site: &mut Site) {
    halt_by(site, "CREATE TABLE public.child () INHERITS (outbox)");
    let fix = "ALTER TABLE public.child NO INHERIT public.outbox";
    site.walpost.command(&["init"]).expect(4, &[fix]);
}

pub fn vacuumed_late(site: &mut Site) {
    site.walpost.set("cleanup.mode", "delete");
    running(site);
    site.scene
        .sql
        .run("UPDATE pg_class SET reltuples = 1e7 WHERE relname = 'outbox'");
}

pub fn delayed_without_index(site: &mut Site) {
    with_delayed_table(site);
    let indexes = "SELECT indexname FROM pg_indexes WHERE tablename = 'later' AND indexdef ~ \
        'due_at'";
    alter(
        site,
        &format!("DROP INDEX {}", site.scene.sql.column(indexes).join(", ")),
    );
}

pub fn delayed_with_a_computed_column(site: &mut Site) {
    with_delayed_table(site);
    alter(site, "ALTER TABLE later ADD one int");
    alter(
        site,
        "ALTER TABLE outbox ADD one int GENERATED ALWAYS AS (1) STORED",
    );
}

pub fn only_a_time_to_order_by(site: &mut Site) {
    alter(site, "ALTER TABLE outbox DROP seq");
    site.walpost.set("outbox.order_by", "occurred_at");
    running(site);
}

pub fn unsent_without_index(site: &mut Site) {
    alter(site, "ALTER TABLE outbox ADD sent_at timestamptz");
    site.walpost
        .set("outbox.unsent", "sent_at IS NULL")
        .set("outbox.mark_sent", "sent_at = now()");
    running(site);
}

pub fn order_without_index(site: &mut Site) {
    site.walpost.set("cleanup.mode", "delete");
    alter(site, "ALTER TABLE outbox DROP CONSTRAINT outbox_pkey");
    running(site);
}
