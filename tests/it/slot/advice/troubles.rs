//! The troubles that a stopped publisher finds, and the repairs whose fix has no steps.

use super::Site;
use crate::harness::{postgres::Cluster, until};

/// Some events are published, the publisher is killed, and more wait in the slot.
pub fn backlog(site: &mut Site) {
    site.walpost.init();
    site.start();
    site.write();
    site.scene.wait_confirmed(60);
    site.run.take().expect("a publisher").kill();
    site.scene.wait_no_walsender();
    site.write();
}

/// Runs statements as the owner of table and publication, with events before and after them.
fn change(site: &mut Site, statements: &str) {
    backlog(site);
    alter(site, statements);
    site.write();
}

pub fn alter(site: &Site, statements: &str) {
    let (role, tag) = (site.scene.server.publisher_name(), &site.scene.tag);
    let statements = statements.replace("NAME", tag);
    site.scene
        .sql
        .run(&format!("SET ROLE {role}; {statements}; RESET ROLE"));
}

pub fn create_slot(site: &Site, options: &str) {
    let tag = &site.scene.tag;
    site.scene.sql.run(&format!(
        "SELECT pg_create_logical_replication_slot('{tag}', 'pgoutput'{options})"
    ));
}

pub fn before_init(_: &mut Site) {}

pub fn init_interrupted(site: &mut Site) {
    site.walpost.init();
    alter(site, "UPDATE walpost.slot SET state = 'creating'");
}

pub fn dropped(site: &mut Site) {
    change(site, "SELECT pg_drop_replication_slot('NAME')");
}

pub fn invalidated(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("max_slot_wal_keep_size = 1MB")));
    backlog(site);
    until("the slot is invalidated", 60, || {
        site.scene.noise(&site.scene.sql, 1);
        site.scene.sql.run("SELECT pg_switch_wal(); CHECKPOINT");
        let lost = "SELECT 1 FROM pg_replication_slots WHERE wal_status = 'lost'";
        site.scene.sql.value(lost)
    });
}

pub fn promoted(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    backlog(site);
    let mut standby = site.clusters[0].standby();
    site.clusters[0].stop();
    standby.succeed(&site.clusters[0]);
    until("the standby is promoted", 60, || {
        let text = "SELECT 1 WHERE NOT pg_is_in_recovery()";
        standby.server.admin().try_rows(text).ok()?.pop()
    });
    site.clusters.push(standby);
    site.write();
}

pub fn restored(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    backlog(site);
    let backup = site.clusters[0].backup();
    site.clusters[0].restore(backup);
}

/// The new slot has the only copy of some events.
pub fn created_again(site: &mut Site) {
    dropped(site);
    create_slot(site, "");
    let last = site.scene.sql.number("SELECT max(seq) FROM outbox");
    site.write();
    site.scene
        .sql
        .run(&format!("DELETE FROM outbox WHERE seq > {last}"));
    for line in ["init", "init --accept-publication", "preview"] {
        let said = site.walpost.command(&Vec::from_iter(line.split(' ')));
        said.expect(4, &["was moved, or dropped", "walpost recover"]);
    }
}

pub fn with_two_phase(site: &mut Site) {
    dropped(site);
    create_slot(site, ", false, true");
}

pub fn of_another_plugin(site: &mut Site) {
    dropped(site);
    let create = "SELECT pg_create_logical_replication_slot('NAME', 'test_decoding')";
    alter(site, create);
}

pub fn of_another_database(site: &mut Site) {
    dropped(site);
    let tag = &site.scene.tag;
    let create = format!("SELECT pg_create_logical_replication_slot('{tag}', 'pgoutput')");
    site.scene.server.admin().run(&create);
}

pub fn drop_slot(site: &mut Site) {
    site.scene.drop_slot();
}

/// The troubled publisher has a table of its own, but the slot in which the first one's events wait.
fn add_service(site: &mut Site, publish: &str) {
    site.walpost.init();
    site.write();
    alter(
        site,
        "CREATE TABLE public.invoices (LIKE outbox INCLUDING ALL)",
    );
    alter(site, publish);
    site.successors = vec![site.walpost.twin()];
    site.walpost.set("outbox.table", "public.invoices");
}

