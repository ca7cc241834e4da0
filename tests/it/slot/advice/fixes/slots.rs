//! Slots, and their records in schema `walpost`.

use walpost::postgres::{
    schema_version::{MIGRATIONS, migration},
    slot::position,
};

use super::publications::running;
use crate::{
    harness::postgres::Cluster,
    slot::advice::{
        Site,
        troubles::{alter, backlog, create_slot},
    },
};

const PUBLICATION: &str = "CREATE PUBLICATION NAME FOR TABLE outbox";

pub fn never_initialised(site: &mut Site) {
    alter(site, PUBLICATION);
    create_slot(site, "");
    site.write();
}

pub fn older_schema(site: &mut Site) {
    alter(site, &migration(&MIGRATIONS[..1], 0, false));
    never_initialised(site);
}

pub fn with_a_connectors_plugin(site: &mut Site) {
    alter(site, PUBLICATION);
    alter(
        site,
        "SELECT pg_create_logical_replication_slot('NAME', 'test_decoding')",
    );
    site.write();
}

pub fn name_of_the_copy_taken(site: &mut Site) {
    alter(site, PUBLICATION);
    alter(
        site,
        "SELECT pg_create_logical_replication_slot('NAME_old', 'pgoutput')",
    );
    site.write();
    create_slot(site, "");
}

pub fn older_than_the_publication(site: &mut Site) {
    create_slot(site, "");
}

pub fn two_phase(site: &mut Site) {
    create_slot(site, ", false, true");
}

pub fn rows_before_init(site: &mut Site) {
    site.write();
}

pub fn sequence_dropped(site: &mut Site) {
    backlog(site);
    alter(
        site,
        &format!("DROP SEQUENCE {}", position::sequence(&site.scene.tag)),
    );
    site.start();
}

pub fn dead_letter_of_a_former_slot(site: &mut Site) {
    let slot = site.scene.tag.clone();
    site.walpost.set("postgres.slot", format!("{slot}_old"));
    running(site);
    site.scene.insert_row(&[("aggregate_type", "'no topic'")]);
    site.walpost.command(&["drain"]).expect(0, &[]);
    site.stop();
    site.walpost.command(&["uninstall", "--yes"]).expect(0, &[]);
    site.walpost.set("postgres.slot", slot);
}

/// Renames the database while events wait, and gives its name to an empty one. Returns the dump.
pub fn set_database_aside(site: &mut Site, dump_options: &[&str]) -> String {
    *site = Site::on(Some(Cluster::start("")));
    backlog(site);
    let tag = &site.scene.tag;
    let dump = site.scene.server.dump(tag, dump_options).expect("a dump");
    let admin = site.scene.server.admin();
    admin.run(&format!(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{tag}'"
    ));
    admin.run(&format!("ALTER DATABASE {tag} RENAME TO original"));
    admin.run(&format!("CREATE DATABASE {tag} OWNER walpost"));
    dump
}

pub fn restored_beside_the_original(site: &mut Site) {
    let dump = set_database_aside(site, &[]);
    let server = &site.scene.server;
    server.load(&site.scene.tag, &dump);
    // The other way, for a copy, leaves the original's slot alone.
    server.admin().run("CREATE DATABASE copy OWNER walpost");
    server.load("copy", &dump);
    let mut copy = site.walpost.twin();
    copy.set("postgres.url", server.url("copy"));
    let said = copy.command(&["recover", "--json"]);
    for part in [
        r#""steps":[{"action":"confirm_old_database_retired"}"#,
        "`walpost uninstall --config ",
    ] {
        assert!(said.out.contains(part), "{}", said.out);
    }
    copy.command(&["uninstall", "--yes"])
        .expect(0, &["belongs to database original, and stays"]);
    copy.command(&["status", "--verbose"])
        .expect(4, &["belongs to database original", "initialised   no"]);
}

pub fn restored_from_a_dump(site: &mut Site) {
    let dump = set_database_aside(site, &[]);
    site.scene.server.admin().run("DROP DATABASE original");
    site.scene.server.load(&site.scene.tag, &dump);
}

/// Without the fix, new events get the ids of those that were published after the backup.
pub fn restored_with_numbered_events(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    alter(
        site,
        "ALTER TABLE outbox DROP event_id, ADD event_id bigserial",
    );
    site.walpost.init();
    let backup = site.clusters[0].backup();
    running(site);
    site.scene.wait_confirmed(60);
    site.stop();
    site.clusters[0].restore(backup);
}
