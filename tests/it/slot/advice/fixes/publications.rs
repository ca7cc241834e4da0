//! Publications that do not fit, mostly under a running publisher.

use super::tables::partition;
use crate::{
    harness::until,
    slot::advice::{
        Site,
        troubles::{alter, backlog},
    },
};

pub fn running(site: &mut Site) {
    site.walpost.init();
    site.start();
    site.write();
}

pub fn halt_by(site: &mut Site, statements: &str) {
    running(site);
    site.scene.wait_confirmed(60);
    alter(site, statements);
    site.write();
    let behind = site.scene.current_lsn();
    // `/ready` fails as soon as the stream ends, which is before missed rows are recorded.
    let run = site.run.as_mut().expect("a publisher");
    run.wait_says("Publishing is paused", 60);
    until("the publisher halts", 60, || {
        (site.walpost.ready() == Some(503)).then_some(())
    });
    site.scene.wait_no_walsender();
    assert!(
        site.scene.confirmed() < behind,
        "the slot passed a row that was not streamed"
    );
}

pub fn altered(site: &mut Site) {
    halt_by(
        site,
        "ALTER PUBLICATION NAME SET (publish = 'insert, update')",
    );
}

pub fn missing_on_every_version(site: &mut Site) {
    halt_by(site, "DROP PUBLICATION NAME");
}

pub fn without_the_table(site: &mut Site) {
    halt_by(site, "ALTER PUBLICATION NAME DROP TABLE outbox");
}

pub fn without_inserts(site: &mut Site) {
    halt_by(site, "ALTER PUBLICATION NAME SET (publish = 'update')");
}

pub fn by_partition_on_every_version(site: &mut Site) {
    partition(site);
    let create = "CREATE PUBLICATION NAME FOR TABLE outbox WITH (publish = 'insert')";
    alter(site, create);
    let refusal = site.walpost.command(&["init"]).expect(4, &["partitioned"]);
    assert!(site.scene.slot().is_none(), "a slot was made");
    site.read(refusal);
    alter(site, site.printed("ALTER PUBLICATION"));
    halt_by(
        site,
        "ALTER PUBLICATION NAME SET (publish_via_partition_root = false); CREATE TABLE public.next \
         PARTITION OF outbox FOR VALUES FROM (1000000) TO (2000000); ALTER TABLE outbox ALTER seq \
         RESTART 999998",
    );
}

pub fn with_a_column_list(site: &mut Site) {
    halt_by(
        site,
        "ALTER PUBLICATION NAME SET TABLE outbox (seq, event_id)",
    );
}

pub fn with_a_row_filter(site: &mut Site) {
    halt_by(
        site,
        "ALTER PUBLICATION NAME SET TABLE outbox WHERE (aggregate_id = 'a')",
    );
}

pub fn without_the_row_filter(site: &mut Site) {
    backlog(site);
    site.walpost.set("outbox.where", "event_type = 'T'");
}

pub fn without_generated_columns_on_every_version(site: &mut Site) {
    alter(
        site,
        "ALTER TABLE outbox DROP schema_version, ADD schema_version int GENERATED ALWAYS AS (1) \
         STORED; CREATE PUBLICATION NAME FOR TABLE outbox",
    );
}

/// As Debezium creates it.
pub fn with_updates_of_a_keyless_table(site: &mut Site) {
    alter(
        site,
        "CREATE TABLE public.keyless (i int); CREATE PUBLICATION NAME FOR TABLE outbox, keyless",
    );
    let warnings = site.walpost.init().err;
    assert!(!warnings.contains("ALTER PUBLICATION"), "{warnings}");
    running(site);
}
