//! Missing privileges. Role `pg_monitor` plays the application, because it need not be dropped.

use walpost::postgres::slot::position;

use super::{
    brokers::add_consumer, publications::running, slots::set_database_aside,
    tables::with_delayed_table,
};
use crate::{
    harness::postgres::Cluster,
    slot::advice::{
        Site,
        troubles::{backlog, dropped},
    },
};

const GIVE_DATABASE: &str = "ALTER DATABASE NAME OWNER TO pg_monitor";
const GIVE_TABLE: &str = "ALTER SCHEMA public OWNER TO pg_monitor; ALTER TABLE outbox OWNER TO \
    pg_monitor";

/// Runs statements as the superuser.
fn run(site: &Site, statements: &[&str]) {
    let text = statements.join("; ").replace("NAME", &site.scene.tag);
    site.scene
        .sql
        .run(&text.replace("OURS", site.scene.server.publisher_name()));
}

pub fn no_connect(site: &mut Site) {
    backlog(site);
    run(
        site,
        &[GIVE_DATABASE, "REVOKE CONNECT ON DATABASE NAME FROM PUBLIC"],
    );
}

pub fn no_replication(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    backlog(site);
    run(site, &["ALTER ROLE OURS NOREPLICATION"]);
}

pub fn no_system_function(site: &mut Site) {
    backlog(site);
    run(
        site,
        &[
            "REVOKE EXECUTE ON FUNCTION pg_control_system FROM PUBLIC",
            "REVOKE SELECT ON pg_stat_replication FROM PUBLIC",
        ],
    );
}

pub fn row_security(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    running(site);
    run(
        site,
        &[
            GIVE_TABLE,
            "GRANT SELECT ON outbox TO OURS",
            "ALTER TABLE outbox ENABLE ROW LEVEL SECURITY",
        ],
    );
}

pub fn may_not_create_the_schema(site: &mut Site) {
    run(
        site,
        &[GIVE_DATABASE, "CREATE PUBLICATION NAME FOR TABLE outbox"],
    );
}

pub fn nobody_may_create(site: &mut Site) {
    run(
        site,
        &[GIVE_TABLE, "ALTER DATABASE NAME OWNER TO pg_signal_backend"],
    );
}

pub fn table_of_the_application(site: &mut Site) {
    run(
        site,
        &[GIVE_TABLE, "GRANT CREATE ON DATABASE NAME TO pg_monitor"],
    );
}

pub fn may_not_create_a_table(site: &mut Site) {
    running(site);
    run(
        site,
        &[
            GIVE_TABLE,
            "GRANT SELECT, INSERT ON outbox TO OURS",
            "CREATE SCHEMA shop AUTHORIZATION pg_monitor",
        ],
    );
    site.walpost.set("outbox.delayed", "shop.later");
}

pub fn restored_without_owners(site: &mut Site) {
    let dump = set_database_aside(site, &["--no-owner", "--no-acl"]);
    site.scene.server.admin().run("DROP DATABASE original");
    run(site, &[GIVE_DATABASE]);
    site.scene
        .server
        .load(&site.scene.tag, &format!("SET ROLE pg_monitor;\n{dump}"));
}

pub fn schema_of_another_role(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    run(site, &["CREATE PUBLICATION NAME FOR TABLE outbox"]);
    backlog(site);
    run(site, &["REASSIGN OWNED BY OURS TO pg_monitor"]);
}

pub fn may_not_write_dead_letters(site: &mut Site) {
    running(site);
    run(site, &["REVOKE INSERT ON walpost.dead_letter FROM OURS"]);
}

pub fn may_not_count_dead_letters(site: &mut Site) {
    backlog(site);
    // The other columns, which only a publisher needs.
    let others = site.scene.sql.column(
        "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = \
             'walpost.dead_letter'::regclass AND attnum > 0 AND NOT attisdropped AND attname <> \
             'status'",
    );
    let grant = format!(
        "GRANT SELECT ({}) ON walpost.dead_letter TO OURS",
        others.join(", ")
    );
    run(
        site,
        &["REVOKE SELECT ON walpost.dead_letter FROM OURS", &grant],
    );
}

pub fn may_not_note_the_position(site: &mut Site) {
    backlog(site);
    let sequence = position::sequence(&site.scene.tag);
    run(site, &[&format!("REVOKE ALL ON {sequence} FROM OURS")]);
    site.start();
}

pub fn may_not_read(site: &mut Site) {
    dropped(site);
    run(site, &[GIVE_TABLE]);
}

pub fn may_not_delete(site: &mut Site) {
    site.walpost.set("cleanup.mode", "delete");
    running(site);
    run(site, &[GIVE_TABLE]);
}

pub fn may_not_read_the_sequence(site: &mut Site) {
    may_not_delete(site);
    run(site, &["GRANT ALL ON outbox TO OURS"]);
}

pub fn may_not_mark(site: &mut Site) {
    super::tables::unsent_without_index(site);
    let grant = "GRANT USAGE ON SCHEMA public TO OURS; GRANT SELECT ON outbox TO OURS";
    run(site, &[GIVE_TABLE, grant]);
}

pub fn may_not_move(site: &mut Site) {
    with_delayed_table(site);
    run(site, &["ALTER TABLE later OWNER TO pg_monitor"]);
    run(site, &[GIVE_TABLE]);
}

pub fn may_not_number_moved_rows(site: &mut Site) {
    run(
        site,
        &["ALTER TABLE outbox DROP seq, ADD seq bigserial PRIMARY KEY"],
    );
    may_not_move(site);
}

pub fn owner_may_not_dump(site: &mut Site) {
    running(site);
    run(site, &[GIVE_DATABASE]);
}

pub fn consumer_may_not_release(site: &mut Site) {
    running(site);
    add_consumer(site);
    run(
        site,
        &["REVOKE ALL ON FUNCTION walpost.consumer_release FROM OURS"],
    );
}
