//! Changes of publications and tables while events wait whose rows the application has deleted.

use super::{
    Site,
    fixes::tables::partition,
    troubles::{alter, backlog},
};
use crate::harness::sql::Sql;

const ACCEPT: &str = "init --accept-publication";

fn major(site: &Site) -> i64 {
    site.scene.sql.number("SHOW server_version_num") / 10_000
}

/// The slot has the only copy of the waiting events.
fn deleted_backlog(site: &mut Site) {
    site.deletes_rows = true;
    backlog(site);
}

/// PostgreSQL 14 cannot publish a schema, and on 19 walpost refuses a publication of all tables.
fn publish_widely(site: &Site, prefers_schema: bool) {
    let tables = if major(site) >= 19 || (prefers_schema && major(site) >= 15) {
        "TABLES IN SCHEMA public"
    } else {
        "ALL TABLES"
    };
    let name = &site.scene.tag;
    site.scene.sql.run(&format!(
        "CREATE PUBLICATION {name} FOR {tables} WITH (publish = 'insert')"
    ));
}

const NARROW: &str = "CREATE PUBLICATION narrow FOR TABLE outbox WITH (publish = 'insert')";

pub fn publication_narrowed_on_every_version(site: &mut Site) {
    publish_widely(site, false);
    deleted_backlog(site);
    alter(site, NARROW);
    site.write();
    site.walpost.set("postgres.publication", "narrow");
}

pub fn drain_the_former_publication(site: &mut Site) {
    let former = site.scene.tag.clone();
    site.expect(
        ACCEPT,
        4,
        &[&format!("back to {former}"), "Nothing was changed"],
    );
    site.walpost.set("postgres.publication", former);
    site.drain();
    site.write();
    site.walpost.set("postgres.publication", "narrow");
    site.run_printed("walpost init", 0);
}

#[test]
fn the_steps_against_a_publication_of_all_tables_lose_nothing() {
    let mut site = Site::on(None);
    if major(&site) >= 19 {
        return;
    }
    publish_widely(&site, false);
    deleted_backlog(&mut site);
    site.start();
    let steps = "while the publisher runs, run `walpost drain";
    site.expect(
        "status",
        0,
        &[
            steps,
            "stop the publisher, set `postgres.publication`, and run",
        ],
    );
    alter(&site, NARROW);
    site.write();
    site.run_printed("walpost drain", 0);
    site.write();
    site.stop();
    site.write();
    site.walpost.set("postgres.publication", "narrow");
    let accepted = site
        .walpost
        .command(&["init", "--accept-publication", "--json"]);
    assert_eq!(accepted.expect(0, &[]).json()["gives_up"].to_string(), "[]");
    site.judge();
}

/// The changelog has these steps for those who have accepted with a release that did not refuse.
#[test]
fn the_former_publication_saves_the_events_after_a_forced_acceptance() {
    for (has_run, order_by, recover) in [
        (false, "seq", "recover"),
        (true, "seq", "recover"),
        (true, "", "recover --accept-gap"),
    ] {
        let mut site = Site::on(None);
        site.walpost.set("outbox.order_by", order_by);
        publication_narrowed_on_every_version(&mut site);
        site.expect(&format!("{ACCEPT} --force"), 0, &["would be lost"]);
        if has_run {
            site.walpost
                .run_to_end()
                .expect(4, &["did not exist at this position"]);
            site.scene.wait_no_walsender();
        }
        site.walpost.set("postgres.publication", &*site.scene.tag);
        site.expect(recover, 0, &["kept slot"]);
        site.drain();
        site.walpost.set("postgres.publication", "narrow");
        site.expect(ACCEPT, 0, &[]);
        site.judge();
    }
}

#[test]
fn a_publication_that_cannot_be_tried_is_not_accepted() {
    let mut site = Site::on(None);
    site.walpost.init();
    let older = Sql::new(site.scene.server.superuser(&site.scene.tag));
    older.run("SET application_name = nightly; BEGIN; SELECT pg_current_xact_id()");
    alter(&site, NARROW);
    site.drain();
    site.walpost.set("postgres.publication", "narrow");
    site.expect(
        ACCEPT,
        4,
        &["application nightly", "cannot check", "--force"],
    );
    older.run("COMMIT");
    site.expect(ACCEPT, 0, &["accepted"]);
}

/// Writes events that the stream lacks, so their rows have to stay.
fn write_into_gap(site: &mut Site) {
    site.is_late = true;
    site.deletes_rows = false;
    site.write();
}

pub fn rewritten_beside_a_gap(site: &mut Site) {
    partition(site);
    deleted_backlog(site);
    alter(site, "ALTER PUBLICATION NAME DROP TABLE outbox");
    write_into_gap(site);
    alter(
        site,
        "ALTER TABLE outbox ALTER event_type TYPE varchar(100); ALTER PUBLICATION NAME ADD TABLE outbox",
    );
}