pub fn second_service(site: &mut Site) {
    add_service(site, "CREATE PUBLICATION invoices FOR TABLE invoices");
    site.walpost.set("postgres.publication", "invoices");
}

pub fn second_service_in_one_publication(site: &mut Site) {
    add_service(site, "ALTER PUBLICATION NAME ADD TABLE invoices");
    for line in ["init", "init --accept-publication", "recover"] {
        let said = site.walpost.command(&Vec::from_iter(line.split(' ')));
        said.expect(4, &["public.outbox", "`postgres.slot` of its own"]);
    }
    let said = site.walpost.command(&["uninstall"]);
    said.expect(2, &["would no longer publish public.outbox"]);
}

pub fn take_own_slot(site: &mut Site) {
    let slot = format!("{}_invoices", site.scene.tag);
    site.walpost.set("postgres.slot", slot).init();
    site.start();
}

pub fn publication_misspelled_on_every_version(site: &mut Site) {
    site.walpost.init();
    site.write();
    let misspelled = format!("{}x", site.scene.tag);
    site.walpost.set("postgres.publication", misspelled);
}

pub fn correct_publication(site: &mut Site) {
    site.walpost.set("postgres.publication", &*site.scene.tag);
}

pub fn changed_back(site: &mut Site) {
    change(site, "ALTER PUBLICATION NAME DROP TABLE outbox");
    alter(site, "ALTER PUBLICATION NAME ADD TABLE outbox");
    site.write();
}

pub fn changed_with_deleted_rows(site: &mut Site) {
    site.is_late = true;
    change(
        site,
        "DELETE FROM outbox; ALTER PUBLICATION NAME DROP TABLE outbox",
    );
    alter(site, "ALTER PUBLICATION NAME ADD TABLE outbox");
    site.write();
}

pub fn dropped_with_deleted_rows(site: &mut Site) {
    change(site, "DELETE FROM outbox; DROP PUBLICATION NAME");
}

/// `recover` refuses until the publisher has taken the events that only the slot has.
pub fn drain_then_recover(site: &mut Site) {
    alter(site, site.printed("CREATE"));
    site.run_printed("walpost recover", 4);
    site.run_printed("walpost init", 0);
    site.walpost.twin().run_to_end().expect(4, &[]);
    // Nothing shows that no row was written and deleted while the publication was missing.
    site.run_printed("walpost recover", 4);
    site.expect("recover --force", 0, &["dropped slot"]);
}

/// The waiting event of key z is one that a backfill would leave out.
pub fn where_narrowed(site: &mut Site) {
    site.is_late = true;
    backlog(site);
    let id = site.scene.insert("z", 1).remove(0);
    site.committed.push(("z".into(), id));
    let condition = "aggregate_id <> 'z'";
    site.walpost.set("outbox.where", condition);
    let statement = format!("ALTER PUBLICATION NAME SET TABLE outbox WHERE ({condition})");
    alter(site, &statement);
    site.write();
}

pub fn table_replaced(site: &mut Site) {
    site.is_late = true;
    change(
        site,
        "CREATE TABLE public.fresh (LIKE outbox INCLUDING ALL); alter table outbox rename to old; alter table fresh rename to outbox",
    );
}

/// The table decides the exit code. Once it is found again, `status` advises `recover`.
pub fn advanced_and_table_renamed(site: &mut Site) {
    change(
        site,
        "SELECT pg_replication_slot_advance('NAME', pg_current_wal_lsn())",
    );
    alter(site, "alter table outbox rename to other");
}

pub fn follow_rename(site: &mut Site) {
    site.walpost.set("outbox.table", "public.other");
    // The application still writes to the old name.
    alter(site, "CREATE VIEW public.outbox AS TABLE other");
}

/// The troubled publisher is shard 1/2, which runs.
pub fn first_of_two(site: &mut Site, is_complete: bool) {
    site.successors = vec![site.shard("2/2")];
    site.walpost = site.shard("1/2");
    site.walpost.init();
    if is_complete {
        site.successors[0].init();
    }
    site.start();
    site.write();
    site.walpost.command(&["drain"]).expect(0, &[]);
}

pub fn shard_never_initialised(site: &mut Site) {
    first_of_two(site, false);
    let run = site.run.as_mut().expect("a publisher");
    run.wait_says("no slot is recorded for shard 2/2", 60);
}
