//! The causes of the troubles. Each leaves events that are not published.

use super::{Do, Site};
use crate::harness::{postgres::Cluster, until};

/// Some events are published, the publisher is killed, and more wait in the slot.
pub fn backlog(site: &mut Site) {
    site.walpost.init();
    site.take(&Do::Start);
    site.write();
    site.walpost.command(&["drain"]).expect(0, &[]);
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

pub fn advanced(site: &mut Site) {
    change(
        site,
        "SELECT pg_replication_slot_advance('NAME', pg_current_wal_lsn())",
    );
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
}

pub fn with_two_phase(site: &mut Site) {
    dropped(site);
    create_slot(site, ", false, true");
}

pub fn publication_dropped(site: &mut Site) {
    change(site, "DROP PUBLICATION NAME");
}

pub fn table_left_out(site: &mut Site) {
    change(site, "ALTER PUBLICATION NAME DROP TABLE outbox");
}

pub fn inserts_left_out(site: &mut Site) {
    change(site, "ALTER PUBLICATION NAME SET (publish = 'update')");
}

pub fn filtered(site: &mut Site) {
    change(
        site,
        "ALTER PUBLICATION NAME SET TABLE outbox WHERE (aggregate_id = 'a')",
    );
}

pub fn changed_back(site: &mut Site) {
    table_left_out(site);
    alter(site, "ALTER PUBLICATION NAME ADD TABLE outbox");
    site.write();
}

pub fn changed_with_deleted_rows(site: &mut Site) {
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

/// The waiting event of key z is one that a backfill would leave out.
pub fn where_narrowed(site: &mut Site) {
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
    change(
        site,
        "CREATE TABLE public.fresh (LIKE outbox INCLUDING ALL); alter table outbox rename to old; alter table fresh rename to outbox",
    );
}

/// The troubled publisher is shard 1/2, which runs.
fn first_of_two(site: &mut Site, is_complete: bool) {
    site.successors = vec![site.shard("2/2")];
    site.walpost = site.shard("1/2");
    site.walpost.init();
    if is_complete {
        site.successors[0].init();
    }
    site.take(&Do::Start);
    site.write();
    site.walpost.command(&["drain"]).expect(0, &[]);
}

pub fn shard_never_initialised(site: &mut Site) {
    first_of_two(site, false);
    let run = site.run.as_mut().expect("a publisher");
    run.wait_says("no slot is recorded for shard 2/2", 60);
}

pub fn shard_dropped(site: &mut Site) {
    first_of_two(site, true);
    alter(site, "SELECT pg_drop_replication_slot('NAME_shard_2_of_2')");
}

pub fn dropped_in_a_change_of_shards(site: &mut Site) {
    backlog(site);
    site.successors = vec![site.shard("1/2"), site.shard("2/2")];
    site.successors.iter().for_each(|new| drop(new.init()));
    site.write();
    site.scene.drop_slot();
    site.other_runs = site.successors.iter().map(|new| new.start()).collect();
}