fn unlogged_for_a_while(site: &mut Site) {
    partition(site);
    deleted_backlog(site);
    alter(site, "ALTER TABLE part SET UNLOGGED");
    write_into_gap(site);
    alter(site, "ALTER TABLE part SET LOGGED");
}

pub fn table_added_beside_a_rewrite(site: &mut Site) {
    alter(
        site,
        "CREATE TABLE public.second (LIKE outbox INCLUDING ALL)",
    );
    unlogged_for_a_while(site);
    site.walpost.tables(&["public.outbox", "public.second"]);
}

pub fn filter_added_beside_a_rewrite(site: &mut Site) {
    unlogged_for_a_while(site);
    site.walpost.set("outbox.where", "event_type = 'T'");
}

const ROTATE: &str = "ALTER TABLE outbox rename to outbox_old; CREATE TABLE public.outbox (LIKE outbox_old INCLUDING ALL);
    SELECT setval(pg_get_serial_sequence('outbox', 'seq'), last_value) FROM outbox_seq_seq; ALTER PUBLICATION NAME ADD TABLE outbox";

/// The application has deleted the published rows, and not yet those of the gap.
pub fn replaced_after_a_lost_slot(site: &mut Site) {
    deleted_backlog(site);
    site.drain();
    site.scene.drop_slot();
    site.deletes_rows = false;
    site.write();
    alter(site, ROTATE);
    site.write();
}

pub fn replaced_during_a_backfill(site: &mut Site) {
    site.write();
    site.expect("init --include-existing", 0, &[]);
    site.deletes_rows = true;
    site.write();
    alter(site, ROTATE);
    site.write();
}

const STRANDED: [&str; 2] = [
    "public.outbox_old, the former public.outbox, has at least 6 rows",
    "Nothing was changed",
];

pub fn copy_and_recover(site: &mut Site) {
    site.expect("recover", 4, &STRANDED);
    alter(site, site.printed("BEGIN"));
    site.expect("recover", 0, &[]);
}

pub fn copy_and_accept(site: &mut Site) {
    site.expect("recover", 4, &STRANDED);
    site.expect(ACCEPT, 4, &STRANDED);
    alter(site, site.printed("BEGIN"));
    site.expect(ACCEPT, 0, &[]);
}

fn renamed(site: &mut Site) {
    deleted_backlog(site);
    alter(site, "ALTER TABLE outbox rename to other");
    site.table = "public.other";
    site.write();
    let words = [
        "renamed to public.other",
        "lose 6 waiting events",
        "Set `outbox.table`",
        "of its own",
    ];
    site.expect("init --create-table", 4, &words);
    assert_eq!(site.scene.sql.value("SELECT to_regclass('outbox')"), None);
}

pub fn renamed_among_all_tables(site: &mut Site) {
    publish_widely(site, false);
    renamed(site);
}

pub fn renamed_in_a_published_schema(site: &mut Site) {
    publish_widely(site, true);
    renamed(site);
}

pub fn take_the_new_name(site: &mut Site) {
    site.walpost.set("outbox.table", "public.other");
}

pub fn configure_both_tables(site: &mut Site) {
    site.walpost.tables(&["public.outbox", "public.other"]);
    site.expect(
        "init --create-table",
        4,
        &["created table public.outbox", "it adds public.outbox"],
    );
}

const LEGACY: &str = "CREATE TABLE public.legacy (LIKE outbox INCLUDING ALL)";

fn dropped(site: &mut Site, last_written: &'static str) {
    alter(site, LEGACY);
    site.walpost.tables(&["public.outbox", "public.legacy"]);
    deleted_backlog(site);
    site.table = last_written;
    site.write();
    alter(site, "DROP TABLE legacy");
    site.table = "public.outbox";
    site.walpost.tables(&["public.outbox"]);
    site.write();
}

pub fn dropped_with_waiting_events(site: &mut Site) {
    dropped(site, "public.legacy");
}

pub fn dropped_without_waiting_events(site: &mut Site) {
    dropped(site, "public.outbox");
}

/// Removing the table again is the fix that `status` prints next.
pub fn create_the_table_again(site: &mut Site) {
    for line in [ACCEPT, "recover"] {
        site.expect(
            line,
            4,
            &[
                "no longer exists",
                "6 unpublished events",
                "create the table again",
            ],
        );
    }
    alter(
        site,
        &format!("{LEGACY}; ALTER PUBLICATION NAME ADD TABLE legacy"),
    );
    site.walpost.tables(&["public.outbox", "public.legacy"]);
    site.run_printed("walpost recover", 0);
    site.start();
    site.run_printed("walpost drain", 0);
    site.walpost.tables(&["public.outbox"]);
}

pub fn generated_key_on_every_version(site: &mut Site) {
    deleted_backlog(site);
    alter(
        site,
        "ALTER TABLE outbox ADD number text GENERATED ALWAYS AS (payload ->> 'seq') STORED",
    );
    site.walpost.set("outbox.key", "number");
    site.write();
}

pub fn map_a_path(site: &mut Site) {
    site.walpost.set("outbox.key", "payload->seq");
}
