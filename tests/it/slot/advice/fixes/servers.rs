//! Settings of the server and of this machine.

use std::{fs, os::unix::fs::PermissionsExt as _};

use super::publications::running;
use crate::{
    harness::{postgres::Cluster, until},
    slot::advice::{Site, troubles::dropped},
};

pub fn failover_wanted_on_every_version(site: &mut Site) {
    running(site);
    site.walpost.set("postgres.failover_slot", true);
}

pub fn wal_level_replica(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("wal_level = replica")));
}

pub fn no_free_slot(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("max_replication_slots = 1")));
    dropped(site);
    site.scene
        .sql
        .run("SELECT pg_create_physical_replication_slot('other')");
}

pub fn no_wal_limit(site: &mut Site) {
    *site = Site::on(Some(Cluster::start("")));
    running(site);
}

pub fn batch_job(site: &mut Site) {
    let scene = &site.scene;
    scene.publisher_setting("logical_decoding_work_mem", "'64kB'");
    running(site);
    let sql = &site.scene.sql;
    sql.run("CREATE TABLE other AS SELECT repeat('x', 100) FROM generate_series(1, 5000)");
    let spilled = format!(
        "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = '{}'",
        site.scene.tag
    );
    until("the server reports the spill", 60, || {
        (sql.number(&spilled) > 500_000).then_some(())
    });
}

pub fn readable_secret(site: &mut Site) {
    let file = site.walpost.folder.join("the admin's token");
    fs::write(&file, "a-token-of-the-tests").expect("write the token");
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).expect("chmod");
    running(site);
    site.walpost
        .set("http.admin_token_file", file.to_str().expect("a path"));
}
